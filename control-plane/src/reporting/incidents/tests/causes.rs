//! Tests how incidents name endpoints, routes and status codes.

use fleet_rules::{
    PopId,
    endpoints::{
        fleet::{Scope, Spared},
        outliers::Outlier,
    },
    incident::StatusChange,
    rules::Exception,
    traffic::Method,
};
use rampmeter_api::{
    convert::timestamp,
    v1::{EndpointRow, EndpointState, Rollout, RolloutState},
};

use super::*;
use crate::{
    aggregation::traffic::Total,
    decisions::ejections::Faulty,
    reporting::incidents::{
        causes::{Cause, Effect},
        confirmed::confirms,
        endpoints::{self, Endpoints},
        routes::Routes,
        statuses::{self, Source},
    },
};

fn east() -> BackendName {
    BackendName::parse("pay/east").unwrap()
}

fn faulty(key: u64, ejection: Result<&str, Spared>) -> Faulty {
    let ejection = ejection.map(|pop| {
        let mut scope = Scope::default();
        scope.pops.extend(PopId::new(pop));
        scope.is_everywhere = pop.is_empty();
        scope
    });
    Faulty {
        address: format!("10.0.0.1:{key}"),
        outlier: Outlier::dead(key, at(0)),
        ejection,
        serves_others: false,
    }
}

/// Returns the harm and the line in `rampctl status` of a service with these faulty endpoints.
fn line(facts: Facts, faulty: &[Faulty], second: u64) -> (Harm, String) {
    let facts = facts.with_causes(endpoints::describe(&east(), faulty, &[]));
    let mut tracker = Tracker::default();
    tracker.update("pay", &facts, at(second));
    let line = tracker.line().unwrap_or_default().to_owned();
    (tracker.incident().unwrap().harm(), line)
}

#[test]
fn an_endpoint_is_named_with_what_rampmeter_did_and_the_next_step() {
    for (ejection, parts) in [
        (Ok(""), ["are served", "for the whole fleet", "replace it"]),
        (Ok("ams"), ["are served", "for the POP ams", "replace it"]),
        (
            Err(Spared::By(Exception::MaxEjection)),
            ["mostly", "max_ejection", "add healthy"],
        ),
        (
            Err(Spared::By(Exception::EjectionOneAgent)),
            ["mostly", "one agent", "replace it"],
        ),
    ] {
        let (harm, line) = line(facts(&[Up], [9.0, 0.0, 0.0]), &[faulty(7, ejection)], 0);
        assert_eq!(harm, Harm::None, "{line}");
        assert!(
            line.contains("but endpoint 10.0.0.1:7 of pay/east failed"),
            "{line}"
        );
        assert!(parts.iter().all(|part| line.contains(part)), "{line}");
    }
}

#[test]
fn a_zone_is_one_cause_and_a_drained_endpoint_is_none() {
    let zone = Vec::from_iter((0..300).map(|key| faulty(key, Ok(""))));
    let mut drained = EndpointRow::default();
    drained.address.clone_from(&zone[0].address);
    drained.set_state(EndpointState::Drained);
    let [cause] = &endpoints::describe(&east(), &zone, &[drained])[..] else {
        panic!("the endpoints are treated alike");
    };
    assert_eq!(cause.headline, "299 endpoints are ejected");
    assert!(cause.named.summary.len() < 250, "{cause:?}");
}

#[test]
fn an_ejected_endpoint_is_not_blamed_for_later_or_larger_faults() {
    let ejected = [faulty(7, Ok(""))];
    let advises_it = |states: &[State], second| {
        let (harm, line) = line(facts(states, [6.0, 3.0, 0.0]), &ejected, second);
        assert_eq!(harm, Harm::Unserved);
        line.contains("Check the logs of 10.0.0.1:7")
    };
    assert!(advises_it(&[Failing, Up], 5));
    assert!(!advises_it(&[Failing, Up], 600));
    assert!(!advises_it(&[Down, Up], 5));
}

#[test]
fn an_outlier_that_only_agents_eject_is_reported_until_it_recovers() {
    let mut known = Endpoints::default();
    let found = vec![faulty(7, Err(Spared::By(Exception::EjectionOneAgent)))];
    assert!(known.update(found, |_| false, at(0)).is_empty());
    assert_eq!(known.update(Vec::new(), |_| false, at(60)).len(), 1);
    assert!(known.update(Vec::new(), |_| true, at(61)).is_empty());
}

