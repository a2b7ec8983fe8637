//! Tests what agents may use of a quota without a control plane.

use fleet_rules::quota::alone;

#[test]
fn all_agents_on_their_own_send_three_quarters() {
    for agents in [1, 3, 10_000] {
        assert!((alone(500.0, agents) * f64::from(agents) - 375.0).abs() < 1e-9);
    }
    assert_eq!(alone(500.0, 0), 375.0);
}
