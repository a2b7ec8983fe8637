//! A backend's queue as gateways see it: how long requests wait, how many are served, and how long
//! callers wait before they leave.
//!
//! A backend does not say that it has a queue. But then none of its answers is quick, or none comes
//! at all; a backend with idle workers gives some quick ones however slow others are. A new request
//! waits for those before it: requests in flight / answers a second (Little, 1961).
//!
//! [`QueueMonitor`] measures that, for the fleet and for one agent alike. [`Limiter`] turns it into a
//! share of the demand.

mod limiter;
mod patience;
mod released;

use std::time::Duration;

pub use self::limiter::{Limiter, Terms};
use self::patience::Patience;
pub use self::released::{Flow, Queue, SPAN, Slowness};
use crate::{
    time::Timestamp,
    waits::{Ages, BUCKETS, Waits, middle},
};

/// The share of the latest answers that count as its quick ones.
const QUICK: f32 = 0.2;

/// Seconds of delay that a busy host or a longer route explain.
const NOISE: f64 = 0.3;

/// A rate is measured over so many requests, a latency over half as many, and both over at least so
/// many seconds.
const SAMPLE: (f64, f64) = (16.0, 0.5);

/// Seconds over which a rate is measured at most.
const LONGEST_SAMPLE: f64 = 10.0;

/// Seconds after which a changed rate or latency is the usual one, by two thirds.
const USUAL_AFTER: f64 = 120.0;

/// How much a time with a queue counts for what is usual.
const WHILE_FULL: f64 = 0.05;

/// Requests in flight that chance explains.
const BY_CHANCE: f64 = 5.0;

/// A new request waits at most so many times as long as the latest quick answers did.
const OVERTAKES: f64 = 4.0;

/// The share of callers that leave when hardly anybody is served.
const NEARLY_ALL: f64 = 0.75;

/// A region loses callers if this share more of them leave than in another, of so many of the latest.
const LOSES: (f64, f64) = (0.03, 128.0);

/// Callers that wait for this many seconds without any answer may be long polls.
const LONG_POLL: f64 = 8.0;

/// A crowd's queue shows within this time.
const CROWDED_FOR: Duration = Duration::from_secs(2);

/// A region that had a queue takes no other region's place for this long.
pub(crate) const FULL_FOR: Duration = Duration::from_secs(30);

/// One backend's queue. Times are seconds, rates are requests a second.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct QueueState {
    /// Requests that are meant for it.
    pub wanted: f64,
    /// Requests that it serves.
    pub served: f64,
    /// Requests that wait for an answer, as a number.
    pub waiting: f64,
    /// Requests that its throttle has not admitted, and that wait at agents, as a number.
    pub held: f64,
    /// The share of the latest requests that ended without an answer.
    pub leaving: f64,
    /// Mean wait of the latest answers; since the last one, if that is longer and requests wait.
    pub latency: f64,
    /// Mean wait while there is no queue.
    pub usual: f64,
    /// How long even its quick answers take, or how long none has come.
    pub delay: f64,
    /// How much of that is unusual.
    pub excess: f64,
    /// When two of three callers have left; `None`: they were not seen to.
    pub patience: Option<f64>,
    /// It is asked for more than usual.
    pub is_in_demand: bool,
    /// It is asked for more than usual and has not slowed down, so load is the cause of a queue.
    pub is_crowded: bool,
    /// It was asked for more than usual at some time since it became slow.
    pub(crate) is_slow_by_demand: bool,
    /// It has a queue, or more requests in flight than it usually has at this rate.
    pub is_full: bool,
    /// It was full lately.
    pub was_full: bool,
    /// Requests in flight for each one a second while there is no queue: how long they stay,
    /// whether they are answered or not. 0: not known.
    pub stay: f64,
    /// The wait of the newest request that has waited much longer than failures take.
    pub(crate) outlasts_failures: Option<f64>,
    /// Requests that it serves while there is no queue.
    usual_rate: f64,
    /// The highest `latency` since its answers were last as quick as usual.
    worst: f64,
    /// As `leaving`, of more requests and however soon their callers left.
    lost: f64,
    /// Time since it was last asked for twice as much as usual.
    since_surge: Option<Duration>,
    /// Its `delay` is that of answers, not of silence.
    is_answering: bool,
}

impl QueueState {
    /// Whether requests wait much longer than usual.
    pub fn is_slow(&self) -> bool {
        self.excess > NOISE
    }

    /// Whether it is asked for twice as much as usual, which chance does not explain.
    pub(crate) fn is_surging(&self) -> bool {
        self.is_in_demand && self.wanted > 2.0 * self.usual_rate
    }

    /// Whether its latest answers are to requests that were sent during a surge, or before its end.
    pub fn answers_surge(&self) -> bool {
        self.since_surge
            .is_some_and(|since| since.as_secs_f64() < self.latency)
    }

    /// The share of its demand that is usual, if there was a surge `within` this time.
    pub(crate) fn usual_share(&self, within: Duration) -> Option<f64> {
        let has_surged = self.since_surge.is_some_and(|since| since < within);
        has_surged.then(|| (self.usual_rate / self.wanted).min(1.0))
    }

