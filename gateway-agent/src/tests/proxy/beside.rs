//! Tests that a hanging login service or mirror cannot use up the connections that other requests
//! need.

use fleet_config::UpstreamLimits;

use super::{
    GET, OK,
    rig::{Rig, Scripted, Wire, fleet},
};

const GUARDED: &str = "GET /guarded HTTP/1.1\r\nhost: a\r\n\r\n";

fn with_connections(max_connections: u32, backend: &Scripted, settings: &str) -> Rig {
    let rig = Rig::with_upstream(UpstreamLimits {
        max_connections,
        ..UpstreamLimits::default()
    });
    rig.configure(&fleet(&[("r", backend.address)], settings));
    rig
}

fn routes(auth: &Scripted) -> String {
    let access = format!(
        "{{forward_auth: {{url: 'http://{}/', timeout: 1m, fail_open: true}}}}",
        auth.address
    );
    format!("routes: [{{path: /}}, {{path: /guarded, access: {access}}}]")
}

async fn send(rig: &Rig, request: &str) -> Wire {
    let mut client = rig.client().await;
    client.write(request).await;
    client
}

async fn answer(upstream: &mut Wire) {
    upstream.head().await;
    upstream.write(OK).await;
}

#[tokio::test]
async fn a_login_service_gets_half_of_the_connections_and_a_crowd_does_not_make_it_fail_open() {
    let auth = Scripted::start().await;
    let backend = Scripted::start().await;
    let rig = with_connections(8, &backend, &routes(&auth));
    let mut hanging = Vec::new();
    for _ in 0..4 {
        hanging.push((send(&rig, GUARDED).await, auth.accept().await));
    }
    assert!(
        send(&rig, GUARDED)
            .await
            .head()
            .await
            .contains("reason=auth_unavailable")
    );
    let mut other = send(&rig, GET).await;
    answer(&mut backend.accept().await).await;
    other.until("ok").await;
    for (client, mut question) in hanging {
        drop(client);
        question.rest().await;
    }
    let _client = send(&rig, GUARDED).await;
    auth.accept().await;
}

#[tokio::test]
async fn a_connection_to_a_login_service_is_used_again() {
    let auth = Scripted::start().await;
    let backend = Scripted::start().await;
    let rig = with_connections(8, &backend, &routes(&auth));
    let mut client = send(&rig, GUARDED).await;
    let mut question = auth.accept().await;
    answer(&mut question).await;
    answer(&mut backend.accept().await).await;
    client.until("ok").await;
    client.write(GUARDED).await;
    question.head().await;
    // The login service closes the reused connection at that moment, so the agent retries on a new
    // one.
    drop(question);
    auth.accept().await.head().await;
}

#[tokio::test]
async fn idle_connections_of_logins_and_backends_make_room_for_each_other() {
    let auth = Scripted::start().await;
    let backend = Scripted::start().await;
    let rig = with_connections(1, &backend, &routes(&auth));
    let mut kept = Vec::new();
    for _ in 0..2 {
        let mut client = send(&rig, GUARDED).await;
        for server in [&auth, &backend] {
            let mut upstream = server.accept().await;
            answer(&mut upstream).await;
            kept.push(upstream);
        }
        client.until("ok").await;
    }
}

#[tokio::test]
async fn a_mirror_that_hangs_gets_a_quarter_of_the_connections() {
    let mirror = Scripted::start().await;
    let backend = Scripted::start().await;
    let settings = format!(
        "routes: [{{path: /, mirror: {{m: 100%}}}}]\n  m: {{backends: {{r: {{endpoints: ['http://{}']}}}}}}",
        mirror.address
    );
    let rig = with_connections(20, &backend, &settings);
    let mut in_flight = Vec::new();
    // The backend may use four fifths of the 15 connections that the mirror leaves.
    for _ in 0..12 {
        in_flight.push((send(&rig, GET).await, backend.accept().await));
    }
    for _ in 0..5 {
        mirror.accept().await;
    }
}
