//! Tests that a service's measured demand stays smooth regardless of when reports arrive.

use std::time::Duration;

use fleet_rules::{
    AgentId, PopId, Timestamp,
    ids::{RegionName, ServiceName},
    plan::RegionOrder,
};
use rampmeter_api::v1;

use super::{Taken, demand_caps};
use crate::{aggregation::statistics::ServiceStatistics, store::ServiceView};

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn pay() -> ServiceName {
    ServiceName::new("pay").expect("a valid name")
}

fn report(normal: f64, low: f64) -> v1::ServiceReport {
    v1::ServiceReport {
        service: "pay".to_owned(),
        demand: Some(v1::ByPriority {
            normal,
            low,
            ..v1::ByPriority::default()
        }),
        ..v1::ServiceReport::default()
    }
}

fn record(
    services: &ServiceStatistics,
    agent: &str,
    wire: Vec<v1::ServiceReport>,
    now: Timestamp,
) -> Taken {
    // The agent's POP is named after the first letter of its name.
    let pop = PopId::new(&agent[..1]).expect("a valid name");
    let agent = AgentId::new(agent).expect("a valid name");
    let report = v1::Report {
        services: wire,
        ..v1::Report::default()
    };
    services.record(&agent, &pop, &report, |name| *name == pay(), |_| None, now)
}

/// Returns a POP's region order. POP `x` prefers west, POP `z` has no regions, and all others
/// prefer east.
fn order(pop: &PopId) -> RegionOrder {
    let names: &[&str] = match pop.as_str() {
        "x" => &["west", "east"],
        "z" => &[],
        _ => &["east", "west"],
    };
    let region = |name: &&str| RegionName::new(name).expect("a valid name");
    names.iter().map(region).collect()
}

fn view(services: &ServiceStatistics, now: Timestamp) -> Option<ServiceView> {
    services.view(&pay(), order, None, now)
}

fn demand(services: &ServiceStatistics, now: Timestamp) -> f64 {
    let view = view(services, now).unwrap_or_default();
    view.origins.values().map(|rates| rates.total()).sum()
}

fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

#[test]
fn steady_demand_is_steady_whenever_it_is_looked_at() {
    let services = ServiceStatistics::default();
    // Each report arrives slightly late, as real reports do.
    for at in (0..20_000_u64).step_by(10) {
        let now = NOW + ms(at);
        if at % 1030 == 0 {
            record(&services, "a1", vec![report(103.0, 0.0)], now);
        }
        if at >= 4_000 {
            let rate = demand(&services, now);
            assert!((95.0..105.0).contains(&rate), "{rate} at {at} ms");
        }
    }
}

#[test]
fn the_first_report_counts_at_once_and_hot_reports_as_calm_ones() {
    let services = ServiceStatistics::default();
    record(&services, "a1", vec![report(100.0, 0.0)], NOW);
    assert!((demand(&services, NOW) - 100.0).abs() < 1e-6);
    for step in 1..=40 {
        let now = NOW + ms(100 * step);
        record(&services, "a1", vec![report(10.0, 0.0)], now);
        let rate = demand(&services, now);
        assert!((99.0..101.0).contains(&rate), "{rate}");
    }
}

#[test]
fn a_rise_shows_in_full_after_the_span() {
    let services = ServiceStatistics::default();
    for step in 0..80 {
        let now = NOW + ms(100 * step);
        let wanted = if step < 40 { 10.0 } else { 20.0 };
        record(&services, "a1", vec![report(wanted, 0.0)], now);
    }
    let rate = demand(&services, NOW + ms(7900));
    assert!((199.0..201.0).contains(&rate), "{rate}");
}

#[test]
fn an_agent_that_falls_silent_or_wants_nothing_more_fades_away() {
    let services = ServiceStatistics::default();
    for at in [0, 1000, 2000, 3000] {
        record(&services, "a1", vec![report(100.0, 0.0)], NOW + ms(at));
        record(&services, "a2", vec![report(100.0, 0.0)], NOW + ms(at));
    }
    assert!((demand(&services, NOW + ms(3000)) - 200.0).abs() < 1.0);
    // Agent a1 has disconnected. Agent a2 keeps reporting, but has no demand for the service.
    for at in [4000, 5000, 6000] {
        record(&services, "a2", Vec::new(), NOW + ms(at));
    }
    let left = demand(&services, NOW + ms(6000));
    assert!((40.0..60.0).contains(&left), "half of a1 alone: {left}");
    assert_eq!(demand(&services, NOW + ms(7500)), 0.0);
    assert_eq!(view(&services, NOW + ms(14_000)), None);
}

#[test]
fn agents_that_prefer_the_same_regions_are_one_origin() {
    let services = ServiceStatistics::default();
    for agent in ["a1", "b1", "x1", "z1"] {
        record(&services, agent, vec![report(60.0, 40.0)], NOW);
    }
    let view = view(&services, NOW).expect("activity");
    let origins: Vec<_> = view
        .origins
        .iter()
        .map(|(order, rates)| (order[0].as_str(), rates.0.map(f64::round)))
        .collect();
    assert_eq!(
        origins,
        [
            ("east", [0.0, 0.0, 120.0, 80.0]),
            ("west", [0.0, 0.0, 60.0, 40.0])
        ],
        "and none for a POP without a region of the service"
    );
}

