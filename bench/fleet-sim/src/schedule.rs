//! When a simulated agent wakes up to report. A real one asks its [`Rhythm`]s at every tick; this
//! one asks them for the next time and sleeps until the tick that follows.

use std::time::Duration;

use breaker_core::{
    reporting::{CALM, CalmRound, HOT, Rhythm},
    window::SLOT,
};

use crate::{
    chance::Chance,
    time::{MS, Micros, NEVER, moment, timestamp},
};

/// Agents look at their counts this often.
pub(crate) const TICK: Micros = SLOT.as_micros() as Micros;

/// How often one agent's reports are due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    calm: Duration,
    hot: Duration,
    calm_round: CalmRound,
}

impl Schedule {
    /// With the intervals that the control plane names, if it does.
    pub(crate) fn new(calm: Option<Duration>, hot: Option<Duration>) -> Self {
        Self {
            calm: calm.unwrap_or(CALM),
            hot: hot.unwrap_or(HOT),
            calm_round: CalmRound::default(),
        }
    }

    /// Records that a report was sent.
    pub(crate) fn told(&mut self, now: Micros) {
        self.calm_round.told(timestamp(now), self.calm);
    }

    /// When a report is due that has something to tell from `first` on. `is_limited`: some
    /// requests are refused.
    pub(crate) fn due(
        &self,
        rhythm: &Rhythm,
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

/// The moments at which one agent looks at its counts.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Ticks {
    offset: Micros,
}

impl Ticks {
    pub(crate) fn new(chance: &mut Chance) -> Self {
        let offset = chance.number() % (TICK / MS) * MS;
        Self { offset }
    }

    /// The last tick until `at`.
    pub(crate) fn last(&self, at: Micros) -> Micros {
        at.saturating_sub(self.offset) / TICK * TICK + self.offset
    }

    /// The first tick from `at` on.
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

    /// A schedule and a rhythm whose last report was `at`.
    fn told(mut rhythm: Rhythm, at: Micros) -> (Schedule, Rhythm) {
        let mut schedule = Schedule::new(None, None);
        schedule.told(at);
        rhythm.told(timestamp(at));
        (schedule, rhythm)
    }

    #[test]
    fn calm_reports_go_together() {
        let (schedule, rhythm) = told(Rhythm::default(), 5 * SECOND);
        let due = |first| schedule.due(&rhythm, first, 5 * SECOND, false);
        assert_eq!(due(5 * SECOND + 1), 6 * SECOND);
        assert_eq!(due(9 * SECOND), 9 * SECOND);
        assert_eq!(due(NEVER), NEVER);
    }

    #[test]
    fn reports_are_frequent_for_a_while_after_a_failure() {
        let mut rhythm = Rhythm::default();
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
        let mut rhythm = Rhythm::default();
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
