//! Tests that the demo's stories reach their end, also on a machine that stalls.

use std::{process::Command, time::Duration};

use e2e::{Process, binary};

/// A demo that runs for this long has hung.
const HUNG: Duration = Duration::from_secs(600);

fn start(arguments: &[&str]) -> Process {
    let mut command = Command::new(binary("rampmeter-demo").expect("the demo is built"));
    Process::start("rampmeter-demo", command.args(arguments)).expect("the demo starts")
}

/// Waits for the demo to succeed, and returns its output.
async fn finish(mut demo: Process) -> String {
    let status = demo.exit(HUNG).await.expect("the demo ends");
    let output = demo.last_words();
    println!("{output}");
    assert!(status.success(), "{status}");
    output
}

#[tokio::test]
async fn the_demo_survives_a_stall_and_says_that_the_machine_was_slow() {
    let mut demo = start(&[]);
    demo.line("outage begins").await.unwrap();
    demo.signal("STOP").unwrap();
    // The pause is the fault. It outlasts the demo's open period.
    tokio::time::sleep(Duration::from_secs(4)).await;
    demo.signal("CONT").unwrap();
    let output = finish(demo).await;
    assert!(output.contains("traffic is back to normal"));
    assert!(output.contains("This machine was slow"));
}

#[tokio::test]
async fn agents_without_a_control_plane_serve_critical_requests_within_the_capacity() {
    let output = finish(start(&["--disaster"])).await;
    assert!(output.contains("CRITICAL requests not served after the failover"));
}
