//! Measures a backend's queue from the waits of its requests, and learns what is usual.

use std::time::Duration;

use super::{
    FULL_FOR, LONG_POLL, LOSES_SAMPLE, NEARLY_ALL, NOISE, QueueState,
    mean::{LONGEST_SAMPLE, Mean, SAMPLE_REQUESTS, SAMPLE_SECONDS, add, mean},
    patience::Patience,
};
use crate::{
    time::Timestamp,
    waits::{Ages, BUCKETS, Waits, middle},
};

/// The share of the latest answers that count as its quick ones.
const QUICK: f32 = 0.2;

/// A delay is unusual at the latest when it takes this share of the time that callers have to spare.
const SPARE: f64 = 0.3;

/// Seconds after which a changed rate or latency is the usual one, by two thirds.
const USUAL_AFTER: f64 = 120.0;

/// How much a time with a queue counts for what is usual.
const WHILE_FULL: f64 = 0.05;

/// Requests in flight that chance explains.
const BY_CHANCE: f64 = 5.0;

/// A standby is loaded at this multiple of the latency in other regions, or if this share of its callers leaves.
const LOADED_LATENCY_FACTOR: f64 = 1.3;
const LOADED_LEAVING_SHARE: f64 = 0.1;

/// A crowd's queue shows within this time.
const CROWDED_FOR: Duration = Duration::from_secs(2);

/// A request is overtaken if an answered one is younger than this share of its age. Ages are not exact.
const YOUNGER: f64 = 0.9;

/// While a smaller share of callers leaves, their retries make no crowd.
const FEW_LEAVE: f64 = 0.2;

/// Measures one backend's queue.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueMonitor {
    state: QueueState,
    at: Timestamp,
    wanted: Mean,
    served: Mean,
    leaving: Mean,
    lost: Mean,
    overtaken: Mean,
    /// When the newest answered request was sent.
    newest_answered: Timestamp,
    /// Waits of the latest answers.
    latest: [f32; BUCKETS],
    /// The weight in `latest` of the instant answer that [`restart`](Self::restart) assumes.
    assumed_answer: f32,
    patience: Patience,
    /// The longest wait of the latest failures.
    fails_within: Option<f64>,
    /// When a request was last served, or none waited.
    served_at: Timestamp,
    /// The wait of its quick answers while there is no queue.
    usual_quick: Option<f64>,
    usual_latency: Mean,
    usual_rate: Mean,
    usual_stay: Mean,
    /// The stay in another region.
    expected_stay: f64,
    /// Requests a second that it counts as serving at least, until `recovered_at`.
    assumed_capacity: f64,
    recovered_at: Timestamp,
    used_at: Timestamp,
    full_at: Option<Timestamp>,
    crowded_at: Option<Timestamp>,
    surged_at: Option<Timestamp>,
}

impl QueueMonitor {
    /// Nothing is known.
    pub fn new(now: Timestamp) -> Self {
        Self {
            state: QueueState::default(),
            at: now,
            wanted: Mean::default(),
            served: Mean::default(),
            leaving: Mean::default(),
            lost: Mean::default(),
            overtaken: Mean::default(),
            newest_answered: Timestamp::default(),
            latest: [0.0; BUCKETS],
            assumed_answer: 0.0,
            patience: Patience::default(),
            fails_within: None,
            served_at: now,
            usual_quick: None,
            usual_latency: Mean::default(),
            usual_rate: Mean::default(),
            usual_stay: Mean::default(),
            expected_stay: 0.0,
            assumed_capacity: 0.0,
            recovered_at: now,
            used_at: now,
            full_at: None,
            crowded_at: None,
            surged_at: None,
        }
    }

    /// The queue as of the last sample.
    pub const fn state(&self) -> QueueState {
        self.state
    }

    /// Sets how long requests [`stay`](QueueState::stay) in another region: a standby gets many at
    /// once, before anything is known of it.
    pub const fn expect(&mut self, stay: f64) {
        self.expected_stay = stay;
    }

    /// What [`expect`](Self::expect) has set, or else its own stay; 0: not known.
    pub(super) fn expected(&self) -> f64 {
        match self.expected_stay > 0.0 {
            true => self.expected_stay,
            false => self.state.stay,
        }
    }

    /// Whether a standby should share its requests with other standbys. That refuses nobody, so it takes
    /// less evidence than a queue does. Other regions are the measure: a standby that is overrun from its
    /// first request on learns its queue as usual.
    pub fn is_loaded(&self) -> bool {
        let is_slower = self.state.latency > (LOADED_LATENCY_FACTOR * self.expected()).max(NOISE);
        self.state.was_full || is_slower || self.state.leaving > LOADED_LEAVING_SHARE
    }

    /// Seconds without an answer while requests waited, as of the last sample.
    pub(super) fn silent_for(&self) -> f64 {
        self.at.since(self.served_at).as_secs_f64()
    }

