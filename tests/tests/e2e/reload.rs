//! Tests that no request fails while everything reloadable changes under every kind of traffic.
//! Every two seconds, the agent gets a new fleet file, host file and certificate, and SIGHUP.
//!
//! The test runs for ten seconds. To run it for a minute, set `RAMPMETER_RELOAD_SECONDS=60`:
//!
//! ```sh
//! RAMPMETER_RELOAD_SECONDS=60 tests/run.sh --test e2e reload:: -- --nocapture
//! ```

mod clients;
mod files;

use std::{fs, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use e2e::{Agent, AgentStart, eventually, send, settled};
use files::{Behind, Files, MAX_HEADERS, NAME, PATIENCE_MS, is_logged};
use http::Request;
use http_body_util::Full;
use rampmeter_demo::{
    backend::ScriptedBackend,
    load::{Load, Record},
};
use tokio::{
    net::TcpListener,
    time::{Instant, MissedTickBehavior, interval},
};
use tokio_rustls::rustls::pki_types::CertificateDer;

use crate::traffic::{Traffic, grpc_backend, websocket};

/// The interval between configuration changes.
const EVERY: Duration = Duration::from_secs(2);

/// The maximum time for a change to take effect on a busy machine.
const SOON: Duration = Duration::from_secs(20);

/// The number of requests that each kind of client completes before, between and after changes.
const ENOUGH: u64 = 20;

#[tokio::test(flavor = "multi_thread")]
async fn no_request_fails_while_files_and_certificates_change() {
    let a = ScriptedBackend::local("a").await;
    let b = ScriptedBackend::local("b").await;
    let a = a.expect("a free port");
    let b = b.expect("a free port");
    let mute = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let files = Files::new(Behind {
        pay: [a.address(), b.address()],
        chat: websocket::echo().await,
        grpc: grpc_backend().await,
        mute: mute.local_addr().expect("an address"),
    });
    let start = AgentStart {
        host_config: Some(files.host()),
        ..AgentStart::alone("solo", "pop0", &files.fleet(), files.dir())
    };
    let mut agent = start.launch().await.expect("an agent");
    let plain = agent.listeners[0];
    let tls = agent.listeners[1];
    let kept_alive = Load {
        rate: 100.0,
        path: "/pay/".to_owned(),
        ..Load::new(vec![agent.target()])
    };
    let kept_alive = kept_alive.start();
    let traffic = Arc::new(Traffic::default());
    traffic.start(plain);
    clients::start(&traffic, &files, plain, tls);
    traffic.more(ENOUGH).await;

    let until = Instant::now() + duration();
    let mut tick = interval(EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut round = 0;
    let mut slowest = Duration::ZERO;
    while round == 0 || Instant::now() < until {
        tick.tick().await;
        round += 1;
        let changed = Instant::now();
        files.change_fleet(round);
        files.change_host(round);
        let certificate = files.change_certificate(round);
        agent.process.signal("HUP").expect("it runs");
        tokio::join!(
            certificate_is_active(tls, &files, &certificate),
            fleet_is_active(&agent, &files, round),
            limit_is_active(&agent, round),
            log_is_active(&traffic, &files, round),
        );
        slowest = slowest.max(changed.elapsed());
        // Later connections must keep getting the new certificate.
        for _ in 0..4 {
            let shown = clients::shown(tls, &files).await.expect("a good one");
            assert!(shown == certificate, "of round {round}");
        }
    }
    traffic.more(ENOUGH).await;

    let records = kept_alive.stop().await;
    let failed: Vec<_> = records
        .iter()
        .filter(|record| !record.is_served())
        .collect();
    assert!(failed.is_empty(), "of {}: {failed:?}", records.len());
    assert!(records.iter().all(Record::is_served) && !records.is_empty());
    traffic.stop();
    let (served, failed) = traffic.result();
    assert!(failed.is_empty(), "{failed:?} beside {served:?}");
    assert_eq!(
        traffic.goodbyes(),
        0,
        "no WebSocket is closed with GOING_AWAY"
    );
    let state = agent.state().await.expect("its state");
    assert!(state["config"]["error"].is_null(), "{}", state["config"]);
    assert!(state["host"]["error"].is_null(), "{}", state["host"]);
    assert!(agent.process.is_running());
    println!(
        "{round} changes of each of three files, in force after {slowest:?} at most; 0 failed of \
         {} kept alive; {served:?}",
        records.len()
    );
}

fn duration() -> Duration {
    let setting = std::env::var("RAMPMETER_RELOAD_SECONDS");
    let seconds = setting.map_or(10, |seconds| seconds.parse().expect("a number of seconds"));
    Duration::from_secs(seconds)
}

/// Waits until new connections are served `certificate`.
async fn certificate_is_active(
    address: SocketAddr,
    files: &Files,
    certificate: &CertificateDer<'static>,
) {
    eventually("the new certificate", SOON, || async {
        let shown = clients::shown(address, files).await.expect("a good one");
        settled(shown == *certificate)
    })
    .await;
}

/// Waits until this round's fleet file is active: its route has replaced the previous round's, and
/// its endpoints and timeout apply.
async fn fleet_is_active(agent: &Agent, files: &Files, round: usize) {
    let status = async |path: String| agent.get(&path).await.expect("an answer").status;
    eventually("the new route", SOON, || async {
        settled(status(format!("/round-{round}/")).await == 200)
    })
    .await;
    assert_eq!(status(format!("/round-{}/", round - 1)).await, 404);
    eventually("the new endpoints", SOON, || async {
        let state = agent.state().await.ok()?;
        let backends = state["backends"].as_array()?;
        let pay = backends
            .iter()
            .find(|backend| backend["name"] == "pay/us-east")?;
        let endpoints = pay["endpoints"].as_array()?.iter();
        let mut endpoints: Vec<_> = endpoints.filter_map(|at| at["endpoint"].as_str()).collect();
        endpoints.sort_unstable();
        settled(endpoints == files.endpoints(round))
    })
    .await;
    let long = Duration::from_millis(PATIENCE_MS[0]);
    eventually("the new time-out", SOON, || async {
        let asked = Instant::now();
        assert_eq!(status("/mute/".to_owned()).await, 504);
        settled((asked.elapsed() >= long) == round.is_multiple_of(2))
    })
    .await;
}

/// Waits until this round's limit on the number of headers is active, using a request that only the
/// larger limit allows.
async fn limit_is_active(agent: &Agent, round: usize) {
    let expected = if round % 2 == 1 { 200 } else { 431 };
    let fields = (MAX_HEADERS[0] + MAX_HEADERS[1]) / 2;
    eventually("the new limit", SOON, || async {
        let mut request = Request::get("/pay/").header("host", NAME);
        for number in 0..fields {
            request = request.header(format!("x-{number}"), "");
        }
        let request = request.body(Full::<Bytes>::default()).expect("a request");
        let reply = send(agent.address, request).await.expect("an answer");
        settled(reply.status == expected)
    })
    .await;
}

/// Waits until this round's access log sampling is active: successful requests are either all
/// logged or not at all. Failures are always logged.
async fn log_is_active(traffic: &Traffic, files: &Files, round: usize) {
    let read = || fs::read(files.access_log()).unwrap_or_default();
    eventually("the new sampling", SOON, || async {
        let before = read().len();
        traffic.more(ENOUGH).await;
        let more = String::from_utf8_lossy(&read()[before..]).into_owned();
        settled(more.contains("\"status\":200") == is_logged(round))
    })
    .await;
}
