//! Tests the tables of endpoints and of routes.

use super::*;
use crate::view::traffic;

fn statistics(failures: u32, statuses: &[(&str, u32)]) -> Option<RequestStatistics> {
    let mut of = RequestStatistics::default();
    for (code, count) in statuses {
        let mut one = StatusCount::default();
        (one.code, one.count) = ((*code).to_owned(), *count);
        of.requests += count;
        of.statuses.push(one);
    }
    of.requests_per_second = f64::from(of.requests) / 60.0;
    (of.failures, of.failure_rate) = (failures, f64::from(failures) / f64::from(of.requests));
    of.latency_p50 = Duration::from_millis(12).try_into().ok();
    of.latency_p99 = Duration::from_millis(80).try_into().ok();
    Some(of)
}

fn coverage(warning: &str) -> Option<Coverage> {
    let coverage = Coverage {
        window: Duration::from_secs(60).try_into().ok(),
        warning: warning.to_owned(),
        ..Default::default()
    };
    Some(coverage)
}

#[test]
fn endpoints_say_why_they_get_no_requests_and_what_is_left_out() {
    let row = |address: &str, state, statistics| {
        let mut row = EndpointRow::default();
        (row.backend, row.address) = ("pay/east".to_owned(), address.to_owned());
        row.statistics = statistics;
        row.set_state(state);
        row
    };
    let mut list = ListEndpointsResponse {
        endpoints: vec![
            row(
                "10.0.0.1:80",
                EndpointState::Ejected,
                statistics(3, &[("500", 3)]),
            ),
            row(
                "10.0.0.2:80",
                EndpointState::Active,
                statistics(0, &[("200", 600)]),
            ),
            row("10.0.0.3:80", EndpointState::Idle, None),
        ],
        ..Default::default()
    };
    list.endpoints[0].detail = "at every POP".to_owned();
    list.endpoints[0].state_time = Some((eye().now - Duration::from_secs(20)).into());
    list.endpoints[1].endpoint = "http://pay:80".to_owned();
    (list.total_size, list.coverage) = (1000, coverage("Envoy is not included."));
    insta::assert_snapshot!(traffic::endpoints(&list, "", "use --all", eye()), @r"
    BACKEND   ENDPOINT     STATE    REQ/S  FAILING  P50   P99   NOTE
    pay/east  10.0.0.1:80  ejected  <0.1   100%     12ms  80ms  for 20s at every POP
    pay/east  10.0.0.2:80  active   10     0%       12ms  80ms  address of http://pay:80
    pay/east  10.0.0.3:80  idle     -      -        -     -
    The statistics cover the last 1m. Showing 3 of 1000: use --all.
    Envoy is not included.
    ");
}

#[test]
fn routes_show_their_most_frequent_status_codes() {
    let row = |route: &str, method: &str, statistics| {
        let mut row = RouteRow::default();
        (row.route, row.method) = (route.to_owned(), method.to_owned());
        row.statistics = statistics;
        row
    };
    let mixed = [("401", 60), ("200", 30), ("504", 9), ("none", 1)];
    let mut list = ListRoutesResponse {
        routes: vec![
            row("path /login", "POST", statistics(9, &mixed)),
            row("path /old", "", None),
        ],
        ..Default::default()
    };
    list.routes[0].label = "login".to_owned();
    (list.total_size, list.coverage) = (2, coverage(""));
    let text = "Routes\n".to_owned() + &traffic::routes(&list, "  ", "", eye());
    insta::assert_snapshot!(text, @r"
    Routes
      ROUTE        LABEL  METHOD  REQ/S  FAILING  P50   P99   STATUS
      path /login  login  POST    1.7    9%       12ms  80ms  401 (60%), 200 (30%), 504 (9%), …
      path /old    -      -       -      -        -     -
      The statistics cover the last 1m.
    ");
}
