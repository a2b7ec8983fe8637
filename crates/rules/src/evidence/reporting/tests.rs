use proptest::prelude::*;

use super::*;

const fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(millis)
}

#[test]
fn urgent_reports_are_bounded() {
    let mut pace = Pace::default();
    let sent = (0..50).filter(|slot| pace.allow(at(slot * 20))).count();
    assert!((13..=15).contains(&sent), "{sent} in a second");
}

#[test]
fn only_the_first_refusal_is_urgent() {
    let mut rhythm = ReportSchedule::default();
    rhythm.refused(at(1000));
    assert!(rhythm.is_urgent());
    rhythm.told(at(1000));
    rhythm.refused(at(2000));
    assert!(!rhythm.is_urgent() && rhythm.is_hot(at(11_500)));
}

#[test]
fn a_report_between_two_calm_rounds_does_not_move_the_next() {
    let mut round = SteadyStateSchedule::default();
    round.told(at(1000), CALM);
    round.told(at(1500), CALM);
    assert_eq!(round.due_at(), at(2000));
}

proptest! {
    #[test]
    fn a_report_is_due_when_the_interval_of_its_rate_has_passed(
        (sent, wait) in (0..300_u64, 1..300_u64),
        (hot_until, prompt_until) in (0..900_u64, 0..900_u64),
        (calm_us, hot_us) in (0..600_000_u64, 0..200_000_u64),
        calm in any::<bool>(),
    ) {
        let from = sent + wait; let sent = at(sent);
        let hot_until = at(hot_until);
        let prompt_until = at(prompt_until);
        let rhythm = ReportSchedule { urgent: false, hot_until, prompt_until, sent };
        let intervals = (Duration::from_micros(calm_us), Duration::from_micros(hot_us));
        let has_passed = |now: &Timestamp| {
            let interval = match (*now < prompt_until, calm && *now >= hot_until) {
                (true, _) => SLOT,
                (false, true) => intervals.0,
                (false, false) => intervals.1,
            };
            now.since(sent) >= interval
        };
        prop_assert_eq!(rhythm.is_due(at(from), calm, intervals), has_passed(&at(from)));
        let calm_at = calm.then(|| after(sent, intervals.0));
        let due = rhythm.due_at(at(from), calm_at, intervals.1);
        prop_assert_eq!(Some(due), (from..).map(at).find(has_passed));
    }
}
