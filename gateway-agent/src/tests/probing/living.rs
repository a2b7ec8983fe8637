//! Tests that run real health checks against servers on the loopback interface.

use std::{net::SocketAddr, time::Duration};

use agent_core::health::findings::Job;
use fleet_config::{Endpoint, HealthCheck, Probe, Scheme, UpstreamLimits};
use http::{Method, Response};
use rampmeter_api::v1::{connect_request::Message as Up, connect_response::Message as Down};
use test_support::{SOON, settled, soon};
use tokio::{net::TcpListener, task::LocalSet};
use tokio_stream::wrappers::TcpListenerStream;
use tonic_health::ServingStatus;

use super::{Checked, fleet};
use crate::{
    config::host::SharedHost,
    probe::{ask::ask, prober},
    tests::{
        agent::{alone, eventually, get},
        stream::{Client, plane::Plane},
    },
};

fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint {
        scheme: Scheme::Http,
        host: address.ip().to_string(),
        port: address.port(),
    }
}

fn job(address: SocketAddr, check: &HealthCheck, http2: bool) -> Job {
    Job {
        endpoint: endpoint(address),
        check: check.clone(),
        host: address.to_string(),
        http2,
    }
}

fn check(probe: Probe) -> HealthCheck {
    HealthCheck {
        probe,
        timeout: SOON,
        ..HealthCheck::default()
    }
}

#[tokio::test]
async fn an_http_probe_wants_an_answer_of_200_to_399_in_time() {
    let server = Checked::start().await;
    let check = check(Probe::Http {
        path: "/ready".to_owned(),
    });
    let local = LocalSet::new();
    let ask = |address, timeout| {
        let check = HealthCheck {
            timeout,
            ..check.clone()
        };
        local.run_until(async move {
            let job = job(address, &check, false);
            ask(&job, None, None, &UpstreamLimits::default()).await
        })
    };
    for (status, expected) in [
        (200, Ok(())),
        (204, Ok(())),
        (302, Ok(())),
        (404, Err("status 404")),
        (503, Err("status 503")),
        (0, Err("no response within 500ms")),
    ] {
        server.answer(status);
        let timeout = match status {
            0 => Duration::from_millis(500),
            _ => SOON,
        };
        let answer = ask(server.address, timeout).await;
        assert_eq!(answer, expected.map_err(str::to_owned), "{status}");
    }
    let address = ([127, 0, 0, 1], test_support::free_port()).into();
    let refused = ask(address, SOON).await.expect_err("nobody listens");
    assert!(refused.starts_with("cannot connect: "), "{refused}");
}

#[tokio::test]
async fn a_grpc_probe_wants_serving_of_the_service_or_of_the_whole_server() {
    let (reporter, service) = tonic_health::server::health_reporter();
    let set = |name: &'static str, status| reporter.set_service_status(name, status);
    set("shop.v1.Up", ServingStatus::Serving).await;
    set("shop.v1.Down", ServingStatus::NotServing).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let server = tonic::transport::Server::builder().add_service(service);
    let serving = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let plain = Checked::start().await;
    let local = LocalSet::new();
    let ask = |address, service: &str| {
        let check = check(Probe::Grpc {
            service: service.to_owned(),
        });
        local.run_until(async move {
            let job = job(address, &check, false);
            ask(&job, None, None, &UpstreamLimits::default()).await
        })
    };
    assert_eq!(ask(address, "").await, Ok(()));
    assert_eq!(ask(address, "shop.v1.Up").await, Ok(()));
    let down = ask(address, "shop.v1.Down").await;
    assert_eq!(down, Err("NOT_SERVING".to_owned()));
    let unknown = ask(address, "shop.v1.Nothing").await.expect_err("unknown");
    assert!(unknown.starts_with("gRPC status 5"), "{unknown}");
    ask(plain.address, "")
        .await
        .expect_err("it speaks HTTP/1.1");
    serving.abort();
}

