//! Tests the requests that health checks send, and which responses count as healthy.

use std::net::SocketAddr;

use agent_core::health::findings::Job;
use fleet_config::{UpstreamLimits, model::Fleet};
use http::{Request, Response, Version};
use hyper::body::Incoming;
use tokio::task::LocalSet;

use super::{
    http2::{self, Sent, full},
    rig::{Scripted, field},
};
use crate::probe::ask::ask;

/// Returns the health check job for the first endpoint of a service with the given settings.
fn job(address: SocketAddr, settings: &str) -> Job {
    let text = format!(
        "pops: {{p: {{region_order: [r]}}}}\nservices:\n  s:\n    routes: [{{path_prefix: /}}]\n    \
         backends: {{r: {{endpoints: ['http://{address}']}}}}\n    {settings}"
    );
    let config = Fleet::parse(&text, "test").expect("a good fleet file");
    let service = &config.services["s"];
    let backend = &service.backends["r"];
    let check = service.health_check.as_ref().expect("there is one");
    Job::new(&backend.endpoints[0], check, (service, backend))
}

async fn asked(job: &Job) -> Result<(), String> {
    let limits = UpstreamLimits::default();
    LocalSet::new()
        .run_until(ask(job, None, None, &limits))
        .await
}

#[tokio::test]
async fn a_check_has_a_host_fields_and_statuses_of_its_own() {
    let server = Scripted::start().await;
    let own = server.address.to_string();
    for (settings, host, status, healthy) in [
        ("health_check: {}", &*own, 401, false),
        (
            "health_check: {expected_status: [200, 401]}",
            &own,
            401,
            true,
        ),
        (
            "health_check: {expected_status: [200, 401]}",
            &own,
            302,
            false,
        ),
        ("health_check: {expected_status: 200-299}", &own, 204, true),
        (
            "health_check: {host: shop.example}",
            "shop.example",
            200,
            true,
        ),
        (
            "host_header: a.example\n    health_check: {}",
            "a.example",
            200,
            true,
        ),
    ] {
        let job = job(server.address, settings);
        let answer = async {
            let mut wire = server.accept().await;
            let head = wire.head().await;
            wire.write(&format!("HTTP/1.1 {status} x\r\ncontent-length: 0\r\n\r\n"))
                .await;
            head
        };
        let (asked, head) = tokio::join!(asked(&job), answer);
        assert_eq!(asked.is_ok(), healthy, "{settings} {status}: {asked:?}");
        assert_eq!(field(&head, "host"), host);
    }
    let job = job(
        server.address,
        "health_check: {headers: {X-Probe: a, user-agent: b}}",
    );
    let (_, head) = tokio::join!(asked(&job), async { server.accept().await.head().await });
    assert_eq!(
        (field(&head, "x-probe"), field(&head, "user-agent")),
        ("a".into(), "b".into())
    );
}

#[tokio::test]
async fn a_service_of_http_2_is_checked_over_http_2() {
    let answer = async |request: Request<Incoming>| -> Response<Sent> {
        let good = request.version() == Version::HTTP_2
            && request.uri() == "http://shop.example/up"
            && request.headers()["x-probe"] == "a";
        let status = if good { 200 } else { 404 };
        let answer = Response::builder().status(status);
        answer.body(full("")).expect("a response")
    };
    let address = http2::backend(answer).await;
    let check = "health_check: {path: /up, host: shop.example, headers: {x-probe: a}}";
    let job = job(address, &format!("protocol: http2\n    {check}"));
    assert_eq!(asked(&job).await, Ok(()));
}

#[tokio::test]
async fn a_grpc_server_that_is_probed_by_http_is_reported_as_one() {
    let address = http2::backend(async |_| {
        let answer = Response::builder().status(415);
        let answer = answer.header("content-type", "application/grpc");
        answer.body(full("")).expect("a response")
    });
    let job = job(address.await, "protocol: http2\n    health_check: {}");
    let why = asked(&job).await.expect_err("it is no page");
    assert!(why.contains("health_check.protocol: grpc"), "{why}");
}
