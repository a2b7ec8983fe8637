//! Moves failing kinds of request to other regions, by this agent's own evidence and by the fleet's
//! decisions. Also reports the sample of outcomes on which the control plane decides.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{
    BackendName, Timestamp,
    kinds::{
        End, Evidence, MAX_MOVED, Outcome, Rule,
        fleet::{sample_size, turn},
    },
    shed::ShedKey,
};
use rampmeter_api::{
    convert::kinds::{MAX_TRACED, report},
    v1,
};

use crate::{
    admit::{
        outliers::{samples::Moved, served::Served},
        samples::Sample,
    },
    fleet::control::Control,
};

/// The minimum time between two evaluations, because every failure wakes the background task.
const JUDGED_EVERY: Duration = Duration::from_millis(20);

/// The longest time for which a message of the control plane applies.
const LONGEST: Duration = Duration::from_secs(600);

/// The number of test requests that still fit into a full sample.
const ROOM_FOR_TESTS: usize = 2;

/// What the agent knows about the kinds of request at one backend.
#[derive(Debug, Default)]
pub(super) struct Kinds {
    evidence: Evidence,
    /// Whether a request has failed since `judged`.
    has_news: bool,
    judged: Timestamp,
    fleet: Option<FleetMoves>,
    /// The outcomes that have been sampled since `reported`.
    traced: Vec<Outcome>,
    reported: Timestamp,
}

/// The control plane's latest message about a backend.
#[derive(Debug)]
struct FleetMoves {
    /// Each moved kind, with the number of its next test.
    tests: Vec<(u64, u64)>,
    sample_size: usize,
    until: Timestamp,
}

impl Kinds {
    /// Returns whether the background task has something to evaluate, to report or to expire.
    pub(super) fn is_busy(&self) -> bool {
        self.has_news || self.fleet.is_some() || !self.traced.is_empty()
    }

    /// Learns from the samples of all cores.
    pub(super) fn add(
        &mut self,
        samples: &[Sample],
        (moved, served): (&Moved, &Served),
        now: Timestamp,
    ) {
        for sample in samples {
            let is_needed =
                |end: &End| end.is_failure() || self.fleet.is_some() || !self.evidence.is_empty();
            let Some(end) = End::of(sample.seen).filter(is_needed) else {
                continue;
            };
            let outcome = Outcome {
                url: sample.class.url,
                // A scanner's errors must not take along the requests that are served.
                group: if end.is_failure() && served.is_odd_in_its_method(sample) {
                    0
                } else {
                    sample.class.group()
                },
                endpoint: sample.attempt.map_or(0, |attempt| attempt.endpoint),
                agent: 0,
                client: sample.client,
                end,
            };
            if self
                .fleet
                .as_ref()
                .is_some_and(|fleet| self.traced.len() < fleet.room_for(&outcome))
            {
                self.traced.push(outcome);
            }
            if !outcome.kinds().iter().any(|kind| moved.contains(*kind)) {
                self.evidence.add(&outcome, now);
                self.has_news |= end.is_failure();
            }
        }
    }

    /// Moves the kinds that fail by this agent's own evidence, and tells the control plane why.
    fn judge(&mut self, name: &BackendName, rule: &Rule<'_>, moved: &Moved, now: Timestamp) {
        (self.has_news, self.judged) = (false, now);
        for failing in self.evidence.take_failing(rule) {
            if moved.add(failing.kind, now, rule.policy.open_duration) {
                let url = format_args!("{:04x}", failing.kind >> 48);
                let what = if failing.is_group() {
                    "one method on one route"
                } else {
                    "one URL"
                };
                tracing::info!(backend = %name, %url, "{what} keeps failing; those requests try other regions first, if they may leave this one");
                self.traced.extend(failing.latest);
                self.traced.truncate(MAX_TRACED);
            }
        }
    }