/// Runs an HTTP/2 server that resets GET requests and has no gRPC health service.
async fn only_grpc(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut connection = h2::server::handshake(stream).await.expect("HTTP/2");
            while let Some(Ok((request, mut respond))) = connection.accept().await {
                if request.method() == Method::GET {
                    respond.send_reset(h2::Reason::INTERNAL_ERROR);
                    continue;
                }
                let refused = Response::builder()
                    .header("content-type", "application/grpc")
                    .header("grpc-status", "12");
                let refused = refused.body(()).expect("good fields");
                respond.send_response(refused, true).expect("it waits");
            }
        });
    }
}

#[tokio::test]
async fn a_server_that_only_speaks_grpc_is_healthy_without_a_health_service() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let address = listener.local_addr().expect("bound");
    let serving = tokio::spawn(only_grpc(listener));
    let local = LocalSet::new();
    let ask = |path: &str| {
        let check = check(Probe::Http {
            path: path.to_owned(),
        });
        local.run_until(async move {
            let job = job(address, &check, true);
            ask(&job, None, None, &UpstreamLimits::default()).await
        })
    };
    assert_eq!(ask("/").await, Ok(()));
    let why = ask("/ready")
        .await
        .expect_err("a path that it does not have");
    assert!(why.starts_with("if this is a gRPC server, set"), "{why}");
    serving.abort();
}