#[test]
fn what_cannot_be_true_is_cut_and_the_rest_is_kept() {
    let services = ServiceStatistics::default();
    let absurd = |demand| v1::ServiceReport {
        shed: 9,
        refused: 3,
        succeeded: u64::MAX,
        ..report(demand, 0.0)
    };
    let taken = record(&services, "a1", vec![absurd(1e300), absurd(1e300)], NOW);
    assert_eq!(taken.cut.count, 4, "{taken:?}");
    let nothing = record(&services, "a2", vec![report(f64::NAN, 0.0)], NOW);
    assert_eq!(nothing.cut.count, 1);
    let strange = v1::ServiceReport {
        service: "no such".to_owned(),
        ..report(1.0, 0.0)
    };
    let unknown = record(&services, "a3", vec![strange, report(7.0, 0.0)], NOW);
    assert_eq!(
        (unknown.unknown.count, unknown.unknown.first.as_str()),
        (1, "no such")
    );
    let view = view(&services, NOW).expect("activity");
    let total: f64 = view.origins.values().map(|rates| rates.total()).sum();
    assert!((total - 5_000_007.0).abs() < 1.0, "{total}");
    assert_eq!((view.recent.refused, view.recent.shed), (6.0, 6.0));
}

#[test]
fn what_callers_got_is_shown_for_ten_seconds_and_for_the_last() {
    let services = ServiceStatistics::default();
    for second in 0..20 {
        let got = v1::ServiceReport {
            succeeded: 100,
            failed: if second >= 15 { 50 } else { 0 },
            ..report(100.0, 0.0)
        };
        record(&services, "a1", vec![got], NOW + ms(1000 * second));
    }
    let view = view(&services, NOW + ms(19_000)).expect("activity");
    assert_eq!((view.rates.succeeded, view.rates.failed), (100.0, 25.0));
    assert_eq!((view.recent.succeeded, view.recent.failed), (100.0, 50.0));
}

/// Builds the report of an agent that has been counting 100 requests per second for the given time.
fn backlog(covers_ms: u32, oldest_slot_ms: u32) -> v1::Report {
    let covered = f64::from(covers_ms.max(oldest_slot_ms)) / 1000.0;
    let slot = v1::Slot {
        age_ms: oldest_slot_ms,
        requests: 1,
        ..v1::Slot::default()
    };
    let backend = v1::BackendReport {
        slots: vec![slot],
        ..v1::BackendReport::default()
    };
    v1::Report {
        covers_ms,
        backends: (oldest_slot_ms > 0)
            .then_some(backend)
            .into_iter()
            .collect(),
        services: vec![v1::ServiceReport {
            succeeded: (100.0 * covered) as u64,
            ..report(100.0 * covered, 0.0)
        }],
        ..v1::Report::default()
    }
}

fn take(services: &ServiceStatistics, report: &v1::Report, now: Timestamp) {
    let agent = AgentId::new("a1");
    let pop = PopId::new("a");
    let agent = agent.expect("a valid name");
    let pop = pop.expect("a valid name");
    services.record(&agent, &pop, report, |_| true, |_| None, now);
}

fn near(services: &ServiceStatistics, expected: f64, now: Timestamp) {
    let rate = demand(services, now);
    let allowed = 0.9 * expected..1.1 * expected;
    assert!(allowed.contains(&rate), "{rate} at {now}");
}

#[test]
fn what_was_counted_while_the_control_plane_was_away_is_no_sudden_demand() {
    // The first case states the period that it covers. The second is from an older agent, which
    // does not.
    for first in [backlog(10_000, 0), backlog(0, 10_000)] {
        let services = ServiceStatistics::default();
        take(&services, &first, NOW);
        near(&services, 100.0, NOW);
        for at in (1..=40).map(|tenth| NOW + ms(100 * tenth)) {
            if at.since(NOW).as_millis().is_multiple_of(1000) {
                take(&services, &backlog(1000, 0), at);
            }
            near(&services, 100.0, at);
        }
        let view = view(&services, NOW + ms(4000)).expect("activity");
        assert!((view.rates.succeeded - 100.0).abs() < 1.0, "{view:?}");
        assert!((view.recent.succeeded - 100.0).abs() < 1.0, "{view:?}");
    }
}

#[test]
fn reports_that_waited_on_their_way_are_no_sudden_demand() {
    let services = ServiceStatistics::default();
    for at in [0, 1000, 2000, 3000] {
        take(&services, &backlog(1000, 0), NOW + ms(at));
    }
    // Nothing arrives for four seconds; then all four reports come at once.
    for late in 0..4 {
        take(&services, &backlog(1000, 0), NOW + ms(7000 + late));
    }
    near(&services, 100.0, NOW + ms(7003));
}