    /// Seconds that requests spend in its queue.
    pub fn queued(&self) -> f64 {
        match self.is_slow() {
            true => (self.latency - self.usual).max(0.0),
            false => 0.0,
        }
    }

    /// Whether it should get the callers of `other`, which fails or is slow: it has had room, and
    /// is not as slow as `other`.
    pub fn can_replace(&self, other: &Self, other_is_slow: bool) -> bool {
        let is_as_slow = other_is_slow && 1.5 * self.latency > other.worst;
        !self.was_full && !is_as_slow
    }

    /// Whether more callers leave without an answer than did at `other`, as when it is too far away
    /// for the impatient ones.
    pub fn loses_callers_of(&self, other: &Self) -> bool {
        self.lost > other.lost + LOSES.0
    }

    /// The same with the requests of other replicas, which make them `factor` times as many.
    #[must_use]
    pub fn times(self, factor: f64) -> Self {
        Self {
            wanted: self.wanted * factor,
            served: self.served * factor,
            waiting: self.waiting * factor,
            held: self.held * factor,
            usual_rate: self.usual_rate * factor,
            ..self
        }
    }

    /// Requests a second that leave its queue, answered or not. Callers that leave at the end of a
    /// long queue make it no quicker, so they count for half at most.
    fn outflow(&self) -> f64 {
        self.served / (1.0 - self.leaving.min(0.5))
    }

    /// Requests that a new one waits for. Not all that wait, if quick answers overtake them.
    fn ahead(&self) -> f64 {
        match self.is_answering {
            true => self.waiting.min(OVERTAKES * self.delay * self.served),
            false => self.waiting,
        }
    }

    /// The share of the demand that makes `part` of what it serves; 0 while it is silent.
    fn share_to_serve(&self, part: f64) -> f64 {
        match self.is_answering {
            true => part * self.served / self.wanted,
            false => 0.0,
        }
    }
}

