//! Tests services that use the tower layer, both alone and in a fleet with gateway agents and
//! Envoys.

use std::{
    collections::BTreeSet,
    process::Command,
    time::{Duration, Instant},
};

use bytes::Bytes;
use e2e::{AgentStart, Process, binary, eventually, settled};
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use rampmeter_api::v1::BreakerState;
use rampmeter_demo::backend::{Behaviour, MARK};
use rampmeter_tower::Fleet;
use tokio::task::JoinSet;
use tonic::transport::{Server, server::TcpIncoming};
use tower::{Layer, ServiceExt};

use super::site::{EAST, SOON, Site, traffic};

/// Sends 50 requests/s to `payments` until the returned task set is dropped.
fn calls(fleet: &Fleet) -> JoinSet<()> {
    let client = fleet
        .layer("payments")
        .layer(Client::builder(TokioExecutor::new()).build_http());
    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut pace = tokio::time::interval(Duration::from_millis(20));
        loop {
            pace.tick().await;
            let request = http::Request::get("/payments/")
                .header(MARK, "service")
                .body(Empty::<Bytes>::new());
            let _ = client.clone().oneshot(request.unwrap()).await;
        }
    });
    tasks
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_an_envoy_and_a_service_have_one_breaker_and_one_history() {
    let site = Site::start(|file| {
        file.breaker("open_duration", "3s")
            .breaker("ramp_duration", "2s")
    })
    .await;
    let url = site.control_plane.url();
    let agent = AgentStart::new("agent", "pop0", &url, site.dir.path())
        .launch()
        .await
        .unwrap();
    let envoy = site.envoy("envoy", "pop1").await;
    let fleet = Fleet::builder("pop1")
        .name("service")
        .control_plane(url)
        .start()
        .unwrap();
    site.lists("service").await;
    let row = concat!("service pop1 tower/", env!("CARGO_PKG_VERSION"));
    let listed = site.says(&["agents"], row).await;
    assert!(listed.contains("envoy/1."), "{listed}");
    let _traffic = traffic([agent.target(), envoy.target()], 100.0);
    let _calls = calls(&fleet);
    site.reached(&site.east, 400).await;

    let onset = Instant::now();
    site.east.behave(Behaviour::status(500));
    site.until(BreakerState::Open).await;
    eventually("all three kinds have left east", SOON, || async {
        let start = Instant::now();
        site.reached(&site.west, 150).await;
        let moved = site.west.receipts().since(start);
        let marks = BTreeSet::from_iter(moved.into_iter().map(|receipt| receipt.mark));
        // A few trial requests may still reach east.
        settled(marks.len() == 3 && site.east.receipts().since(start).len() < 10)
    })
    .await;
    let reached = site.east.receipts().since(onset).len();
    println!("{reached} requests reached the failed backend");
    site.says(&["explain", EAST], "Agents by kind: 1 gateway, 1 tower, 1 envoy. Envoys and HAProxys at pop1 get the weights east 0 %, west 100 %").await;

    site.east.behave(Behaviour::ok());
    site.until(BreakerState::Closed).await;
    site.reached(&site.east, 300).await;
    assert_eq!(site.rampctl(&["outages"]).matches(EAST).count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_joins_over_tls_and_starts_again_without_the_control_plane() {
    let mut site = Site::start_with(
        &["east", "west"],
        |file| file,
        ["--pki", "PKI", "--insecure"],
    )
    .await;
    let invitation = site.rampctl(&["join", "create", "--pop", "pop0"]);
    let join = invitation.split(' ').nth(2).unwrap();
    let state = site.dir.path().join("service");
    let start = || {
        Fleet::builder("pop0")
            .name("service")
            .join(join)
            .state_dir(&state)
            .start()
            .unwrap()
    };
    let fleet = start();
    site.lists("service").await;
    eventually("it keeps the fleet file", SOON, || async {
        settled(state.join("config").exists())
    })
    .await;
    drop(fleet);
    let api = site.control_plane.api().await.unwrap();
    eventually("it says goodbye", SOON, || async {
        settled(api.agents().await.ok()?.is_empty())
    })
    .await;

    site.control_plane.process.kill();
    let fleet = start();
    assert!(fleet.is_ready());
    let _calls = calls(&fleet);
    site.reached(&site.east, 10).await;
    site.east.behave(Behaviour::status(500));
    site.reached(&site.west, 10).await;
}

async fn example(name: &str, arguments: &[&str]) -> String {
    let mut command = Command::new(binary(&format!("examples/{name}")).unwrap());
    let mut process = Process::start(name, command.args(arguments)).unwrap();
    let status = process.exit(SOON).await.unwrap();
    let said = process.last_words();
    assert!(status.success(), "{said}");
    said
}

#[tokio::test(flavor = "multi_thread")]
async fn the_examples_call_the_chosen_region_and_name_a_refusal() {
    let site = Site::start(|file| file).await;
    let incoming = TcpIncoming::bind(([127, 0, 0, 1], 0).into()).unwrap();
    let west = format!("west=http://{}", incoming.local_addr().unwrap());
    let (_reporter, health) = tonic_health::server::health_reporter();
    let mut server = JoinSet::new();
    server.spawn(
        Server::builder()
            .add_service(health)
            .serve_with_incoming(incoming),
    );
    let url = site.control_plane.url();
    let both = async || {
        let tonic = example("tonic", &[&url, "pop0", "east=http://127.0.0.1:9", &west]).await;
        [example("hyper", &[&url, "pop0"]).await, tonic]
    };

    site.rampctl(&[
        "override", EAST, "--mode", "open", "--for", "1h", "--reason", "test",
    ]);
    let [hyper, tonic] = both().await;
    assert!(
        hyper.contains("200 OK from west") && tonic.contains("Serving from west"),
        "{hyper}\n{tonic}"
    );
    // An agent that leaves without saying goodbye stays listed as lost.
    eventually("both have said goodbye", SOON, || async {
        settled(!site.rampctl(&["agents"]).contains("tower/"))
    })
    .await;
    site.rampctl(&[
        "override",
        "payments/west",
        "--mode",
        "open",
        "--for",
        "1h",
        "--reason",
        "test",
        "--break-glass",
    ]);
    let [hyper, tonic] = both().await;
    assert!(
        hyper.contains("rejected: Override, retry after")
            && tonic.contains("Unavailable: Override"),
        "{hyper}\n{tonic}"
    );
}
