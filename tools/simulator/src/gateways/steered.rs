//! Connects the Envoy and plain proxy models to the real control plane as agents, through its Envoy
//! and HAProxy adapters.

pub(super) mod envoy;
pub(super) mod haproxy;

/// Picks a random index in proportion to `weights`. Returns `None` if all weights are 0.
fn draw(weights: &[f64]) -> Option<usize> {
    let mut point = fastrand::f64() * weights.iter().sum::<f64>();
    weights.iter().position(|weight| {
        point -= weight;
        point < 0.0
    })
}

/// Returns `order` with the region at index `at` moved to the front.
fn starting_with(order: &[usize], at: usize) -> Vec<usize> {
    let mut order = order.to_vec();
    order[..=at].rotate_right(1);
    order
}