    /// Replaces the fleet's moves, and ends those that `next` does not have.
    fn replace(&mut self, next: Option<FleetMoves>, moved: &Moved) -> Vec<(u64, u64)> {
        let before = std::mem::replace(&mut self.fleet, next);
        let before = before.map(|before| before.tests).unwrap_or_default();
        for (kind, _) in &before {
            if !self.fleet.as_ref().is_some_and(|fleet| fleet.has(*kind)) {
                moved.remove(*kind);
            }
        }
        before
    }
}

impl FleetMoves {
    fn has(&self, kind: u64) -> bool {
        self.tests.iter().any(|(moved, _)| *moved == kind)
    }

    /// Returns the size up to which the sample accepts `outcome`, whether it is good or bad.
    fn room_for(&self, outcome: &Outcome) -> usize {
        let is_test = outcome.kinds().iter().any(|kind| self.has(*kind));
        self.sample_size + if is_test { ROOM_FOR_TESTS } else { 0 }
    }
}

impl Control {
    /// Evaluates new failures, expires the fleet's moves and reports the samples that are due.
    pub(super) fn move_kinds(&mut self, now: Timestamp) {
        for name in &self.agenda.backends.awake {
            let Some(state) = self
                .backends
                .get_mut(name)
                .filter(|state| state.kinds.is_busy())
            else {
                continue;
            };
            let (kinds, shared) = (&mut state.kinds, &state.backend.shared);
            if kinds.fleet.as_ref().is_some_and(|fleet| now >= fleet.until) {
                kinds.replace(None, &shared.moved);
            }
            if kinds.has_news && now.since(kinds.judged) >= JUDGED_EVERY {
                let service = self.services.get(name.service());
                let regions = service.iter().flat_map(|service| &service.service.regions);
                let others = regions.filter(|other| other.name != *name);
                let rule = Rule {
                    policy: &state.local.configured,
                    elsewhere: &Vec::from_iter(others.flat_map(|other| other.shared.moved.kinds())),
                    fleet: None,
                };
                kinds.judge(name, &rule, &shared.moved, now);
            }
            if shared.moved.count() > 0 {
                shared.failing.store(true, Relaxed);
            }
            let link = self
                .link
                .as_ref()
                .filter(|_| !self.stage.isolates(name.service()));
            if !kinds.traced.is_empty()
                && link.is_none_or(|link| now.since(kinds.reported) >= link.hot)
            {
                let traced = std::mem::take(&mut kinds.traced);
                kinds.reported = now;
                if let Some(link) = link {
                    link.traced(report(name.as_str(), &traced));
                }
            }
        }
    }

    /// Applies the fleet's moves. The fleet's schedule of test requests replaces this agent's own.
    pub(crate) fn take_moved_kinds(&mut self, messages: &[v1::MovedKinds], now: Timestamp) {
        let later = |by: Duration| now + by.min(LONGEST);
        for message in messages {
            let Some(state) = self.backends.get_mut(message.backend.as_str()) else {
                continue;
            };
            let moved = &state.backend.shared.moved;
            let kinds = &message.kinds[..message.kinds.len().min(MAX_MOVED)];
            let valid_for = message.valid_for.and_then(|time| time.try_into().ok());
            let next = valid_for.map(|valid_for| FleetMoves {
                tests: Vec::from_iter(kinds.iter().map(|one| (one.kind, one.test))),
                sample_size: sample_size(message.agents),
                until: later(valid_for),
            });
            let before = state.kinds.replace(next, moved);
            let agent = ShedKey::of(self.identity.agent.as_str().as_bytes());
            for one in kinds.iter().filter(|_| valid_for.is_some()) {
                if !before.contains(&(one.kind, one.test)) {
                    let test_in = one.test_in.and_then(|time| time.try_into().ok());
                    let position = agent.position(ShedKey::of(&one.kind.to_le_bytes()), one.test);
                    moved.add(one.kind, now, state.local.configured.open_duration);
                    let due = later(test_in.unwrap_or_default());
                    moved.test_at(one.kind, due + turn(position, message.agents));
                }
            }
            self.agenda
                .backends
                .awake
                .insert(state.backend.name.clone());
        }
    }
}
