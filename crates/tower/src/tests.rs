//! Tests the layer around a scripted client, in virtual time and without a control plane.

use std::{io, time::Duration};

use agent_core::{
    admit::counts::recorder::Tally,
    config::configuration::{ConfigSource, FleetText},
    fleet::{control::Control, drive::Shared, local::Identity},
};
use bytes::Bytes;
use fleet_rules::{AgentId, PopId};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody, combinators::BoxBody};
use tokio::time::{sleep, timeout};
use tower::{BoxError, Layer, ServiceExt, service_fn, util::BoxCloneService};

use crate::{ByRegion, Fleet, FleetService, Reason, Refusal, Region, ResponseBody};

const TWO_REGIONS: &str =
    "east: {endpoints: ['http://east:80']}, west: {endpoints: ['https://west:8443']}";
const ONE_REGION: &str = "east: {endpoints: ['http://east:80']}";

type Body = BoxBody<Bytes, io::Error>;
type Client = BoxCloneService<Request<String>, Response<Body>, BoxError>;

/// A scripted backend. The request's path selects the response, and the `uri` header echoes the
/// request's URI.
async fn backend(request: Request<String>) -> Result<Response<Body>, BoxError> {
    let mut answer = Response::builder().header("uri", request.uri().to_string());
    if let Some(baggage) = request.headers().get("baggage") {
        answer = answer.header("baggage", baggage);
    }
    let mut frames = vec![Ok(Frame::data(Bytes::from("a")))];
    let fails_here = |host| request.uri().host() == Some(host);
    match request.uri().path().split('/').collect::<Vec<_>>()[1..] {
        ["wait", millis] => sleep(Duration::from_millis(millis.parse()?)).await,
        ["status", status] => answer = answer.status(status),
        ["dead", host] if fails_here(host) => answer = answer.status(500),
        ["unreachable"] => return Err(io::Error::from(io::ErrorKind::ConnectionRefused).into()),
        ["broken"] => frames.push(Err(io::ErrorKind::ConnectionReset.into())),
        ["grpc", "watch"] => {
            let endless = futures_util::stream::pending();
            return Ok(answer.body(BodyExt::boxed(StreamBody::new(endless)))?);
        }
        ["grpc", code] => {
            let status = ("grpc-status".parse()?, code.parse()?);
            frames.push(Ok(Frame::trailers(HeaderMap::from_iter([status]))));
        }
        _ => {}
    }
    Ok(answer.body(StreamBody::new(futures_util::stream::iter(frames)).boxed())?)
}

struct Rig {
    control: Shared,
    service: FleetService<Client>,
}

impl Rig {
    fn unconfigured(client: Client) -> Self {
        let identity = Identity {
            agent: AgentId::new("a").unwrap(),
            pop: PopId::new("p").unwrap(),
        };
        let control = Shared::new(Control::new(identity, 2));
        let service = Fleet::of(&control).layer("pay").layer(client);
        Self { control, service }
    }

    fn new(backends: &str, settings: &str) -> Self {
        let rig = Self::unconfigured(BoxCloneService::new(service_fn(backend)));
        rig.configure(backends, settings);
        rig
    }

    fn configure(&self, backends: &str, settings: &str) {
        let file = format!(
            "pops: {{p: {{region_order: [east, west]}}}}\ndefaults: {{failover: {{interchangeable: true}}}}\n\
             services:\n  pay: {{routes: [{{path_prefix: /}}], backends: {{{backends}}}, {settings}}}\n  \
             other: {{routes: [{{path_prefix: /other}}], backends: {{{TWO_REGIONS}}}}}"
        );
        let now = self.control.lock().clock.now();
        self.control
            .lock()
            .install_text(ConfigSource::ControlPlane, FleetText::read(1, file), now)
            .unwrap();
    }

    async fn call(&self, path: &str) -> Result<Response<ResponseBody<Body>>, BoxError> {
        let mut request = Request::get(format!("http://own{path}"));
        if path.starts_with("/grpc") {
            request = (request.method("POST")).header("content-type", "application/grpc");
        }
        self.service
            .clone()
            .oneshot(request.body(String::new())?)
            .await
    }

