//! Tests the life cycle and wording of outage records, in virtual time.

use fleet_rules::Timestamp;
use rampmeter_api::{
    store::OutageRecord,
    v1::{self, OutageCause, OutageState},
};

use super::{describe, latest, record::advance, situation::Situation};
use crate::state::journal::{Record, Table};

const EAST: &str = "pay/east";

/// Returns the time `seconds` after 2026-11-23 18:30:00 UTC.
fn at(seconds: u64) -> Timestamp {
    Timestamp::from_millis((1_795_458_600 + seconds) * 1000)
}

fn down(cause: OutageCause, since: u64) -> Situation {
    Situation {
        state: Some(OutageState::Down),
        since: at(since),
        cause,
        ..Situation::default()
    }
}

/// One replica's table of outage records.
#[derive(Default)]
struct Watcher(Table<OutageRecord>);

impl Watcher {
    fn check(&mut self, second: u64, situation: &Situation, trials: (&str, u64)) {
        let latest = latest(&mut self.0, EAST);
        for outage in advance(latest, EAST, situation, trials, at(second)) {
            self.0.put(outage);
        }
    }

    fn watch(&mut self, seconds: std::ops::Range<u64>, situation: &Situation) {
        seconds.for_each(|second| self.check(second, situation, ("a", 0)));
    }

    fn said(&self, second: u64) -> Vec<String> {
        self.0
            .all()
            .map(|o| describe::sentence(o, at(second)))
            .collect()
    }
}

#[test]
fn eleven_minutes_later_it_has_its_start_its_cause_and_what_it_cost() {
    let mut watcher = Watcher::default();
    for second in 1..=660 {
        let situation = Situation {
            // Twelve failures at the start show up as 1.2 per second for ten seconds.
            failed: if second < 10 { 1.2 } else { 0.0 },
            moved: 30.0,
            ..down(
                if second < 10 {
                    OutageCause::Connect
                } else {
                    OutageCause::Unspecified
                },
                second / 20 * 20,
            )
        };
        watcher.check(second, &situation, ("a", u64::from(second % 20 == 0)));
        if second == 1 {
            assert!(watcher.said(1)[0].ends_with("12 requests failed, 30 moved"));
        }
    }
    let said = "pay/east is down since 18:30 UTC (11 min): connections fail; 33 trials failed; 12 requests \
                failed, 19,800 moved";
    assert_eq!(watcher.said(660), [said]);
    assert_eq!(
        watcher.0.all().next().unwrap().key(),
        "pay/east@2026-11-23T18:30:00Z"
    );
}

#[test]
fn it_ends_when_traffic_is_back_and_continues_if_trouble_returns_at_once() {
    let mut watcher = Watcher::default();
    let returning = Situation {
        is_returning: true,
        ..Situation::default()
    };
    watcher.watch(0..10, &down(OutageCause::Http5xx, 0));
    watcher.watch(10..20, &returning);
    assert!(
        watcher.said(20)[0]
            .starts_with("pay/east is recovering, after being down since 18:30 UTC (20 s)")
    );
    watcher.watch(20..30, &Situation::default());
    watcher.watch(30..40, &down(OutageCause::Timeout, 30));
    // The failover plan never moves all traffic back.
    watcher.watch(40..300, &returning);
    watcher.watch(300..301, &down(OutageCause::Slow, 300));
    let first = "pay/east was down for 100 s from 2026-11-23 18:30 UTC: requests time out (at first: the backend \
                 returns 5xx errors); no request failed";
    let said = watcher.said(86_400);
    assert_eq!((said.len(), &*said[0]), (2, first));
}

#[test]
fn a_backend_that_goes_down_continues_only_an_overload_that_has_just_begun() {
    let overload = Situation {
        state: Some(OutageState::Throttled),
        refused: 5.0,
        ..down(OutageCause::Slow, 0)
    };
    // The overload ends, may briefly return, and the backend goes down.
    for (ends, returns, goes_down, records) in [
        (20, 50, 50, 2),
        (30, 78, 80, 2),
        (90, 90, 90, 2),
        (9, 9, 9, 1),
    ] {
        let mut watcher = Watcher::default();
        watcher.watch(0..ends, &overload);
        watcher.watch(ends..returns, &Situation::default());
        watcher.watch(returns..goes_down, &overload);
        watcher.watch(goes_down..120, &down(OutageCause::Timeout, goes_down));
        let said = watcher.said(120);
        assert_eq!(said.len(), records, "{said:?}");
        assert_eq!(
            said[records - 1].contains("rejected"),
            records == 1,
            "{said:?}"
        );
    }
}

#[test]
fn failures_without_a_kind_are_the_cause_only_until_one_is_known() {
    let mut watcher = Watcher::default();
    watcher.watch(0..10, &down(OutageCause::Failures, 0));
    assert!(watcher.said(10)[0].contains("): requests fail;"));
    watcher.watch(10..20, &down(OutageCause::Timeout, 0));
    watcher.watch(20..30, &down(OutageCause::Failures, 0));
    assert!(watcher.said(30)[0].contains("): requests time out;"));
}

