//! Tests that run real role checks, and checks on another port, against servers on the loopback
//! interface.

use std::{cell::RefCell, rc::Rc};

use fleet_rules::ids::ServiceName;
use test_support::{settled, soon};
use tokio::{net::TcpListener, task::LocalSet};
use tokio_stream::wrappers::TcpListenerStream;
use tonic_health::ServingStatus;

use super::{Checked, fleet};
use crate::{
    config::host::SharedHost,
    probe::roles,
    tests::{
        agent::{alone, eventually},
        stream::{Client, plane::Plane},
    },
};

/// The latest result of a role check, as `CLAIMING/DENYING`.
#[derive(Clone, Default)]
struct Latest(Rc<RefCell<String>>);

impl Latest {
    async fn becomes(&self, expected: &str) {
        soon(expected, async || settled(*self.0.borrow() == expected)).await;
    }
}

/// Runs `test` while an agent checks the role of a service with the regions east and west.
async fn checking(check: &str, [east, west]: [String; 2], test: impl AsyncFnOnce(Latest)) {
    let file = format!(
        "pops: {{fra1: {{region_order: [east, west]}}}}
services:
  pay:
    routes: [{{path_prefix: /}}]
    protocol: http2
    failover: {{role_check: {{interval: 100ms, {check}}}}}
    backends: {{east: {{{east}}}, west: {{{west}}}}}"
    );
    let mut plane = Plane::start().await;
    let agent = Client::start(&[plane.address]);
    let mut call = plane.call().await;
    call.greet().await;
    call.configure(1, file).await;
    soon("the agent has the file", async || {
        settled(agent.control.lock().table.load().revision == 1)
    })
    .await;
    let latest = Latest::default();
    let shown = latest.clone();
    let local = LocalSet::new();
    local.spawn_local(roles::repeat(
        agent.control.clone(),
        SharedHost::default(),
        ServiceName::new("pay").expect("a name"),
        move |claims| {
            let lists = [claims.claiming_regions, claims.denying_regions];
            *shown.0.borrow_mut() = lists.map(|regions| regions.join(" ")).join("/");
        },
    ));
    local.run_until(test(latest)).await;
}

/// Returns the keys of a backend whose role is known to `servers`.
fn databases(servers: &[&Checked]) -> String {
    let urls = servers
        .iter()
        .map(|one| format!("'http://{}'", one.address));
    let urls = Vec::from_iter(urls).join(", ");
    format!("endpoints: ['http://127.0.0.1:1'], role_check_endpoints: [{urls}]")
}

#[tokio::test]
async fn claims_follow_the_responses_and_a_region_that_is_gone_is_in_neither_list() {
    let (east, west) = (Checked::start().await, Checked::start().await);
    west.answer(503);
    let backends = [databases(&[&east]), databases(&[&west])];
    checking("path: /ready", backends, async |latest| {
        latest.becomes("east/west").await;
        west.answer(200);
        latest.becomes("east west/").await;
        east.answer(307);
        latest.becomes("west/east").await;
        drop(west);
        latest.becomes("/east").await;
    })
    .await;
}

#[tokio::test]
async fn neither_a_hung_server_nor_a_hung_region_delays_a_claim() {
    let (hung, passing) = (Checked::start().await, Checked::start().await);
    let west = Checked::start().await;
    hung.answer(0);
    west.answer(0);
    let backends = [databases(&[&hung, &passing]), databases(&[&west])];
    checking("path: /ready, timeout: 60s", backends, async |latest| {
        latest.becomes("east/").await;
        passing.answer(503);
        latest.becomes("/east").await;
    })
    .await;
}

#[tokio::test]
async fn a_role_check_asks_the_endpoints_on_its_own_port_in_http_1() {
    let patroni = Checked::start().await;
    let check = format!("path: /ready, port: {}", patroni.address.port());
    let backends = [1, 2].map(|port| format!("endpoints: ['http://127.0.0.1:{port}']"));
    checking(&check, backends, async |latest| {
        latest.becomes("east west/").await;
    })
    .await;
}

#[tokio::test]
async fn a_grpc_server_claims_the_role_while_it_is_serving() {
    let (reporter, service) = tonic_health::server::health_reporter();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let ports = [listener.local_addr().expect("bound").port(), 1];
    let server = tonic::transport::Server::builder().add_service(service);
    let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let backends = ports.map(|port| format!("endpoints: ['http://127.0.0.1:{port}']"));
    let check = "protocol: grpc, grpc_service: db.Primary";
    checking(check, backends, async |latest| {
        for (status, expected) in [
            (ServingStatus::Serving, "east/"),
            (ServingStatus::NotServing, "/east"),
        ] {
            reporter.set_service_status("db.Primary", status).await;
            latest.becomes(expected).await;
        }
    })
    .await;
    serving.abort();
}

#[tokio::test]
async fn a_health_check_with_a_port_leaves_the_endpoints_own_port_alone() {
    let (traffic, admin) = (Checked::start().await, Checked::start().await);
    let port = admin.address.port();
    let settings = format!("path: /ready, port: {port}, interval: 100ms, rise: 1, fall: 1");
    let dir = tempfile::tempdir().expect("a directory");
    let agent = alone(dir.path(), &fleet(&[traffic.address], &settings));
    for (status, unhealthy) in [(503, 1), (200, 0)] {
        admin.answer(status);
        eventually("the result of the check", &agent, |state| {
            let out = state["backends"][0]["unhealthy_endpoints"].as_array();
            out.is_some_and(|out| out.len() == unhealthy)
        })
        .await;
    }
    assert_eq!(traffic.probes(), 0);
    agent.stop().await;
}