    /// Calls `path` repeatedly, running the agent's periodic update after each call. Returns the
    /// URI of the last call.
    async fn repeat(&self, path: &str, times: usize) -> Result<String, BoxError> {
        let mut last = Ok(String::new());
        for _ in 0..times {
            last = self
                .call(path)
                .await
                .map(|answer| answer.headers()["uri"].to_str().unwrap().to_owned());
            sleep(Duration::from_millis(20)).await;
            let now = self.control.lock().clock.now();
            self.control.lock().turn(now);
        }
        last
    }

    /// Returns the value of one counter for the backend `pay/east`.
    fn count(&self, tally: Tally) -> u64 {
        let mut control = self.control.lock();
        let now = control.clock.now();
        let state = control.backends.get_mut("pay/east").unwrap();
        state.drain(now);
        state.counters().get(tally)
    }
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_breaks_after_delivering_for_a_second_has_been_served() {
    for (millis, tally) in [(900, Tally::Reset), (1000, Tally::Success)] {
        let rig = Rig::new(TWO_REGIONS, "");
        let mut stream = rig.call("/broken").await.unwrap().into_body();
        stream.frame().await.unwrap().unwrap();
        sleep(Duration::from_millis(millis)).await;
        stream.frame().await.unwrap().unwrap_err();
        assert_eq!(rig.count(tally), 1, "{millis}");
        assert_eq!(rig.count(Tally::Reset) + rig.count(Tally::Success), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn calls_pass_unchanged_until_the_fleet_file_names_their_endpoint() {
    let rig = Rig::unconfigured(BoxCloneService::new(service_fn(backend)));
    let answer = rig.call("/a?b").await.unwrap();
    assert_eq!(answer.headers()["uri"], "http://own/a?b");
    assert_eq!(answer.extensions().get::<Region>(), None);

    rig.configure(TWO_REGIONS, "");
    let answer = rig.call("/a?b").await.unwrap();
    assert_eq!(answer.headers()["uri"], "http://east:80/a?b");
    assert_eq!(answer.extensions().get().map(Region::as_str), Some("east"));
}

#[tokio::test(start_paused = true)]
async fn each_outcome_is_counted_as_an_agent_counts_it() {
    use fleet_rules::{FailureKind::*, OutcomeClass::*};
    for (path, class) in [
        ("/status/404", Success),
        ("/status/500", Failure(Http5xx)),
        ("/status/429", Overload),
        ("/unreachable", Failure(Connect)),
        ("/broken", Failure(Reset)),
        ("/grpc/0", Success),
        ("/grpc/5", Success),
        ("/grpc/14", Failure(Grpc)),
        ("/grpc", Failure(Grpc)),
    ] {
        let rig = Rig::new(TWO_REGIONS, "");
        if let Ok(answer) = rig.call(path).await {
            let _ = answer.into_body().collect().await;
        }
        assert_eq!(rig.count(Tally::of_outcome(class)), 1, "{path}");
        assert_eq!(
            rig.control.lock().backends["pay/east"].backend.in_flight(),
            0,
            "{path}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn an_unread_body_is_a_success_unless_its_grpc_status_is_still_to_come() {
    let rig = Rig::new(TWO_REGIONS, "");
    drop((rig.call("/").await, rig.call("/grpc/14").await));
    assert_eq!(
        [Tally::Success, Tally::ClientGone].map(|tally| rig.count(tally)),
        [1, 1]
    );
}

#[tokio::test(start_paused = true)]
async fn a_dropped_call_counts_against_the_backend_only_if_it_was_overdue() {
    let rig = Rig::new(TWO_REGIONS, "");
    rig.repeat("/wait/10", 100).await.unwrap();
    let counted = [Tally::ClientGone, Tally::Overdue, Tally::Abandoned];

    assert!(
        timeout(Duration::from_millis(300), rig.call("/wait/9000"))
            .await
            .is_err()
    );
    assert_eq!(counted.map(|tally| rig.count(tally)), [1, 0, 0]);
    assert!(
        timeout(Duration::from_secs(2), rig.call("/wait/9000"))
            .await
            .is_err()
    );
    assert_eq!(counted.map(|tally| rig.count(tally)), [1, 1, 1]);
    assert_eq!(
        rig.control.lock().backends["pay/east"].backend.in_flight(),
        0
    );
}

#[tokio::test(start_paused = true)]
async fn a_time_out_inside_is_a_failure_unless_it_is_shorter_than_calls_usually_take() {
    let failure = Tally::of_outcome(fleet_rules::OutcomeClass::Failure(
        fleet_rules::FailureKind::Timeout,
    ));
    for (limit, failures) in [(20, 0), (500, 1)] {
        let limit = Duration::from_millis(limit);
        let client = service_fn(move |request: Request<String>| async move {
            let hangs = request.uri().path().ends_with("9000");
            timeout(if hangs { limit } else { Duration::MAX }, backend(request)).await?
        });
        let rig = Rig::unconfigured(BoxCloneService::new(client));
        rig.configure(TWO_REGIONS, "");
        rig.repeat("/wait/100", 100).await.unwrap();
        assert!(rig.call("/wait/9000").await.is_err());
        assert_eq!(rig.count(failure), failures, "{limit:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_control_plane_a_dead_region_is_left() {
    let rig = Rig::new(TWO_REGIONS, "");
    assert_eq!(
        rig.repeat("/dead/east", 40).await.unwrap(),
        "https://west:8443/dead/east"
    );
}

#[tokio::test(start_paused = true)]
async fn a_dead_endpoint_is_ejected_and_its_region_stays() {
    fastrand::seed(1);
    let rig = Rig::new(
        "east: {endpoints: ['http://a:80', 'http://b:80', 'http://c:80']}",
        "",
    );
    rig.repeat("/dead/b", 60).await.unwrap();
    for _ in 0..20 {
        assert_eq!(rig.call("/dead/b").await.unwrap().status(), 200);
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_internal_layer_passes_a_priority_on() {
    let rig = Rig::new(ONE_REGION, "priority: {trusted_callers: [10.0.0.0/8]}");
    let fleet = Fleet::of(&rig.control);
    let tag = rampmeter_api::convert::attempts::service_tag("pay");
    for (layer, expected) in [
        (
            fleet.internal_layer("pay"),
            format!("rampmeter=HIGH.{tag:08x},a=1"),
        ),
        (fleet.internal_layer("other"), "a=1".to_owned()),
        (fleet.layer("pay"), "a=1".to_owned()),
    ] {
        let request = Request::get("http://own/").header("baggage", "a=1,rampmeter=HIGH.1");
        let request = request.body(String::new()).unwrap();
        let answer = layer.layer(service_fn(backend)).oneshot(request).await;
        assert_eq!(answer.unwrap().headers()["baggage"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn only_an_internal_layer_leaves_signed_baggage_unchanged() {
    let rig = Rig::new(ONE_REGION, "priority: {trusted_callers: [10.0.0.0/8]}");
    let fleet = Fleet::of(&rig.control);
    let signed = "a=1,rampmeter=HIGH.1";
    for (layer, expected) in [
        (fleet.internal_layer("pay"), signed),
        (fleet.internal_layer("other"), signed),
        (fleet.layer("pay"), "a=1"),
    ] {
        let request = Request::get("http://own/").header("baggage", signed);
        let request = request.header("signature", "baggage").body(String::new());
        let response = layer
            .layer(service_fn(backend))
            .oneshot(request.unwrap())
            .await;
        assert_eq!(response.unwrap().headers()["baggage"], expected);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_has_its_reason_and_a_time_also_through_tonic() {
    let rig = Rig::new(ONE_REGION, "breaker: {open_duration: 30s}");
    let error = rig.repeat("/status/500", 40).await.unwrap_err();
    let status = tonic::Status::from_error(error);
    assert_eq!(status.code(), tonic::Code::Unavailable);
    assert_eq!(
        status.message(),
        "pay/east is not admitting calls (reason: local)"
    );
    let passed_on = status.clone().into_http::<()>();
    let verdict = agent_core::classify::at_header(true, passed_on.status(), passed_on.headers());
    assert_eq!(verdict.unwrap().class, fleet_rules::OutcomeClass::Overload);
    let refusal = Refusal::find(&status).unwrap();
    assert_eq!(refusal.reason, Reason::Open);
    assert!(refusal.retry_after > Duration::from_secs(20), "{refusal}");
}

#[tokio::test(start_paused = true)]
async fn a_call_waits_in_the_queue_and_one_beyond_it_is_refused() {
    let rig = Rig::new(
        ONE_REGION,
        "limits: {max_concurrency: 1, max_queue: 1, queue_timeout: 1s}",
    );
    let call = async || rig.call("/wait/100").await.map(drop);
    let (first, second, third) = tokio::join!(call(), call(), call());
    assert!(first.is_ok() && second.is_ok());
    assert_eq!(
        Refusal::find(&*third.unwrap_err()).unwrap().reason,
        Reason::Limit
    );
}

#[tokio::test(start_paused = true)]
async fn a_region_without_a_client_is_named_and_not_blamed() {
    let clients = ByRegion::new([("west", service_fn(backend))]);
    let rig = Rig::unconfigured(BoxCloneService::new(clients));
    assert!(rig.call("/").await.is_ok());
    rig.configure(TWO_REGIONS, "");
    let error = rig.repeat("/", 40).await.unwrap_err();
    assert_eq!(
        error.to_string(),
        "ByRegion has no client for region \"east\""
    );
    assert_eq!(rig.count(Tally::ClientGone), 40);
}

#[test]
fn wrong_settings_are_named() {
    let dir = tempfile::tempdir().unwrap();
    let local = || Fleet::builder("p").control_plane("http://127.0.0.1:1");
    for (builder, error) in [
        (Fleet::builder("p"), "no control plane is configured"),
        (Fleet::builder("p q"), "contains the invalid character ' '"),
        (local().name(""), "must have 1 to 63 characters"),
        (
            local().control_plane("localhost"),
            "expected http://HOST:PORT",
        ),
        (
            local().state_dir("/dev/null/state"),
            "state directory /dev/null/state",
        ),
        (
            Fleet::builder("p").join("x@127.0.0.1:1"),
            "need a state_dir",
        ),
        (
            Fleet::builder("p")
                .join("x@127.0.0.1:1")
                .state_dir(dir.path()),
            "join: not a valid token of this kind",
        ),
    ] {
        let said = builder.start().unwrap_err().to_string();
        assert!(said.contains(error), "{said}");
    }
}

#[tokio::test(start_paused = true)]
async fn what_an_inner_layer_sheds_is_no_failure_of_the_backend() {
    let shedding = service_fn(async |_| Err(tower::load_shed::error::Overloaded::new().into()));
    let rig = Rig::unconfigured(BoxCloneService::new(shedding));
    rig.configure(ONE_REGION, "");
    assert!(
        rig.repeat("/", 40)
            .await
            .unwrap_err()
            .is::<tower::load_shed::error::Overloaded>()
    );
}

#[tokio::test(start_paused = true)]
async fn a_refusal_frees_what_an_inner_limit_has_reserved() {
    let limited = tower::limit::ConcurrencyLimit::new(service_fn(backend), 1);
    let rig = Rig::unconfigured(BoxCloneService::new(limited));
    rig.configure(ONE_REGION, "breaker: {open_duration: 1m}");
    assert!(rig.repeat("/status/500", 40).await.is_err());
    let mut idle = rig.service.clone();
    let refused = tower::Service::call(idle.ready().await.unwrap(), Request::new(String::new()));
    assert!(refused.await.is_err());
    assert!(timeout(Duration::from_secs(1), rig.call("/")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn calls_follow_the_write_region_and_a_move_ends_their_streams() {
    use rampmeter_api::v1;
    let rig = Rig::new(TWO_REGIONS, "failover: {interchangeable: for_repeatable}");
    let place = |term, region: &str| {
        let decision = v1::WriteRegion {
            service: "pay".to_owned(),
            placement: Some(v1::WritePlacement {
                term,
                region: region.to_owned(),
                ..Default::default()
            }),
            switch: None,
        };
        let (decisions, mut control) = (vec![decision], rig.control.lock());
        let now = control.clock.now();
        let list = v1::WriteRegions {
            decisions,
            ..Default::default()
        };
        control.take_write_regions(list, now);
        let complete = v1::Decisions {
            complete: true,
            ..Default::default()
        };
        control.apply(&complete, now);
    };
    place(1, "west");
    let watch = rig.call("/grpc/watch").await.unwrap();
    assert_eq!(watch.extensions().get().map(Region::as_str), Some("west"));
    let mut stream = watch.into_body();
    let minute = Duration::from_mins(1);
    assert!(timeout(minute, stream.frame()).await.is_err());

    place(2, "east");
    let rest = timeout(Duration::from_secs(3), stream.collect()).await;
    assert_eq!(
        rest.unwrap().unwrap().trailers().unwrap()["grpc-status"],
        "14"
    );
    assert_eq!(
        rig.repeat("/grpc/0", 1).await.unwrap(),
        "http://east:80/grpc/0"
    );
}