#[test]
fn an_agent_that_reports_without_end_costs_a_dozen_entries() {
    let services = ServiceStatistics::default();
    for at in 0..3000 {
        take(
            &services,
            &backlog(if at % 2 == 0 { 10_000 } else { 1 }, 0),
            NOW + ms(at),
        );
    }
    let inner = services.0.lock();
    let entries = inner.services[&pay()].agents.values();
    let entries: usize = entries.map(|wanting| wanting.stretches.len()).sum();
    assert!(entries <= 13, "{entries}");
}

#[test]
fn one_agents_demand_is_accepted_as_far_as_it_takes_nothing_from_others() {
    let services = ServiceStatistics::default();
    let liar = AgentId::new("liar");
    let pop = PopId::new("l");
    let liar = liar.expect("a valid name");
    let pop = pop.expect("a valid name");
    // The demand that the planner last saw. The planner reads it twice each second, before and
    // after syncing with the store.
    let mut wanted = 0.0;
    for tenth in 0..80 {
        let now = NOW + ms(100 * tenth);
        record(&services, "a1", vec![report(5.0, 0.0)], now);
        if tenth % 10 == 0 {
            demand(&services, now);
            wanted = demand(&services, now);
            assert!(wanted <= 500.0, "{wanted} after {tenth} tenths");
        }
        let known = demand_caps::FleetDemand {
            fits: 480.0,
            wanted,
            planned: 50.0,
            agents: 2,
        };
        // The over-reporting agent stops for a while and then resumes.
        if (11..14).contains(&tenth) || tenth >= 34 {
            let claim = v1::Report {
                services: vec![report(1e5, 0.0)],
                ..v1::Report::default()
            };
            let known = |_: &ServiceName| Some(known);
            let taken = services.record(&liar, &pop, &claim, |_| true, known, now);
            assert_eq!(taken.cut.count, 1);
        }
    }
}

/// Returns the ratio of accepted to real demand, for agents with Poisson arrivals and capacity for
/// half of the demand.
fn believed_share(agents: u32, rate: f64) -> f64 {
    let services = ServiceStatistics::default();
    let mut rng = fastrand::Rng::with_seed(31);
    let pop = PopId::new("a").unwrap();
    // The state of each agent: the number of unreported requests, the time of the first of them,
    // and the time of the next steady-state report.
    let mut states = vec![(0.0, NOW, NOW); agents as usize];
    let all = rate * f64::from(agents);
    let mut real = 0.0;
    let mut believed = 0.0;
    let mut shown = all;
    for slot in 0..30_000 {
        let now = NOW + ms(20 * slot);
        for (n, (count, first, round)) in states.iter_mut().enumerate() {
            if rng.f64() < rate / 50.0 {
                *first = if *count == 0.0 { now } else { *first };
                *count += 1.0;
                real += 1.0;
            }
            if *count > 0.0 && now >= *round {
                *round = now + ms(1000);
                let report = v1::Report {
                    services: vec![report(std::mem::take(count), 0.0)],
                    covers_ms: now.since(*first).as_millis() as u32,
                    ..v1::Report::default()
                };
                let known = demand_caps::FleetDemand {
                    fits: all / 2.0,
                    wanted: shown,
                    planned: all,
                    agents,
                };
                let agent = AgentId::new(&format!("a{n}")).unwrap();
                services.record(&agent, &pop, &report, |_| true, |_| Some(known), now);
            }
        }
        if slot % 10 == 0 {
            shown = demand(&services, now);
            believed += shown / 5.0;
        }
    }
    believed / real
}

#[test]
fn demand_is_counted_within_five_percent_also_at_one_request_a_second_for_each_agent() {
    let cases = [(5, 1.0), (20, 1.0), (5, 2.0), (5, 6.0), (5, 18.0)];
    let shares = cases.map(|(agents, rate)| believed_share(agents, rate));
    assert!(
        shares.iter().all(|share| (0.95..1.05).contains(share)),
        "{shares:?}"
    );
}

#[test]
fn hot_reports_about_other_things_do_not_lower_a_calm_demand() {
    let services = ServiceStatistics::default();
    let agent = AgentId::new("a1").unwrap();
    let pop = PopId::new("a").unwrap();
    let calm = v1::Report {
        services: vec![report(100.0, 0.0)],
        covers_ms: 1000,
        ..v1::Report::default()
    };
    for step in 0..100 {
        let now = NOW + ms(100 * step);
        match step % 10 {
            0 if step <= 50 => services.record(&agent, &pop, &calm, |_| true, |_| None, now),
            _ => record(&services, "a1", Vec::new(), now),
        };
        let rate = demand(&services, now);
        assert!(
            step > 60 || (99.0..101.0).contains(&rate),
            "{rate} at {step}"
        );
        assert!(step <= 80 || rate == 0.0, "{rate} at {step}");
    }
}