#[tokio::test]
async fn alone_an_agent_leaves_out_what_its_own_probes_find_dead_but_never_all() {
    let one = Checked::start().await;
    let two = Checked::start().await;
    let settings = "path: /ready, interval: 100ms, timeout: 100ms, rise: 2, fall: 2";
    let dir = tempfile::tempdir().expect("a directory");
    let agent = alone(dir.path(), &fleet(&[one.address, two.address], settings));
    let unhealthy = async |count: usize| {
        eventually("endpoints out", &agent, |state| {
            let out = state["backends"][0]["unhealthy_endpoints"].as_array();
            out.is_some_and(|out| out.len() == count)
        })
        .await;
    };
    let share = async || {
        let before = (one.requests(), two.requests());
        for _ in 0..30 {
            assert_eq!(get(agent.listen, "GET", "/").await.0, 200);
        }
        (one.requests() - before.0, two.requests() - before.1)
    };
    // On a slow machine, the checks of a healthy endpoint can time out for a while. Each step
    // therefore repeats its requests until they are distributed as expected.
    unhealthy(0).await;
    one.answer(503);
    unhealthy(1).await;
    soon("only the second endpoint gets requests", async || {
        settled(share().await == (0, 30))
    })
    .await;
    two.answer(0);
    unhealthy(2).await;
    soon("both endpoints get requests", async || {
        let (first, second) = share().await;
        settled(first > 0 && second > 0)
    })
    .await;
    one.answer(200);
    unhealthy(1).await;
    soon("only the first endpoint gets requests", async || {
        settled(share().await == (30, 0))
    })
    .await;
    for line in [
        "rampmeter_agent_unhealthy_endpoints{service=\"pay\",backend=\"pay/us-east\",region=\"us-east\",backend_name=\"pay/us-east\"} 1",
        "rampmeter_agent_probes_total{service=\"pay\",backend=\"pay/us-east\",region=\"us-east\",backend_name=\"pay/us-east\",result=\"failed\"} ",
    ] {
        soon(line, async || {
            let (_, page) = get(agent.admin, "GET", "/metrics").await;
            settled(page.contains(line))
        })
        .await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn an_endpoint_that_is_added_while_it_starts_gets_no_request_before_it_passes_a_check() {
    let old = Checked::start().await;
    let new = Checked::start().await;
    new.answer(503);
    let settings = "path: /ready, interval: 100ms, timeout: 100ms, fall: 10";
    let dir = tempfile::tempdir().expect("a directory");
    let agent = alone(dir.path(), &fleet(&[old.address], settings));
    let both = fleet(&[old.address, new.address], settings);
    std::fs::write(dir.path().join("fleet.yaml"), both).expect("written");
    let awaits = async |check: bool| {
        eventually("a new endpoint", &agent, |state| {
            let endpoints = state["backends"][0]["endpoints"].as_array();
            endpoints.into_iter().flatten().any(|endpoint| {
                endpoint["address"] == new.address.to_string()
                    && endpoint["awaits_health_check"] == check
                    && endpoint["needed_by_siblings"] == false
                    && endpoint["slow_start_for_ms"].is_u64()
            })
        })
        .await;
    };
    let ask = async || assert_eq!(get(agent.listen, "GET", "/").await.0, 200);
    awaits(true).await;
    for _ in 0..100 {
        ask().await;
    }
    assert_eq!(new.requests(), 0);
    new.answer(200);
    awaits(false).await;
    test_support::within("it gets a request", async {
        while new.requests() == 0 {
            ask().await;
        }
    })
    .await;
    agent.stop().await;
}

#[tokio::test]
async fn a_region_without_a_healthy_endpoint_leaves_its_requests_to_the_next_and_has_them_back() {
    let east = Checked::start().await;
    let west = Checked::start().await;
    let settings = "path: /ready, interval: 100ms, timeout: 100ms, rise: 1, fall: 2";
    let file = fleet(&[east.address], settings)
        .replace("[us-east]", "[us-east, us-west]")
        .replace(
            "backends: {",
            &format!(
                "backends: {{us-west: {{endpoints: ['http://{}']}}, ",
                west.address
            ),
        );
    let dir = tempfile::tempdir().expect("a directory");
    let agent = alone(dir.path(), &file);
    let find = async |region: usize, unhealthy: usize| {
        eventually("a finding", &agent, |state| {
            let out = state["backends"][region]["unhealthy_endpoints"].as_array();
            out.is_some_and(|out| out.len() == unhealthy)
        })
        .await;
    };
    for (statuses, served) in [
        ([200, 200], 0),
        ([503, 200], 1),
        ([503, 503], 0),
        ([200, 503], 0),
    ] {
        for (region, (server, status)) in [&east, &west].into_iter().zip(statuses).enumerate() {
            server.answer(status);
            find(region, usize::from(status == 503)).await;
        }
        let requests = || [east.requests(), west.requests()][served];
        // Repeat the requests, because a healthy endpoint's checks can time out on a slow machine.
        let what = format!("region {served} serves with {statuses:?}");
        soon(&what, async || {
            let before = requests();
            for _ in 0..5 {
                assert_eq!(get(agent.listen, "GET", "/").await.0, 200);
            }
            settled(requests() == before + 5)
        })
        .await;
    }
    agent.stop().await;
}

#[tokio::test]
async fn in_a_fleet_an_agent_probes_what_it_is_assigned_and_reports_it() {
    let one = Checked::start().await;
    let two = Checked::start().await;
    let settings = "path: /ready, interval: 300ms, timeout: 300ms, rise: 1, fall: 1";
    let mut plane = Plane::start().await;
    let agent = Client::start(&[plane.address]);
    let local = LocalSet::new();
    let probing = prober::run(
        agent.control.clone(),
        SharedHost::default(),
        agent.stop.subscribe(),
    );
    local.spawn_local(probing);
    let reported = async {
        let mut call = plane.call().await;
        call.greet().await;
        call.configure(1, fleet(&[one.address, two.address], settings))
            .await;
        let target = rampmeter_api::v1::ProbeTarget {
            backend: "pay/us-east".to_owned(),
            endpoint: format!("http://{}", one.address),
        };
        call.say(Down::ProbeAssignment(rampmeter_api::v1::ProbeAssignment {
            targets: vec![target.clone()],
        }))
        .await;
        // Skip reports with another error, because a check can time out on a slow machine.
        let mut report = async |healthy: bool, error: &str| {
            let probe = call.find(|up| match up {
                Up::Report(report) => {
                    let mut probes = report.probes.iter();
                    probes
                        .find(|p| p.healthy == healthy && p.error == error)
                        .cloned()
                }
                _ => None,
            });
            let probe = probe.await;
            assert_eq!(probe.endpoint, target.endpoint);
        };
        report(true, "").await;
        one.answer(500);
        report(false, "status 500").await;
    };
    local.run_until(reported).await;
    assert_eq!(two.probes(), 0, "somebody else does");
}
