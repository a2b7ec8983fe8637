//! The models of Envoy and of a plain proxy, as agents of the real control plane: through its adapters for Envoy and
//! for HAProxy.

pub(super) mod envoy;
pub(super) mod haproxy;

/// Draws a place by these weights; `None` if all are 0.
fn draw(weights: &[f64]) -> Option<usize> {
    let mut point = fastrand::f64() * weights.iter().sum::<f64>();
    weights.iter().position(|weight| {
        point -= weight;
        point < 0.0
    })
}

/// The order with the region at this place first.
fn starting_with(order: &[usize], at: usize) -> Vec<usize> {
    let mut order = order.to_vec();
    order[..=at].rotate_right(1);
    order
}
