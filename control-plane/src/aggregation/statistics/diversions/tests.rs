//! Tests how agents' reports of rerouted and rejected requests are aggregated for a backend.

use rampmeter_api::v1::DiversionReason::{Limit, Slow, Unspecified};

use super::*;
use crate::aggregation::statistics::Statistics;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn east() -> BackendName {
    BackendName::parse("pay/east").expect("a valid name")
}

fn report(region: &str, reason: i32, moved: u64, refused: u64) -> v1::DiversionsReport {
    let wire = v1::DiversionReport {
        backend: format!("pay/{region}"),
        reason,
        moved,
        refused,
    };
    let mut report = v1::DiversionsReport::default();
    report.diversions.push(wire);
    report
}

/// Records a report. The POP is the first four characters of the agent's name, so `fra1-a` is in
/// `fra1`.
fn record(figures: &Statistics, agent: &str, report: &v1::DiversionsReport) -> Intake {
    let pop = PopId::new(&agent[..4]).expect("a valid name");
    let agent = AgentId::new(agent).expect("a valid name");
    figures
        .diversions
        .record(&agent, &pop, report, |name| *name == east(), NOW)
}

/// Returns one row per group: the reason, the POP, the number of agents, and the rerouted and
/// rejected requests per second.
fn shown(
    figures: &Statistics,
    now: Timestamp,
) -> Vec<(v1::DiversionReason, String, u32, u64, u64)> {
    let views = figures.diversions.of(&east(), now);
    let row = |v: DiversionView| {
        let moved = v.moved_milli / 1000;
        let refused = v.refused_milli / 1000;
        (v.reason, v.pop.to_string(), v.agents, moved, refused)
    };
    views.into_iter().map(row).collect()
}

#[test]
fn agents_add_up_by_reason_and_pop_for_ten_seconds() {
    let figures = Statistics::default();
    let slow = report("east", Slow.into(), 100, 0);
    record(&figures, "fra1-a", &slow);
    record(&figures, "fra1-a", &slow);
    record(&figures, "fra1-b", &slow);
    record(&figures, "iad1-a", &report("east", Limit.into(), 10, 20));
    let expected = [
        (Slow, "fra1".to_owned(), 2, 30, 0),
        (Limit, "iad1".to_owned(), 1, 1, 2),
    ];
    assert_eq!(shown(&figures, NOW + Duration::from_secs(9)), expected);
    assert_eq!(figures.diversions.own(NOW + SPAN), []);
}

#[test]
fn those_of_other_replicas_count_until_they_are_replaced() {
    let figures = Statistics::default();
    let other = Statistics::default();
    record(&figures, "fra1-a", &report("east", Slow.into(), 10, 0));
    record(&other, "iad1-a", &report("east", Slow.into(), 20, 0));
    figures.diversions.set_others(other.diversions.own(NOW));
    let own = (Slow, "fra1".to_owned(), 1, 1, 0);
    let others = (Slow, "iad1".to_owned(), 1, 2, 0);
    assert_eq!(shown(&figures, NOW), [own.clone(), others]);
    figures.diversions.set_others(Vec::new());
    assert_eq!(shown(&figures, NOW), [own]);
}

#[test]
fn an_agent_that_left_is_not_counted() {
    let figures = Statistics::default();
    record(&figures, "fra1-a", &report("east", Slow.into(), 10, 0));
    figures.forget(&AgentId::new("fra1-a").expect("a valid name"));
    assert_eq!(shown(&figures, NOW), []);
}

#[test]
fn a_late_report_is_spread_over_the_time_it_covers() {
    let figures = Statistics::default();
    let mut late = report("east", Slow.into(), 1000, 0);
    late.covers_ms = 10_000;
    record(&figures, "fra1-a", &late);
    let expected = [(Slow, "fra1".to_owned(), 1, 50, 0)];
    assert_eq!(shown(&figures, NOW + SPAN / 2), expected);
}

#[test]
fn absurd_counts_are_cut_and_unknown_names_and_reasons_take_no_room() {
    let figures = Statistics::default();
    for reason in 100..200 {
        let absurd = report("east", reason, u64::MAX, u64::MAX);
        assert_eq!(record(&figures, "fra1-a", &absurd).cut.count, 1);
    }
    let elsewhere = record(&figures, "fra1-a", &report("moon", Slow.into(), 1, 0));
    assert_eq!(elsewhere.unknown.first, "pay/moon");
    let most = SECOND_LIMIT / SPAN.as_secs();
    let expected = [(Unspecified, "fra1".to_owned(), 1, most, 0)];
    assert_eq!(shown(&figures, NOW), expected);
}
