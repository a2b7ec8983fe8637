//! Tests the rows of endpoints and routes, through the API and the metrics.

use std::{collections::BTreeSet, time::Duration};

use fleet_config::features;
use fleet_rules::{AgentId, PopId, traffic::HISTORY};
use rampmeter_api::v1::EndpointState as State;
use tonic::Code;

use super::*;
use crate::{
    api::families,
    decisions::config_changes::apply,
    state::endpoint_drains,
    store::{AgentPresence, Identity, Presence, ReplicaId, memory::MemoryStore},
};

const ROUTES: &str = "{path_prefix: /}, {path_prefix: /login}, {path_prefix: /old, name: old}";

async fn configure(plane: &Plane, routes: &str, endpoints: &str) {
    let file = format!(
        "pops: {{p: {{region_order: [east]}}}}\nservices:\n  pay:\n    routes: [{routes}]\n    \
         backends: {{east: {{endpoints: [{endpoints}]}}}}\n"
    );
    let applied = apply(plane, &file, "test", "", 0, false).await;
    applied.expect("a valid file");
}

async fn plane(endpoints: &str) -> Arc<Plane> {
    let name = ReplicaId::new("one");
    let store = Arc::new(MemoryStore::new(name.clone()));
    let plane = Plane::new(name, store, "memory".to_owned());
    join_fleet(&plane, Some("one"));
    configure(&plane, ROUTES, endpoints).await;
    Arc::new(plane)
}

fn join_fleet(plane: &Plane, id: Option<&str>) {
    let identity = id.map(|id| Identity {
        fleet: id.to_owned(),
        made: true,
    });
    plane.fleet_identity.send_replace(identity.map(Arc::new));
}

/// Returns a row of `count` responses with one status code.
fn responses(status: u32, count: u32) -> v1::AttemptsRow {
    let mut row = v1::AttemptsRow {
        statuses: vec![status, count],
        ..Default::default()
    };
    match status {
        500.. => row.failed = count,
        400.. => row.client_errors = count,
        _ => row.served = count,
    }
    row
}

/// Returns a row of the endpoint `10.0.0.0:80` plus `host`.
fn at(host: u16, status: u32, count: u32) -> v1::AttemptsRow {
    let mut row = responses(status, count);
    let [high, low] = host.to_be_bytes();
    row.address = vec![10, 0, high, low, 0, 80];
    row
}

/// Returns a row of GET requests on the route for `prefix`.
fn on(plane: &Plane, prefix: &str, status: u32, count: u32) -> v1::AttemptsRow {
    let fleet = plane.config().expect("a file");
    let mut routes = fleet.file.service("pay").routes.iter();
    let route = routes.find(|route| route.conditions() == format!("path_prefix {prefix}"));
    let mut row = responses(status, count);
    (row.key, row.method) = (route.expect("a route").key(), 1);
    row
}

fn report(plane: &Plane, rows: impl IntoIterator<Item = v1::AttemptsRow>) {
    let mut report = v1::AttemptsReport::default();
    report.rows.extend(rows);
    if report.rows[0].method == 0 {
        report.backend = "pay/east".to_owned();
    } else {
        report.service = "pay".to_owned();
    }
    let from = (
        &AgentId::new("a").expect("a name"),
        &PopId::new("p").expect("a name"),
    );
    let (fleet, now) = (plane.config().expect("a file"), plane.clock.now());
    plane.traffic.record(&fleet, from, vec![report], now);
}

async fn list(
    plane: &Arc<Plane>,
    ask: impl FnOnce(&mut v1::ListEndpointsRequest),
) -> Result<v1::ListEndpointsResponse, Status> {
    let mut request = v1::ListEndpointsRequest::default();
    ask(&mut request);
    let api = Traffic(plane.clone());
    Ok(api
        .list_endpoints(Request::new(request))
        .await?
        .into_inner())
}

/// Returns each endpoint's address, URL and state, in the API's order.
async fn states(plane: &Arc<Plane>) -> Vec<String> {
    let rows = list(plane, |_| ()).await.expect("a list").endpoints;
    let line =
        |row: &v1::EndpointRow| format!("{} {} {:?}", row.address, row.endpoint, row.state());
    rows.iter().map(line).collect()
}

