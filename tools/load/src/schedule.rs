//! Schedules a simulated agent's reports. A real agent polls its [`ReportSchedule`]s (report timers) at
//! every tick. To save CPU, a simulated agent computes when the next report is due and sleeps until
//! the tick after that time.

use std::time::Duration;

use fleet_rules::{
    reporting::{CALM, HOT, ReportSchedule, SteadyStateSchedule},
    window::SLOT,
};

use crate::{
    chance::Chance,
    time::{MS, Micros, NEVER, moment, timestamp},
};

/// The interval at which an agent checks whether a report is due.
pub(crate) const TICK: Micros = SLOT.as_micros() as Micros;

/// The report intervals of one agent.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    calm: Duration,
    pub(crate) hot: Duration,
    calm_round: SteadyStateSchedule,
}

impl Schedule {
    /// Creates a schedule with the control plane's steady-state (`calm`) and incident (`hot`)
    /// report intervals, or with the defaults if it gave none.
    pub(crate) fn new(calm: Option<Duration>, hot: Option<Duration>) -> Self {
        Self {
            calm: calm.unwrap_or(CALM),
            hot: hot.unwrap_or(HOT),
            calm_round: SteadyStateSchedule::default(),
        }
    }

    /// Records that a report was sent.
    pub(crate) fn told(&mut self, now: Micros) {
        self.calm_round.told(timestamp(now), self.calm);
    }

    /// Returns when the next report is due, given that the oldest unreported event happened at
    /// `first`. `is_limited` says whether some requests are being rejected.
    pub(crate) fn due(
        &self,
        rhythm: &ReportSchedule,
        first: Micros,
        now: Micros,
        is_limited: bool,
    ) -> Micros {
        let empty = rhythm.empty_due_at(timestamp(now)).map_or(NEVER, moment);
        if first >= NEVER {
            return empty;
        }
        let calm_at = (!is_limited).then(|| self.calm_round.due_at());
        let due = rhythm.due_at(timestamp(first), calm_at, self.hot);
        moment(due).max(first).min(empty)
    }
}

/// The times at which one agent checks whether a report is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticks {
    offset: Micros,
}

impl Ticks {
    pub(crate) fn new(chance: &mut Chance) -> Self {
        let offset = chance.number() % (TICK / MS) * MS;
        Self { offset }
    }

    /// Returns the last tick at or before `at`.
    pub(crate) fn last(&self, at: Micros) -> Micros {
        at.saturating_sub(self.offset) / TICK * TICK + self.offset
    }

    /// Returns the first tick at or after `at`.
    pub(crate) fn next(&self, at: Micros) -> Micros {
        match at {
            NEVER.. => NEVER,
            at => at.saturating_sub(self.offset).div_ceil(TICK) * TICK + self.offset,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    /// Returns a schedule and a report timer whose last report was sent at `at`.
    fn told(mut rhythm: ReportSchedule, at: Micros) -> (Schedule, ReportSchedule) {
        let mut schedule = Schedule::new(None, None);
        schedule.told(at);
        rhythm.told(timestamp(at));
        (schedule, rhythm)
    }

    #[test]
    fn calm_reports_go_together() {
        let (schedule, rhythm) = told(ReportSchedule::default(), 5 * SECOND);
        let due = |first| schedule.due(&rhythm, first, 5 * SECOND, false);
        assert_eq!(due(5 * SECOND + 1), 6 * SECOND);
        assert_eq!(due(9 * SECOND), 9 * SECOND);
        assert_eq!(due(NEVER), NEVER);
    }

    #[test]
    fn reports_are_frequent_for_a_while_after_a_failure() {
        let mut rhythm = ReportSchedule::default();
        rhythm.failed(timestamp(SECOND));
        assert!(rhythm.is_urgent());
        let (schedule, rhythm) = told(rhythm, SECOND);
        assert!(!rhythm.is_urgent());
        assert_eq!(
            schedule.due(&rhythm, SECOND, SECOND, false),
            SECOND + 100 * MS
        );
        let late = 12 * SECOND;
        let (schedule, rhythm) = told(rhythm, late);
        assert_eq!(schedule.due(&rhythm, late, late, false), late + SECOND);
        assert_eq!(schedule.due(&rhythm, late, late, true), late + 100 * MS);
    }

    #[test]
    fn asked_for_they_come_each_tick_and_less_often_with_nothing_to_tell() {
        let mut rhythm = ReportSchedule::default();
        rhythm.asked(timestamp(SECOND));
        let (schedule, rhythm) = told(rhythm, SECOND);
        let due = |first, now| schedule.due(&rhythm, first, now, false);
        assert_eq!(due(SECOND, SECOND), SECOND + TICK);
        assert_eq!(due(NEVER, SECOND), SECOND + 100 * MS);
        assert_eq!(due(NEVER, 2 * SECOND), NEVER);
    }

    #[test]
    fn ticks_are_apart_by_a_tick() {
        let ticks = Ticks { offset: 7 * MS };
        assert_eq!(ticks.next(10 * MS), 27 * MS);
        assert_eq!(ticks.next(27 * MS), 27 * MS);
        assert_eq!(ticks.last(46 * MS), 27 * MS);
        assert_eq!(ticks.next(NEVER), NEVER);
    }
}