#[test]
fn a_drill_says_so_and_a_real_outage_after_it_is_another() {
    let mut watcher = Watcher::default();
    let drill = Situation {
        drill: Some(["d1", "ada", "game day"].map(str::to_owned)),
        ..down(OutageCause::Drill, 0)
    };
    watcher.watch(0..21, &drill);
    let said = "pay/east is in a drill by ada since 18:30 UTC (20 s): game day; no request failed; run `rampctl drill \
                stop d1 --reason …` to end the drill";
    assert_eq!(watcher.said(20), [said]);
    watcher.watch(21..30, &down(OutageCause::Reset, 5));
    let said = watcher.said(30);
    assert!(
        said[0].starts_with("pay/east was in a drill by ada for 20 s"),
        "{said:?}"
    );
    assert!(
        said[1].starts_with("pay/east is down since 18:30 UTC (10 s): connections are reset"),
        "{said:?}"
    );
}

#[test]
fn copies_of_two_replicas_merge_to_one_outage_with_the_trials_of_both() {
    let situation = Situation {
        refused: 10.0,
        ..down(OutageCause::Overload, 0)
    };
    let mut a = Watcher::default();
    let mut b = Watcher::default();
    a.check(1, &situation, ("a", 2));
    b.check(2, &situation, ("b", 3));
    let [of_a, of_b] = [&a, &b].map(|watcher| watcher.0.all().next().unwrap().clone());
    let mut one = of_a.clone();
    let mut other = of_b.clone();
    one.merge_copy(of_b);
    other.merge_copy(of_a);
    assert_eq!(one, other);
    assert_eq!((super::failed_trials(&one), one.refused), (5, 100.0));

    // A third replica missed the breaker's first opening.
    let mut late = Watcher::default();
    late.check(9, &down(OutageCause::Overload, 8), ("c", 0));
    late.0.put(one);
    late.check(10, &situation, ("c", 0));
    assert_eq!(late.0.all().map(super::start).collect::<Vec<_>>(), [at(0)]);
}

#[test]
fn a_time_without_a_control_plane_is_not_counted_and_the_summary_says_so() {
    let mut watcher = Watcher::default();
    let situation = Situation {
        moved: 10.0,
        ..down(OutageCause::Connect, 0)
    };
    watcher.watch(0..11, &situation);
    watcher.watch(320..321, &situation);
    assert!(watcher.said(320)[0].ends_with("no request failed, 200 moved (5 min not counted)"));
}

#[test]
fn markdown_has_the_facts_and_keeps_a_reason_in_its_cell() {
    let mut watcher = Watcher::default();
    watcher.watch(0..5, &down(OutageCause::Connect, 0));
    let event = |second, kind: v1::EventKind, summary: &str| v1::Event {
        event_time: Some(rampmeter_api::convert::timestamp(at(second))),
        kind: kind.into(),
        summary: summary.to_owned(),
        ..v1::Event::default()
    };
    let events = rampmeter_api::fold(
        [
            event(1, v1::EventKind::DrainSet, "a | <b>\nc"),
            event(2, v1::EventKind::TrialFailed, "one"),
            event(3, v1::EventKind::TrialFailed, "two"),
        ]
        .map(v1::Event::with_repeat_key),
    );
    let text = describe::markdown(watcher.0.all().next().unwrap(), Some(&events), at(5));
    for line in [
        "# Outage of pay/east, 2026-11-23 18:30:00 UTC",
        "| First cause | connections fail |",
        r"| 18:30:01 | DRAIN_SET | a \| \<b\>\\nc |",
        "| 18:30:02 to 18:30:03 | TRIAL_FAILED, 2 times | most recent: two |",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} in {text}");
    }
}

#[test]
fn a_reason_is_not_rendered_as_markdown_formatting() {
    assert_eq!(
        describe::plain("__init__ ~~old~~ &lt; `x` FORCED_OPEN é_"),
        r"\_\_init\_\_ \~\~old\~\~ \&lt; \`x\` FORCED_OPEN é\_"
    );
}

#[test]
fn the_wait_for_a_trial_is_not_counted_as_downtime() {
    let mut watcher = Watcher::default();
    let open = down(OutageCause::Connect, 0);
    let failing = Situation {
        is_failing: true,
        ..open.clone()
    };
    watcher.watch(0..41, &failing);
    watcher.watch(41..100, &open);
    watcher.watch(100..101, &Situation::default());
    let said = watcher.said(101).concat();
    let expected = "was down for at least 40 s from 18:30 UTC, and in use again after 100 s:";
    assert!(said.contains(expected), "{said}");
}

#[test]
fn an_overload_lasts_from_its_onset_to_its_last_fault_and_names_the_served_priorities() {
    use fleet_rules::ByPriority;

    use crate::aggregation::traffic::priorities::Outcomes;

    let lingering = Situation {
        state: Some(OutageState::Throttled),
        ..down(OutageCause::Slow, 0)
    };
    let rates = [[5.0, 0.0, 0.0, 1.0], [0.0; 4], [0.0, 0.0, 0.0, 9.0]];
    let overloaded = Situation {
        is_failing: true,
        priorities: Some(Outcomes(rates.map(ByPriority))),
        ..lingering.clone()
    };
    let mut watcher = Watcher::default();
    watcher.watch(20..41, &overloaded);
    watcher.watch(41..60, &lingering);
    watcher.watch(60..61, &Situation::default());
    assert_eq!(
        watcher.said(61),
        [
            "pay/east was throttled for 40 s from 18:30 UTC: the backend responds slowly; no request failed; \
          while requests were lost, 100% of CRITICAL and 10% of LOW requests were served"
        ]
    );
}
