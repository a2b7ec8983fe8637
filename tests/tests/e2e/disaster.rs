//! Tests outages that take the control plane, Redis or DNS with them.

mod isolation;
mod rescue;
mod start;

use crate::outside::site::{Site, says};

#[test]
fn agents_without_a_control_plane_serve_critical_requests_within_the_capacity() {
    says(
        Site::new().run("rampmeter-demo --disaster"),
        "All checks passed",
    );
}
