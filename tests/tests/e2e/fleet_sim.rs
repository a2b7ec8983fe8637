//! Tests that the `fleet-sim` benchmark works with the current control plane.

use std::process::Command;

#[test]
fn simulated_agents_get_in_sync_with_a_real_control_plane() {
    let output = Command::new(e2e::binary("fleet-sim").unwrap())
        .args("--agents 40 --backends 20 --settle 0 --seconds 1 calm".split(' '))
        .output()
        .unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{output:?}");
    assert!(report.contains("| agents in sync | 40.0 |"), "{report}");
}