async fn routes(plane: &Arc<Plane>, filter: &str) -> Vec<String> {
    let request = v1::ListRoutesRequest {
        filter: filter.to_owned(),
        ..Default::default()
    };
    let api = Traffic(plane.clone());
    let list = api
        .list_routes(Request::new(request))
        .await
        .expect("a list");
    let rows = list.into_inner().routes.into_iter().map(|row| {
        let statuses = row.statistics.into_iter().flat_map(|of| of.statuses);
        let statuses = statuses.map(|one| format!(" {}x{}", one.count, one.code));
        format!(
            "{} {}{}",
            row.route,
            row.method,
            String::from_iter(statuses)
        )
    });
    rows.collect()
}

fn series(plane: &Plane, name: &str) -> Vec<String> {
    let text = families::all(plane).to_string();
    let start = format!("rampmeter_control_{name}");
    let lines = text.lines().filter_map(|line| line.strip_prefix(&start));
    lines.map(str::to_owned).collect()
}

#[tokio::test(start_paused = true)]
async fn every_configured_endpoint_has_a_state_and_the_failing_one_is_first() {
    let urls = [1, 2, 3, 4].map(|host| format!("'http://10.0.0.{host}'"));
    let plane = plane(&urls.join(", ")).await;
    report(&plane, [at(1, 200, 90), at(3, 200, 20), at(3, 500, 10)]);
    let mut drain = v1::EndpointDrain {
        backend: "pay/east".to_owned(),
        endpoint: "http://10.0.0.4:80".to_owned(),
        expire_time: Some(rampmeter_api::convert::timestamp(
            plane.clock.now() + HISTORY,
        )),
        ..Default::default()
    };
    endpoint_drains::put(plane.as_ref(), &mut drain);
    let expected = [
        "10.0.0.3:80 http://10.0.0.3:80 Failing",
        "10.0.0.4:80 http://10.0.0.4:80 Drained",
        "10.0.0.1:80 http://10.0.0.1:80 Active",
        "10.0.0.2:80 http://10.0.0.2:80 Idle",
    ];
    assert_eq!(states(&plane).await, expected);

    tokio::time::advance(Duration::from_secs(40)).await;
    let found = list(&plane, |ask| ask.filter = "ACTIVE 0.3".to_owned()).await;
    let row = &found.expect("a list").endpoints[0];
    let of = row.statistics.as_ref().expect("requests");
    assert_eq!((of.requests, of.failures), (30, 10), "{row:?}");
    assert!((of.requests_per_second - 0.75).abs() < 0.01, "{row:?}");
}

#[tokio::test(start_paused = true)]
async fn an_address_belongs_to_a_name_only_if_no_other_name_can_have_it() {
    let one_name = plane("'http://a', 'http://b:81'").await;
    report(&one_name, [at(1, 200, 5)]);
    let expected = ["10.0.0.1:80 http://a:80 Active", "b:81 http://b:81 Idle"];
    assert_eq!(states(&one_name).await, expected);

    let two_names = plane("'http://a', 'http://b'").await;
    report(&two_names, [at(1, 200, 5)]);
    let expected = [
        "10.0.0.1:80  Active",
        "a:80 http://a:80 Unknown",
        "b:80 http://b:80 Unknown",
    ];
    assert_eq!(states(&two_names).await, expected);
}

#[tokio::test(start_paused = true)]
async fn no_endpoint_is_called_idle_while_some_agents_do_not_report() {
    let plane = plane("'http://10.0.0.1'").await;
    let now = plane.clock.now();
    let current = features::version_with_level("0.2.0");
    let replica = |name: &str, version: &str, agents: &[(&str, &str)]| {
        let agents = agents.iter().map(|(name, version)| AgentPresence {
            agent: AgentId::new(name).expect("a name"),
            instance: "1".to_owned(),
            pop: PopId::new("p").expect("a name"),
            version: (*version).to_owned(),
            address: String::new(),
            connected: now,
            heard: now,
            round_trip: Duration::ZERO,
            in_sync: true,
            config_revision: 1,
            config_error: String::new(),
        });
        let presence = Presence {
            version: version.to_owned(),
            agents: agents.collect(),
            ..Presence::default()
        };
        (ReplicaId::new(name), presence)
    };
    let agents = [("a", &*current), ("b", "haproxy"), ("c", "envoy/1.40.0")];
    let replicas = vec![
        replica("one", &current, &agents),
        replica("two", &current, &[("d", &*current)]),
    ];
    plane.peers.learn(replicas, now);
    let list = list(&plane, |_| ()).await.expect("a list");
    let coverage = list.coverage.expect("it is always set");
    assert_eq!(list.endpoints[0].state(), State::Unknown);
    assert!(coverage.warning.ends_with(": b, c."), "{coverage:?}");
    assert_eq!(series(&plane, "agents_unreporting"), [" 2"]);
}