#[test]
fn a_change_of_status_codes_is_red_although_nothing_fails() {
    let cause = Cause {
        headline: "98% of requests get 404".to_owned(),
        advice: "Check the deployment".to_owned(),
        effect: Effect::Severe,
        ..Cause::default()
    };
    let found = incident(&facts(&[Up, Down], [9.0, 0.0, 0.0]).with_causes(vec![cause])).unwrap();
    assert_eq!(
        (found.harm(), &*found.summary, &*found.advice),
        (
            Harm::Unserved,
            "98% of requests get 404",
            "Check the deployment."
        )
    );
}

#[test]
fn grpc_client_errors_on_one_route_are_found_and_survive_a_restart() {
    let (login, other) = ((1, Method::Post), (2, Method::Post));
    let mut routes = Routes::default();
    for second in 1..100 {
        let total = |per_second: u64, client_errors| Total {
            statuses: [(200, per_second * second)].into(),
            failures: 0,
            client_errors,
        };
        let denied = 5 * second.saturating_sub(60);
        let totals = [(login, total(5, denied)), (other, total(100, 0))];
        routes.update(totals.into(), at(second));
    }
    let mut restarted = Routes::default();
    restarted.resume(
        &statuses::stored("pay", &routes.changes(), at(100)),
        at(110),
    );
    for routes in [routes, restarted] {
        let found = routes.changes().into_iter();
        let found = Vec::from_iter(found.map(|(key, change)| (key, change.status)));
        assert_eq!(found, [(Some(login), 4)]);
    }
}

#[test]
fn a_change_that_a_rollout_confirmed_is_no_incident() {
    for (confirmed, status, onset, is_reported) in [
        ("redirect:pay", 308, 320, false),
        ("deny", 403, 320, false),
        ("redirect:cart", 308, 320, true),
        ("redirect:pay", 404, 320, true),
        ("redirect:pay", 308, 100, true),
        ("redirect:pay", 308, 600, true),
    ] {
        let mut rollout = Rollout::default();
        rollout.set_state(RolloutState::Done);
        rollout.confirmed.push(confirmed.to_owned());
        rollout.start_time = Some(timestamp(at(300)));
        rollout.update_time = Some(timestamp(at(360)));
        let mut routes = Routes::default();
        for second in 1..700_u64 {
            let after = second.saturating_sub(onset);
            let total = Total {
                statuses: [(200, 9 * (second - after)), (status, 9 * after)].into(),
                ..Total::default()
            };
            routes.update([((1, Method::Get), total)].into(), at(second));
            routes.accept(|change| confirms(&rollout, "pay", change, at(second)));
        }
        let is_found = !routes.changes().is_empty();
        assert_eq!(is_found, is_reported, "{confirmed}, {status} at {onset} s");
    }
}

#[test]
fn a_status_code_has_one_event_when_it_rises_and_one_when_it_ends_or_becomes_normal() {
    let change = StatusChange::new(404, 0.0, 0.8, at(0));
    let all = [None, Some((1, Method::Get)), Some((2, Method::Get))].map(|key| (key, change));
    assert_eq!(statuses::most_precise(&all), all[..1]);
    assert_eq!(statuses::most_precise(&all[..2]), all[1..2]);
    let whole = (None, StatusChange::new(404, 0.0, 1.0, at(0)));
    assert_eq!(statuses::most_precise(&[whole, all[1]]), [whole]);
    let mut cause = Cause::default();
    cause.named.status = 404;
    let news = |before: usize, after: usize, second| {
        let [before, after] =
            [before, after].map(|count| statuses::stored("pay", &all[..count], at(second)));
        statuses::news(&before, &after, std::slice::from_ref(&cause))
    };
    assert_eq!((news(0, 2, 20).len(), news(2, 3, 30).len()), (1, 0));
    assert_eq!(
        news(3, 0, 90),
        ["clients of pay no longer get 404 unusually often"]
    );
    assert!(news(3, 0, 3600)[0].ends_with("now counts as normal"));
}

#[test]
fn the_source_of_a_status_code_is_named_only_if_the_others_are_known_to_be_well() {
    let west = BackendName::parse("pay/west").unwrap();
    for (counts, expected) in [
        (
            [[50, 50], [1, 50], [1, 50]],
            Source::Endpoint(east(), "0".into()),
        ),
        ([[50, 50], [50, 50], [1, 50]], Source::Backend(east())),
        ([[50, 50], [50, 50], [50, 50]], Source::Unknown),
        ([[50, 50], [0, 2], [0, 0]], Source::Unknown),
        ([[0, 50], [0, 50], [0, 0]], Source::Agents),
    ] {
        let all = [east(), east(), west.clone()]
            .into_iter()
            .zip(counts)
            .enumerate();
        let all =
            all.map(|(nth, (backend, counts))| (backend, nth.to_string(), counts.map(f64::from)));
        assert_eq!(
            statuses::source(&Vec::from_iter(all)),
            expected,
            "{counts:?}"
        );
    }
}
