//! Generates request arrivals from a sequence of phases, each with its own request rate and failure
//! ratio.
//!
//! Successful and failing requests arrive as two independent random processes. An agent therefore
//! knows the time of its next failure in advance, and can count all other requests later, when it
//! reports.

use crate::{
    chance::Chance,
    time::{Micros, NEVER},
};

/// The HTTP status that a failing backend responds with.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Answer {
    #[value(name = "500")]
    Error,
    #[value(name = "503")]
    Overload,
}

/// The traffic and faults that apply from the time `from` until the next phase begins.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Phase {
    pub(crate) from: Micros,
    /// The share of responses from all backends that are random 503s.
    pub(crate) noise: f64,
    /// Each agent's requests per second to the target service, whose first region fails. `None`
    /// means the same rate as for other services.
    pub(crate) target_rate: Option<f64>,
    /// The share of requests that fail in the target service's first region.
    pub(crate) failing: f64,
    pub(crate) answer: Answer,
}

impl Phase {
    /// The steady state, in which every request succeeds.
    pub(crate) const CALM: Self = Self {
        from: 0,
        noise: 0.0,
        target_rate: None,
        failing: 0.0,
        answer: Answer::Error,
    };

    /// Returns the rates of successful and of failing requests, per second.
    fn rates(&self, own: f64, is_target: bool) -> [f64; 2] {
        let (rate, failing) = if is_target {
            (self.target_rate.unwrap_or(own), self.failing)
        } else {
            (own, 0.0)
        };
        let failing = failing.max(self.noise);
        [rate * (1.0 - failing), rate * failing]
    }
}

/// A scenario's phases in chronological order. The first phase has already begun.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Phases(pub Vec<Phase>);

impl Phases {
    /// Returns the phase that is active at `now`.
    pub(crate) fn at(&self, now: Micros) -> &Phase {
        let begun = self.0.iter().rev().find(|phase| phase.from <= now);
        begun.unwrap_or(&Phase::CALM)
    }

    fn next_change(&self, now: Micros) -> Option<Micros> {
        let later = self.0.iter().find(|phase| phase.from > now);
        later.map(|phase| phase.from)
    }
}

/// The arrival times of the next requests for one service at one agent.
#[derive(Debug, Clone)]
pub(crate) struct Arrivals {
    /// The requests per second, unless a phase overrides the rate.
    rate: f64,
    is_target: bool,
    /// The arrival times of the next successful request and of the next failing request.
    next: [Micros; 2],
}

const SERVED: usize = 0;
const FAILING: usize = 1;

impl Arrivals {
    pub(crate) fn new(rate: f64, is_target: bool) -> Self {
        Self {
            rate,
            is_target,
            next: [NEVER; 2],
        }
    }

    /// Draws new arrival times after the phases have changed, discarding the old ones.
    pub(crate) fn expect(&mut self, phases: &Phases, now: Micros, chance: &mut Chance) {
        for kind in [SERVED, FAILING] {
            self.next[kind] = self.after(kind, phases, now, chance);
        }
    }

    /// Returns the arrival time of the next failing request.
    pub(crate) fn next_failing(&self) -> Micros {
        self.next[FAILING]
    }

    /// Returns the arrival time of the next request.
    pub(crate) fn next(&self) -> Micros {
        self.next[SERVED].min(self.next[FAILING])
    }

    /// Consumes the next request that arrived by `now`. Returns its arrival time and whether it
    /// fails.
    pub(crate) fn take(
        &mut self,
        phases: &Phases,
        now: Micros,
        chance: &mut Chance,
    ) -> Option<(Micros, bool)> {
        let kind = usize::from(self.next[FAILING] < self.next[SERVED]);
        let at = self.next[kind];
        if at > now {
            return None;
        }
        self.next[kind] = self.after(kind, phases, at, chance);
        Some((at, kind == FAILING))
    }

    /// Draws the next arrival time after `now`. Exponential gaps are memoryless, so the draw can
    /// restart wherever the rate changes.
    fn after(&self, kind: usize, phases: &Phases, now: Micros, chance: &mut Chance) -> Micros {
        let mut from = now;
        loop {
            let rate = phases.at(from).rates(self.rate, self.is_target)[kind];
            let next = from + chance.gap(rate);
            match phases.next_change(from) {
                Some(change) if next >= change => from = change,
                _ => return next.min(NEVER),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::time::SECOND;

    fn count(arrivals: &mut Arrivals, phases: &Phases, until: Micros) -> (usize, usize) {
        let mut chance = Chance::new(3, 3);
        arrivals.expect(phases, 0, &mut chance);
        let taken = std::iter::from_fn(|| arrivals.take(phases, until, &mut chance));
        let (failing, served): (Vec<_>, Vec<_>) = taken.partition(|(_, fails)| *fails);
        (served.len(), failing.len())
    }

    #[test]
    fn requests_fail_in_the_phase_in_which_the_backend_is_dead() {
        let dead = Phase {
            from: 100 * SECOND,
            failing: 1.0,
            ..Phase::CALM
        };
        let healed = Phase {
            from: 200 * SECOND,
            ..Phase::CALM
        };
        let phases = Phases(vec![Phase::CALM, dead, healed]);
        let mut target = Arrivals::new(10.0, true);
        let (served, failing) = count(&mut target, &phases, 300 * SECOND);
        assert!((1850..2150).contains(&served), "{served}");
        assert!((900..1100).contains(&failing), "{failing}");
        let mut other = Arrivals::new(10.0, false);
        assert_eq!(count(&mut other, &phases, 300 * SECOND).1, 0);
    }

    #[test]
    fn noise_is_a_share_of_all_requests() {
        let noise = Phase {
            noise: 0.01,
            ..Phase::CALM
        };
        let (served, failing) = count(
            &mut Arrivals::new(100.0, false),
            &Phases(vec![noise]),
            500 * SECOND,
        );
        let share = failing as f64 / (served + failing) as f64;
        assert!((0.008..0.012).contains(&share), "{share}");
    }

    #[test]
    fn the_target_has_a_rate_of_its_own() {
        let phase = Phase {
            target_rate: Some(50.0),
            ..Phase::CALM
        };
        let phases = Phases(vec![phase]);
        let (served, _) = count(&mut Arrivals::new(1.0, true), &phases, 100 * SECOND);
        assert!((4700..5300).contains(&served), "{served}");
    }
}