#[tokio::test(start_paused = true)]
async fn late_reports_lengthen_the_period_and_bring_a_warning() {
    let plane = plane("'http://10.0.0.1'").await;
    tokio::time::advance(std::time::Duration::from_secs(200)).await;
    let mut late = at(1, 200, 200);
    (late.age_ms, late.covers_ms) = (100_000, 100_000);
    report(&plane, [late]);
    let list = list(&plane, |_| ()).await.expect("a list");
    let of = list.endpoints[0].statistics.as_ref();
    assert_eq!(of.map(|of| of.requests_per_second), Some(1.0), "{list:?}");
    let warning = list.coverage.expect("it is always set").warning;
    assert!(warning.contains("up to 200 s late"), "{warning}");
}

#[tokio::test(start_paused = true)]
async fn an_old_report_does_not_make_a_new_replica_claim_a_longer_period() {
    let plane = plane("'http://10.0.0.1'").await;
    tokio::time::advance(std::time::Duration::from_secs(10)).await;
    let (mut old, mut new) = (at(2, 200, 1), at(1, 200, 80));
    (old.age_ms, new.covers_ms) = (50_000, 10_000);
    report(&plane, [old, new]);
    let list = list(&plane, |_| ()).await.expect("a list");
    let first = list
        .endpoints
        .iter()
        .find(|row| row.address == "10.0.0.1:80");
    let of = first.and_then(|row| row.statistics.as_ref());
    assert_eq!(of.map(|of| of.requests_per_second), Some(8.0), "{list:?}");
    let window = list.coverage.and_then(|coverage| coverage.window);
    assert_eq!(window.map(|window| window.seconds), Some(10));
}