    /// Adds what happened since the last call. Call it every 100 ms while the backend is slow.
    pub fn observe(&mut self, waits: &Waits, now: Timestamp) -> QueueState {
        let passed = now.since(self.at).as_secs_f64();
        self.at = now;
        // A caller that does not wait for the usual latency says nothing about the backend.
        let mut gave_up = waits.left.longer_than(self.usual_latency.get());
        let (answered, left) = (waits.answered.total() as f64, gave_up.total() as f64);
        self.wanted
            .add_rate(waits.wanted as f64, passed, SAMPLE_SECONDS);
        // A long queue changes slowly, and its length needs a precise rate.
        let span = SAMPLE_SECONDS.max(self.state.delay / 2.0);
        if answered > 0.0 && self.has_stalled() {
            self.served = Mean::of_rate(self.state.usual_rate);
        }
        self.served.add_rate(answered, passed, span);
        let latest = (SAMPLE_REQUESTS / 2.0).max(SAMPLE_SECONDS * self.served.get());
        let failed = waits.failed.total() as f64;
        // Errors say nothing about a queue, unless no other request waits: then it has gone.
        let errors = match waits.waiting.longer_than(NOISE).is_empty() {
            true => failed,
            false => 0.0,
        };
        let ended = answered + left + errors;
        self.leaving.add(left, ended, (-ended / latest).exp());
        let overtaken = self.count_overtaken(&gave_up, waits);
        self.overtaken.add(overtaken, left, (-ended / latest).exp());
        let lost = waits.left.total() as f64;
        let all = answered + lost;
        self.lost.add(lost, all, (-all / LOSES_SAMPLE).exp());
        let kept = (-answered / latest).exp() as f32;
        self.latest.iter_mut().for_each(|count| *count *= kept);
        self.assumed_answer *= kept;
        add(&mut self.latest, &waits.answered);
        gave_up.merge(&waits.deadlines.longer_than(self.usual_latency.get()));
        self.patience.add(&waits.answered, &gave_up, passed);
        if waits.in_flight == 0 && left == 0.0 && self.state.leaving < 0.5 {
            self.served_at = now;
        } else if answered > 0.0 {
            self.served_at = self.served_at.max(waits.answered_at.unwrap_or(now));
        }
        if !waits.failed.is_empty() {
            let kept = (-failed / SAMPLE_REQUESTS).exp();
            let earlier = self.fails_within.unwrap_or_default() * kept;
            self.fails_within = Some(waits.failed.longest().as_secs_f64().max(earlier));
        }
        self.measure(waits, now);
        self.learn(&waits.answered, passed);
        self.state
    }

    /// Counts the requests that were given up although a later one was answered.
    fn count_overtaken(&mut self, gave_up: &Ages, waits: &Waits) -> f64 {
        if let Some(wait) = waits.answered.shortest() {
            let sent = waits.answered_at.unwrap_or(self.at) - Duration::from_secs_f64(wait);
            self.newest_answered = self.newest_answered.max(sent);
        }
        let age = self.at.since(self.newest_answered).as_secs_f64();
        gave_up.longer_than(age / YOUNGER).total() as f64
    }

    /// Whether it has answered nobody for so long that its rate of answers says nothing about how
    /// quickly it goes on.
    fn has_stalled(&self) -> bool {
        let (queue, silent) = (&self.state, self.silent_for());
        queue.is_slow()
            && silent > queue.short_wait()
            && silent * queue.usual_rate > SAMPLE_REQUESTS / 2.0
    }