/// Measures one backend's queue.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueMonitor {
    state: QueueState,
    at: Timestamp,
    wanted: Mean,
    served: Mean,
    leaving: Mean,
    lost: Mean,
    /// Waits of the latest answers.
    latest: [f32; BUCKETS],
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
            latest: [0.0; BUCKETS],
            patience: Patience::default(),
            fails_within: None,
            served_at: now,
            usual_quick: None,
            usual_latency: Mean::default(),
            usual_rate: Mean::default(),
            usual_stay: Mean::default(),
            expected_stay: 0.0,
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

    /// Adds what happened since the last call. Call it every 100 ms while the backend is slow.
    pub fn observe(&mut self, waits: &Waits, now: Timestamp) -> QueueState {
        let passed = now.since(self.at).as_secs_f64();
        self.at = now;
        // A caller that does not wait for the usual latency says nothing about the backend.
        let mut gave_up = waits.left.longer_than(self.usual_latency.get());
        let (answered, left) = (waits.answered.total() as f64, gave_up.total() as f64);
        self.wanted.add_rate(waits.wanted as f64, passed, SAMPLE.1);
        // A long queue changes slowly, and its length needs a precise rate.
        let span = SAMPLE.1.max(self.state.delay / 2.0);
        if answered > 0.0 && self.has_stalled(now) {
            self.served = Mean::of_rate(self.state.usual_rate);
        }
        self.served.add_rate(answered, passed, span);
        let latest = (SAMPLE.0 / 2.0).max(SAMPLE.1 * self.served.get());
        let ended = answered + left;
        self.leaving.add(left, ended, (-ended / latest).exp());
        let lost = waits.left.total() as f64;
        let all = answered + lost;
        self.lost.add(lost, all, (-all / LOSES.1).exp());
        let kept = (-answered / latest).exp() as f32;
        self.latest.iter_mut().for_each(|count| *count *= kept);
        add(&mut self.latest, &waits.answered);
        gave_up.merge(&waits.deadlines.longer_than(self.usual_latency.get()));
        self.patience.add(&waits.answered, &gave_up, passed);
        if waits.in_flight == 0 && left == 0.0 && self.state.leaving < 0.5 {
            self.served_at = now;
        } else if answered > 0.0 {
            self.served_at = self.served_at.max(waits.answered_at.unwrap_or(now));
        }
        if !waits.failed.is_empty() {
            let kept = (-(waits.failed.total() as f64) / SAMPLE.0).exp();
            let earlier = self.fails_within.unwrap_or_default() * kept;
            self.fails_within = Some(waits.failed.longest().as_secs_f64().max(earlier));
        }
        self.measure(waits, now);
        self.learn(&waits.answered, passed);
        self.state
    }

    /// Whether it has answered nobody for so long that its rate of answers says nothing about how
    /// quickly it goes on.
    fn has_stalled(&self, now: Timestamp) -> bool {
        let (queue, silent) = (&self.state, now.since(self.served_at).as_secs_f64());
        queue.is_slow() && silent > queue.short_wait() && silent * queue.usual_rate > SAMPLE.0 / 2.0
    }

    fn measure(&mut self, waits: &Waits, now: Timestamp) {
        let confirmed = waits.confirmed.as_secs_f64();
        let silent = now.since(self.served_at).as_secs_f64().min(confirmed);
        let quick = self.quick().map(|quick| quick.min(confirmed));
        let usual = self.usual_latency.get();
        let excess = match (quick, self.usual_quick) {
            (Some(quick), Some(usual_quick)) => {
                (quick - 2.0 * usual_quick).max(silent - 3.0 * usual)
            }
            // Only callers that leave show that a first answer is late.
            _ if self.leaving.get() > 0.5 => silent,
            _ => 0.0,
        };
        let patience = self.patience.seconds(&waits.waiting);
        // No wait is longer than callers' patience, which may be little more than the usual latency.
        let in_vain = patience.filter(|all| *all < LONG_POLL && self.leaving.get() > NEARLY_ALL);
        let excess = in_vain.map_or(excess, |wait| excess.max(wait.min(confirmed) - usual));
        let is_used = waits.in_flight > 0 || self.wanted.sum >= 1.0;
        let mut state = QueueState {
            wanted: self.wanted.get(),
            served: self.served.get(),
            waiting: waits.in_flight as f64,
            held: waits.held as f64,
            leaving: self.leaving.get(),
            // One or two that leave prove nothing.
            lost: (self.lost.sum - 2.0).max(0.0) / self.lost.weight.max(1.0),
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
        state.is_in_demand = state.wanted > (1.1 + chance) * state.usual_rate;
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
        state.is_full =
            state.is_slow() || (backed_up && state.stay > 0.0 && self.wanted.sum >= 1.0);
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
        let latency = match self.state.is_full && self.usual_latency.weight >= SAMPLE.0 {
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
        if let Some(quick) = self.quick() {
            let risen = |usual: f64| usual * kept + quick * (1.0 - kept);
            self.usual_quick = Some(self.usual_quick.map_or(quick, risen).min(quick));
        }
    }

    /// The wait of the quick ones among the latest answers.
    fn quick(&self) -> Option<f64> {
        let mut left = QUICK * self.latest.iter().sum::<f32>();
        let found = self.latest.iter().position(|count| {
            left -= count;
            left < 0.0
        });
        found.map(middle)
    }

    /// The queue has drained: forgets the answers that waited in it, and assumes this capacity until
    /// answers show it.
    fn restart(&mut self, capacity: f64) {
        self.served = Mean::of_rate(capacity);
        self.leaving = Mean::default();
        self.latest = [0.0; BUCKETS];
        self.latest[0] = 1.0;
        self.state.served = capacity;
        self.state.leaving = 0.0;
        self.state.delay = 0.0;
    }
}

/// A mean in which older values weigh less.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
struct Mean {
    sum: f64,
    weight: f64,
}

impl Mean {
    /// A rate that is assumed until requests show it.
    fn of_rate(rate: f64) -> Self {
        Self {
            sum: rate * SAMPLE.1,
            weight: SAMPLE.1,
        }
    }

    fn get(self) -> f64 {
        if self.weight > 0.0 {
            self.sum / self.weight
        } else {
            0.0
        }
    }

    /// Adds to the `kept` share of what was there.
    fn add(&mut self, sum: f64, weight: f64, kept: f64) {
        self.sum = self.sum * kept + sum;
        self.weight = self.weight * kept + weight;
    }

    /// Adds the requests of the last `passed` seconds to a rate over `least` seconds or more.
    fn add_rate(&mut self, requests: f64, passed: f64, least: f64) {
        let span = (SAMPLE.0 / self.get()).max(least).min(LONGEST_SAMPLE);
        // A burst is a sample by itself.
        let faded = (passed / span).max(requests / SAMPLE.0).min(passed / least);
        self.add(requests, passed, (-faded).exp());
    }
}

fn add(counts: &mut [f32; BUCKETS], ages: &Ages) {
    for (count, more) in counts.iter_mut().zip(ages.counts()) {
        *count += *more as f32;
    }
}

/// The mean wait of counts by bucket, in seconds.
fn mean(counts: impl Iterator<Item = f32>) -> f64 {
    let mut mean = Mean::default();
    for (at, count) in counts.enumerate().filter(|(_, count)| *count > 0.0) {
        mean.add(middle(at) * f64::from(count), count.into(), 1.0);
    }
    mean.get()
}

/// Where else the requests of a backend could go.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Elsewhere {
    /// Requests a second that other regions have room for; 0: there is none.
    pub room: f64,
    /// How much longer than usual requests wait in the best of them, in seconds.
    pub excess: f64,
    /// How long callers wait, in seconds, as other regions have learned it.
    pub patience: Option<f64>,
    /// How long requests [`stay`](QueueState::stay) in another region.
    pub stay: f64,
    /// One of them is limited, so this backend may be getting its callers.
    pub sends_callers: bool,
}