#[tokio::test(start_paused = true)]
async fn a_thousand_endpoints_are_paged_and_have_few_series() {
    let plane = plane("'http://pods'").await;
    report(&plane, (0..1000).map(|host| at(host, 200, 10)));
    report(&plane, [at(999, 500, 10)]);
    let first = list(&plane, |_| ()).await.expect("a list");
    assert_eq!((first.total_size, first.endpoints.len()), (1000, 100));
    assert_eq!(first.endpoints[0].address, "10.0.3.231:80");

    let (mut seen, mut token) = (BTreeSet::new(), String::new());
    for page in 0..10 {
        // The worst row changes between the pages.
        report(&plane, [at(page * 100, 500, 1)]);
        let list = list(&plane, |ask| {
            (ask.sort_by_name, ask.page_token) = (true, token.clone());
        });
        let list = list.await.expect("a list");
        seen.extend(list.endpoints.into_iter().map(|row| row.address));
        token = list.next_page_token;
    }
    assert_eq!((seen.len(), token.as_str()), (1000, ""));

    let exported = series(&plane, "endpoint_state");
    assert_eq!(exported.len(), 20);
    assert!(
        exported[0].contains(r#""10.0.3.231:80",state="failing""#),
        "{exported:?}"
    );
    let counts = series(&plane, "backend_endpoints{");
    assert!(counts[0].ends_with(r#"state="active"} 999"#), "{counts:?}");
}

#[tokio::test(start_paused = true)]
async fn bad_requests_get_clear_errors() {
    let plane = plane("'http://a'").await;
    let code = |result: Result<_, Status>| result.err().map(|status| status.code());
    for name in ["pay/west", "pya"] {
        let result = list(&plane, |ask| ask.backend = name.to_owned()).await;
        assert_eq!(code(result), Some(Code::NotFound), "{name}");
    }
    let result = list(&plane, |ask| ask.filter = "a ".repeat(1000)).await;
    assert_eq!(code(result), Some(Code::InvalidArgument));
}

#[tokio::test(start_paused = true)]
async fn a_route_that_gets_only_401_comes_before_a_busy_one_with_a_rare_failure() {
    let plane = plane("'http://a'").await;
    let mut left = on(&plane, "/", 200, 997);
    left.abandoned = 2;
    report(
        &plane,
        [left, on(&plane, "/", 504, 1), on(&plane, "/login", 401, 20)],
    );
    let expected = [
        "path_prefix /login GET 20x401",
        "path_prefix / GET 997x200 2xnone 1x504",
        "path_prefix /old ",
    ];
    assert_eq!(routes(&plane, "").await, expected);
    assert_eq!(routes(&plane, "get 504").await, expected[1..2]);
}

#[tokio::test(start_paused = true)]
async fn a_counter_outlasts_the_tables_and_ends_with_its_route() {
    let plane = plane("'http://a'").await;
    report(&plane, [on(&plane, "/old", 500, 7)]);
    tokio::time::advance(2 * HISTORY).await;
    plane.traffic.take_unforwarded(false, plane.clock.now());
    assert!(routes(&plane, "500").await.is_empty());
    report(&plane, [on(&plane, "/old", 500, 1)]);
    let labels = r#"{service="pay",route="old",method="GET""#;
    let requests = series(&plane, "route_requests_total");
    assert_eq!(requests, [format!(r#"{labels},code="500"}} 8"#)]);
    let failures = series(&plane, "route_failures_total");
    assert_eq!(failures, [format!("{labels}}} 8")]);

    configure(&plane, "{path_prefix: /}", "'http://a'").await;
    report(&plane, [on(&plane, "/", 200, 1)]);
    assert_eq!(plane.traffic.totals()["pay"].len(), 1);
}

/// Routes that have a secret in each kind of condition. Two of them differ only in a hidden value.
const SECRET_ROUTES: &str = "{path: /hooks/secret1}, {path_prefix: /secret2}, \
    {path_regex: '/secret3/.*'}, {path_prefix: /, hosts: [secret4.example]}, \
    {path_prefix: /, headers: {x-origin-verify: secret5}}, {path_prefix: /, query: {k: secret6}}, \
    {path_prefix: /, headers: {x-api-key: secret7}}, {path_prefix: /, headers: {x-api-key: secret8}}";

/// Applies `routes`, reports a request on each, and returns the `route` labels of the counters.
async fn labels_of(plane: &Plane, routes: &str) -> BTreeSet<String> {
    configure(plane, routes, "'http://a'").await;
    let fleet = plane.config().expect("a file");
    let rows = fleet.file.routes().map(|entry| {
        let mut row = responses(200, 1);
        (row.key, row.method, row.latencies) = (entry.route.key(), 1, vec![20, 1]);
        row
    });
    report(plane, rows);
    let labels = |name| {
        let lines = series(plane, name).into_iter();
        BTreeSet::from_iter(lines.filter_map(|line| Some(line.split('"').nth(3)?.to_owned())))
    };
    assert_eq!(
        labels("route_latency_seconds"),
        labels("route_requests_total")
    );
    labels("route_failures_total")
}

#[tokio::test(start_paused = true)]
async fn each_route_has_a_label_that_hides_its_conditions_and_finds_its_row() {
    let plane = plane("'http://a'").await;
    let labels = labels_of(&plane, SECRET_ROUTES).await;
    assert_eq!(labels.len(), 8, "{labels:?}");
    let page = families::all(&plane).to_string();
    assert!(!page.contains("secret"), "{page}");
    for label in labels {
        assert_eq!(routes(&plane, &label).await.len(), 1, "{label}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_label_outlasts_changes_to_other_routes() {
    let plane = plane("'http://a'").await;
    let before = labels_of(&plane, SECRET_ROUTES).await;
    let more = format!("{{path_prefix: /}}, {{path: /hooks/new, name: hook}}, {SECRET_ROUTES}");
    let after = labels_of(&plane, &more).await;
    let changed = Vec::from_iter(after.symmetric_difference(&before));
    assert_eq!(changed, ["hook", "path_prefix /"]);
}

#[tokio::test(start_paused = true)]
async fn only_the_replicas_of_the_same_fleet_can_compute_a_label() {
    let labels_in = async |id| {
        let plane = plane("'http://a'").await;
        join_fleet(&plane, id);
        labels_of(&plane, SECRET_ROUTES).await
    };
    let own = labels_in(Some("one")).await;
    assert_eq!(labels_in(Some("one")).await, own);
    assert!(labels_in(Some("two")).await.is_disjoint(&own));
    assert!(labels_in(None).await.is_empty());
}