    fn measure(&mut self, waits: &Waits, now: Timestamp) {
        let confirmed = waits.confirmed.as_secs_f64();
        let silent = self.silent_for().min(confirmed);
        let quick = self.quick().map(|quick| quick.min(confirmed));
        let usual = self.usual_latency.get();
        let patience = self.patience.seconds(&waits.waiting);
        let excess = match (quick, self.usual_quick) {
            (Some(quick), Some(usual_quick)) => {
                // Callers may leave before answers take twice as long.
                let spare =
                    patience.map_or(f64::INFINITY, |all| SPARE * (all - usual_quick) - NOISE);
                (quick - usual_quick - spare.min(usual_quick).max(0.0)).max(silent - 3.0 * usual)
            }
            _ => 0.0,
        };
        // No wait is longer than callers' patience, which may be little more than the usual latency.
        let in_vain = patience.filter(|all| *all < LONG_POLL && self.leaving.get() > NEARLY_ALL);
        let excess = in_vain.map_or(excess, |wait| excess.max(wait.min(confirmed) - usual));
        let is_used = waits.in_flight > 0 || self.wanted.sum >= 1.0;
        let mut state = QueueState {
            wanted: self.wanted.get(),
            served: match self.is_recovering() && !self.state.is_slow() {
                true => self.served.get().max(self.assumed_capacity),
                false => self.served.get(),
            },
            waiting: waits.in_flight as f64,
            held: waits.held as f64,
            leaving: self.leaving.get(),
            // One or two that leave prove nothing.
            lost: (self.lost.sum - 2.0).max(0.0) / self.lost.weight.max(1.0),
            overtaken: self.overtaken.sum / (self.overtaken.weight + 1.0),
            latency: mean(self.latest.iter().copied()).max(silent),
            usual,
            delay: quick.unwrap_or_default().max(silent),
            excess: if is_used { excess.max(0.0) } else { 0.0 },
            patience,
            usual_rate: self.usual_rate.get(),
            stay: match self.usual_rate.weight >= LONGEST_SAMPLE {
                true => self.usual_stay.get().max(usual),
                false => self.expected_stay,
            },
            is_answering: quick.is_some_and(|quick| quick > silent),
            outlasts_failures: self
                .fails_within
                .and_then(|within| waits.waiting.longer_than(2.0 * within + NOISE).shortest()),
            ..QueueState::default()
        };
        let within = |at: Option<Timestamp>, span| at.is_some_and(|at| now.since(at) < span);
        let chance = 1.5 / self.wanted.sum.max(1.0).sqrt();
        state.is_in_demand = state.wanted > (1.1 + chance) * self.usual_demand();
        state.is_slow_by_demand =
            state.is_slow() && (state.is_in_demand || self.state.is_slow_by_demand);
        if state.is_surging() {
            self.surged_at = Some(now);
        }
        state.since_surge = self.surged_at.map(|at| now.since(at));
        if state.is_in_demand && state.served >= 0.8 * state.usual_rate {
            self.crowded_at = Some(now);
        }
        let backed_up = state.waiting - BY_CHANCE > state.wanted * (2.0 * state.stay + NOISE);
        state.is_full = state.is_slow()
            || waits.held > 0
            || (backed_up && state.stay > 0.0 && self.wanted.sum >= 1.0);
        if state.is_full {
            self.full_at = Some(now);
        }
        state.worst = match state.is_slow() || waits.answered.is_empty() {
            true => state.latency.max(self.state.worst),
            false => state.latency,
        };
        if is_used {
            self.used_at = now;
        } else if !within(Some(self.used_at), FULL_FOR) {
            state.latency = 0.0;
        }
        state.is_crowded = within(self.crowded_at, CROWDED_FOR);
        let is_first =
            state.is_crowded && state.is_slow() && state.leaving < FEW_LEAVE && waits.held == 0;
        state.began_with_crowd = state.is_in_demand && (is_first || self.state.began_with_crowd);
        state.was_full = within(self.full_at, FULL_FOR);
        self.state = state;
    }

    /// Learns what is usual. A time with a queue counts little, but a backend that is slower for
    /// good is not full for ever.
    fn learn(&mut self, answered: &Ages, passed: f64) {
        if self.state.wanted <= 0.0 {
            return;
        }
        let weight = if self.state.is_full { WHILE_FULL } else { 1.0 };
        let (count, passed) = (weight * answered.total() as f64, weight * passed);
        let kept = (-passed / USUAL_AFTER).exp();
        let counts = answered.counts().iter().map(|count| *count as f32);
        // Waits of many seconds would outweigh all others.
        let latency = match self.state.is_full && self.usual_latency.weight >= SAMPLE_REQUESTS {
            true => mean(counts).min(self.state.short_wait()),
            false => mean(counts),
        };
        self.usual_latency.add(latency * count, count, kept);
        // Neither does the time before its first answer count, nor a time without demand.
        if self.usual_quick.is_some() && self.wanted.sum >= 1.0 {
            self.usual_rate.add(count, passed, kept);
            let (waiting, wanted) = (self.state.waiting, self.state.wanted);
            self.usual_stay.add(waiting * passed, wanted * passed, kept);
        }
        let is_measured = self.assumed_answer <= QUICK * self.latest.iter().sum::<f32>();
        if let Some(quick) = self.quick().filter(|_| is_measured) {
            let risen = |usual: f64| usual * kept + quick * (1.0 - kept);
            self.usual_quick = Some(self.usual_quick.map_or(quick, risen).min(quick));
        }
    }

    /// Requests a second that are usually meant for it: more than it serves, as some fail or are given up.
    fn usual_demand(&self) -> f64 {
        let (wanted, seconds) = (self.usual_stay.weight, self.usual_rate.weight);
        // Before its first answer that is 0 / 0, which `max` ignores.
        (wanted / seconds).max(self.usual_rate.get())
    }

    /// The wait of the quick ones among the latest answers.
    pub(super) fn quick(&self) -> Option<f64> {
        let mut left = QUICK * self.latest.iter().sum::<f32>();
        let found = self.latest.iter().position(|count| {
            left -= count;
            left < 0.0
        });
        found.map(middle)
    }

    /// Whether its queue has drained so lately that most answers are still to come.
    pub(super) fn is_recovering(&self) -> bool {
        self.at < self.recovered_at
    }

    /// The queue has drained: forgets the answers that waited in it, and assumes this capacity until
    /// answers show it. For `recovery` seconds, missing answers do not lower it.
    pub(super) fn restart(&mut self, capacity: f64, recovery: f64) {
        self.assumed_capacity = capacity;
        self.recovered_at = self.at + Duration::from_secs_f64(recovery);
        self.served = Mean::of_rate(capacity);
        self.leaving = Mean::default();
        self.latest = [0.0; BUCKETS];
        (self.latest[0], self.assumed_answer) = (1.0, 1.0);
        self.state.served = capacity;
        self.state.leaving = 0.0;
        self.state.delay = 0.0;
    }
}
