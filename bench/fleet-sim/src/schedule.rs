//! When an agent reports on a backend or a service: once a second when calm, all together, more
//! often after a failure, and promptly after the control plane asked. As
//! `gateway-agent/src/fleet/report.rs`.

use crate::{
    chance::Chance,
    time::{MS, Micros, NEVER, SECOND},
};

/// Agents look at their counts this often.
pub(crate) const TICK: Micros = 20 * MS;

/// Reports stay frequent this long after a failure.
const HOT_FOR: Micros = 10 * SECOND;

/// And are sent each tick this long after they were asked for; empty ones less often.
const PROMPT_FOR: Micros = SECOND;
const EMPTY_EVERY: Micros = 100 * MS;

/// Reports at once after failures: so many at most, and so many a second in the long run.
const URGENT_BURST: f64 = 5.0;
const URGENT_PER_SECOND: f64 = 10.0;

/// How often reports are due, as the control plane says.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Intervals {
    pub(crate) calm: Micros,
    pub(crate) hot: Micros,
    /// When the agent reports next on all that is calm.
    pub(crate) next_calm: Micros,
}

/// The reports on one backend or service.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Rhythm {
    is_urgent: bool,
    hot_until: Micros,
    prompt_until: Micros,
    told: Micros,
}

impl Rhythm {
    /// A request failed.
    pub(crate) fn failed(&mut self, now: Micros) {
        self.is_urgent = true;
        self.hot_until = now + HOT_FOR;
    }

    /// The control plane asked.
    pub(crate) fn asked(&mut self, now: Micros) {
        self.told = 0;
        self.prompt_until = now + PROMPT_FOR;
        self.hot_until = now + HOT_FOR;
    }

    /// A failure waits to be told.
    pub(crate) fn is_urgent(&self) -> bool {
        self.is_urgent
    }

    /// It obeys a decision: the next regular report is a whole interval away.
    pub(crate) fn put_off(&mut self, now: Micros) {
        self.told = now;
    }

    /// A report was sent.
    pub(crate) fn told(&mut self, now: Micros) {
        self.is_urgent = false;
        self.told = now;
    }

    /// When a report is due that has something to tell from `first` on. `is_open`: some requests
    /// are refused.
    pub(crate) fn due(
        &self,
        first: Micros,
        now: Micros,
        is_open: bool,
        every: Intervals,
    ) -> Micros {
        if now < self.prompt_until {
            let empty = self.told + EMPTY_EVERY;
            return first.max(self.told + TICK).min(empty);
        }
        if first >= NEVER {
            return NEVER;
        }
        let hot = first.max(self.told + every.hot);
        match is_open || hot < self.hot_until {
            true => hot,
            false => first.max(every.next_calm),
        }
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

/// Limits urgent reports.
#[derive(Debug)]
pub(crate) struct Pace {
    left: f64,
    at: Micros,
    last: Option<Micros>,
}

impl Default for Pace {
    fn default() -> Self {
        Self {
            left: URGENT_BURST,
            at: 0,
            last: None,
        }
    }
}

impl Pace {
    /// Whether an urgent report may go now. If so, it counts.
    pub(crate) fn allows(&mut self, now: Micros) -> bool {
        let gained = now.saturating_sub(self.at) as f64 / SECOND as f64 * URGENT_PER_SECOND;
        self.left = (self.left + gained).min(URGENT_BURST);
        self.at = now;
        let apart = self.last.is_none_or(|last| now >= last + TICK);
        if !apart || self.left < 1.0 {
            return false;
        }
        self.left -= 1.0;
        self.last = Some(now);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EVERY: Intervals = Intervals {
        calm: SECOND,
        hot: 100 * MS,
        next_calm: 6 * SECOND,
    };

    #[test]
    fn calm_reports_go_together() {
        let mut rhythm = Rhythm::default();
        rhythm.told(5 * SECOND);
        let due = |first| rhythm.due(first, 5 * SECOND, false, EVERY);
        assert_eq!(due(5 * SECOND + 1), 6 * SECOND);
        assert_eq!(due(9 * SECOND), 9 * SECOND);
        assert_eq!(due(NEVER), NEVER);
    }

    #[test]
    fn reports_are_frequent_for_a_while_after_a_failure() {
        let mut rhythm = Rhythm::default();
        rhythm.failed(SECOND);
        assert!(rhythm.is_urgent());
        rhythm.told(SECOND);
        assert!(!rhythm.is_urgent());
        assert_eq!(rhythm.due(SECOND, SECOND, false, EVERY), SECOND + 100 * MS);
        let late = 12 * SECOND;
        rhythm.told(late);
        let every = Intervals {
            next_calm: late + SECOND,
            ..EVERY
        };
        assert_eq!(rhythm.due(late, late, false, every), late + SECOND);
        assert_eq!(rhythm.due(late, late, true, EVERY), late + 100 * MS);
    }

    #[test]
    fn asked_for_they_come_each_tick_and_less_often_with_nothing_to_tell() {
        let mut rhythm = Rhythm::default();
        rhythm.asked(SECOND);
        rhythm.told(SECOND);
        assert_eq!(rhythm.due(SECOND, SECOND, false, EVERY), SECOND + TICK);
        assert_eq!(rhythm.due(NEVER, SECOND, false, EVERY), SECOND + 100 * MS);
        assert_eq!(rhythm.due(NEVER, 2 * SECOND, false, EVERY), NEVER);
    }

    #[test]
    fn ticks_are_apart_by_a_tick() {
        let ticks = Ticks { offset: 7 * MS };
        assert_eq!(ticks.next(10 * MS), 27 * MS);
        assert_eq!(ticks.next(27 * MS), 27 * MS);
        assert_eq!(ticks.last(46 * MS), 27 * MS);
        assert_eq!(ticks.next(NEVER), NEVER);
    }

    #[test]
    fn urgent_reports_are_bounded() {
        let mut pace = Pace::default();
        let sent = (0..50).filter(|tick| pace.allows(tick * TICK)).count();
        assert!((13..=15).contains(&sent), "{sent} in a second");
    }
}
