//! Tests how the access log records responses that ended early, and those that only appear to have.

use serde_json::Value;

use super::{
    super::{
        GET,
        rig::{Rig, Scripted, fleet},
    },
    log::Logged,
};
use test_support::until;

#[tokio::test]
async fn a_client_that_leaves_is_logged_as_that() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 1.0);
    // The client disconnects before the response starts.
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    drop(client);
    let line = logged.line().await;
    assert_eq!(
        (&line["status"], &line["broken"]),
        (&Value::Null, &"client_gone".into())
    );
    assert_eq!(line["attempts"], 1, "{line}");

    // The client disconnects in the middle of the response.
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\nhalf")
        .await;
    client.until("half").await;
    drop(client);
    until("it is seen", || logged.lines().len() == 2).await;
    let line = &logged.lines()[1];
    assert_eq!(
        (&line["status"], &line["broken"]),
        (&200.into(), &"client_gone".into())
    );
    assert_eq!(line["response_bytes"], 4, "{line}");
}

#[tokio::test]
async fn a_response_that_breaks_off_is_always_logged_as_a_failure() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 0.0);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\nhalf")
        .await;
    drop(upstream);
    client.rest().await;
    let line = logged.line().await;
    assert_eq!(
        (&line["status"], &line["broken"]),
        (&200.into(), &"reset".into())
    );
}

#[tokio::test]
async fn a_body_that_a_setting_ended_names_it() {
    let endpoint = Scripted::start().await;
    let rig = Rig::with_held_clock(&fleet(
        &[("r", endpoint.address)],
        "timeouts: {total: 100ms}",
    ));
    let logged = Logged::new(rig, 0.0);
    let mut client = logged.rig.client().await;
    client.write(GET).await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\nhalf")
        .await;
    client.until("half").await;
    logged.rig.while_time_passes(client.rest()).await;
    let line = logged.line().await;
    assert_eq!(
        (&line["broken"], &line["ended_by"]),
        (&"stalled".into(), &"timeouts.total".into())
    );
}

#[tokio::test]
async fn an_answer_to_head_is_complete() {
    let endpoint = Scripted::start().await;
    let logged = Logged::new(Rig::in_front_of(endpoint.address, ""), 1.0);
    let mut client = logged.rig.client().await;
    client.write(&GET.replace("GET", "HEAD")).await;
    let mut upstream = endpoint.accept().await;
    upstream.head().await;
    upstream
        .write("HTTP/1.1 200 OK\r\ncontent-length: 9999\r\n\r\n")
        .await;
    client.head().await;
    let line = logged.line().await;
    assert_eq!(
        (&line["method"], &line["status"]),
        (&"HEAD".into(), &200.into())
    );
    assert!(line.get("broken").is_none(), "{line}");
}
