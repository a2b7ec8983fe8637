//! Measures a backend's queue from the latencies of its requests, and learns the baseline to
//! compare them with.

use std::time::Duration;

use super::{
    FULL_FOR, LONG_POLL, LOSES_SAMPLE, NEARLY_ALL, NOISE, QueueState, SILENT_LEAVING_SHARE,
    client_timeout::ClientTimeout,
};
use crate::{
    evidence::mean::{LONGEST_SAMPLE, Mean, SAMPLE_REQUESTS, SAMPLE_SECONDS, add, mean},
    evidence::normal_load::{NormalLoad, kept_after},
    time::Timestamp,
    waits::{Ages, BUCKETS, Waits, middle},
};

/// The quantile of recent latencies that is taken as the latency of a backend's fast responses. A
/// queue delays even the fast responses.
const QUICK: f32 = 0.2;

/// The share of a backend's latency margin that may be used before its latency always counts as
/// abnormal. The margin is the client timeout minus the baseline latency. For example, a baseline
/// of 2 s and a timeout of 4 s give a margin of 2 s, so 0.6 s of extra latency is abnormal.
const SPARE: f64 = 0.3;

/// The weight of a measurement in a backend's baseline while the backend has a queue. The weight is
/// far below the normal 1, so that an overload is not quickly learned as normal.
const WHILE_FULL: f64 = 0.05;

/// The number of extra requests in flight that random variation can explain. Only a larger excess
/// over the backend's normal number suggests a queue.
pub(crate) const BY_CHANCE: f64 = 5.0;

/// A failover region counts as busy, so that other failover regions should take some of its
/// traffic, if at least one of these holds:
///
/// - Its latency exceeds `LOADED_LATENCY_FACTOR` times that of other regions.
/// - More than `LOADED_LEAVING_SHARE` of its clients give up.
const LOADED_LATENCY_FACTOR: f64 = 1.3;
const LOADED_LEAVING_SHARE: f64 = 0.1;

/// A queue is attributed to a traffic spike if it appears within this time after the spike.
const CROWDED_FOR: Duration = Duration::from_secs(2);

/// A rise in demand counts as a real traffic spike only while less than this share of clients gives
/// up. Above that share, the rise could be those clients' retries.
const FEW_LEAVE: f64 = 0.2;

/// A backend is hung once it has responded to nobody for `HUNG_AFTER` seconds plus three times its
/// baseline latency, and more than [`SILENT_LEAVING_SHARE`] of its recent clients have given up.
/// Shorter stalls are left to the agents' queues.
const HUNG_AFTER: f64 = 5.0;

/// The seconds with traffic after which a backend's normal request rate is trusted.
const REGULAR_AFTER: f64 = 10.0;

/// Measures one backend's queue.
#[derive(Debug, Clone, PartialEq)]
pub struct QueueMonitor {
    state: QueueState,
    at: Timestamp,
    wanted: Mean,
    served: Mean,
    leaving: Mean,
    lost: Mean,
    /// A decaying histogram of the latencies of recent responses.
    latest: [f32; BUCKETS],
    /// The weight that one artificial response still has in the `latest` latency histogram.
    /// [`restart`](Self::restart) adds that response with zero latency. The weight is tracked so
    /// that the artificial latency is not learned as the baseline.
    assumed_response: f32,
    patience: ClientTimeout,
    /// The longest time that a recent request took to fail, in seconds. A request that is pending
    /// for much longer shows that the backend is accepting work.
    fails_within: Option<f64>,
    /// The last time that the backend served a request or had none pending. The backend's silence
    /// is measured from this time.
    served_at: Timestamp,
    /// The baseline latency of the backend's fast responses, in seconds.
    baseline_quick: Option<f64>,
    normal: NormalLoad,
    /// The mean time that a request stays in flight in another region, in seconds.
    expected_stay: f64,
    /// The minimum throughput assumed for the backend just after its queue has drained, in requests
    /// per second. The assumption lasts until `recovered_at`.
    assumed_capacity: f64,
    recovered_at: Timestamp,
    used_at: Timestamp,
    full_at: Option<Timestamp>,
    crowded_at: Option<Timestamp>,
    surged_at: Option<Timestamp>,
}

impl QueueMonitor {
    /// Creates a monitor without any measurements.
    pub fn new(now: Timestamp) -> Self {
        Self {
            state: QueueState::default(),
            at: now,
            wanted: Mean::default(),
            served: Mean::default(),
            leaving: Mean::default(),
            lost: Mean::default(),

            latest: [0.0; BUCKETS],
            assumed_response: 0.0,
            patience: ClientTimeout::default(),
            fails_within: None,
            served_at: now,
            baseline_quick: None,
            normal: NormalLoad::default(),
            expected_stay: 0.0,
            assumed_capacity: 0.0,
            recovered_at: now,
            used_at: now,
            full_at: None,
            crowded_at: None,
            surged_at: None,
        }
    }

    /// Returns the state of the queue as of the last sample.
    pub const fn state(&self) -> QueueState {
        self.state
    }

    /// Sets the mean time, in seconds, that requests [`stay`](QueueState::stay) in flight in the
    /// service's other regions. A failover region uses this time as its baseline, because it gets
    /// many requests before it can learn a baseline of its own.
    pub const fn expect(&mut self, stay: f64) {
        self.expected_stay = stay;
    }

    /// Returns the normal time, in seconds, that a request is in flight. Uses the value from other
    /// regions if [`expect`](Self::expect) set one, and otherwise this backend's own. Returns 0 if
    /// neither is known.
    pub(crate) fn expected(&self) -> f64 {
        if self.expected_stay > 0.0 {
            self.expected_stay
        } else {
            self.state.stay
        }
    }

    /// Returns whether a failover region is busy enough that other failover regions should take
    /// some of its traffic. The thresholds are lower than for detecting a queue, because spreading
    /// traffic rejects no requests.
    ///
    /// Latency is compared with that of other regions. A region that was overloaded from its first
    /// request would have learned the overload as its own baseline.
    pub fn is_loaded(&self) -> bool {
        let is_slower = self.state.latency > (LOADED_LATENCY_FACTOR * self.expected()).max(NOISE);
        self.state.was_full || is_slower || self.state.leaving > LOADED_LEAVING_SHARE
    }

    /// Returns for how many seconds the backend has sent no response although requests were
    /// pending. The time is measured up to the latest sample.
    pub(super) fn silent_for(&self) -> f64 {
        self.at.since(self.served_at).as_secs_f64()
    }

    /// Records that the oldest pending request was sent at `sent`. If the backend was idle at the last sample,
    /// its silence began only then, however long ago that sample was.
    pub fn note_oldest(&mut self, sent: Timestamp) {
        if self.served_at == self.at && self.state.waiting == 0.0 {
            self.served_at = self.served_at.max(sent);
        }
    }

    /// Records `waits`, the backend's request counts and latencies since the last call, and returns
    /// the updated state of its queue. Call this every 100 ms while the backend is slow.
    pub fn observe(&mut self, waits: &Waits, now: Timestamp) -> QueueState {
        let passed = now.since(self.at).as_secs_f64();
        self.at = now;
        // Ignore clients that gave up sooner than the backend normally responds, because they say
        // nothing about the backend.
        let mut gave_up = waits.left.longer_than(self.normal.latency.get());
        let answered = waits.answered.total() as f64;
        let left = gave_up.total() as f64;
        self.wanted
            .add_rate(waits.wanted as f64, passed, SAMPLE_SECONDS);
        // Average the response rate over a longer period if the backend's queue is long. A long
        // queue changes slowly, and estimating the queueing time needs a precise rate.
        let span = SAMPLE_SECONDS.max(self.state.delay / 2.0);
        if answered > 0.0 && self.has_stalled() {
            self.served = Mean::of_rate(self.state.baseline_rate);
        }
        self.served.add_rate(answered, passed, span);
        let latest = (SAMPLE_REQUESTS / 2.0).max(SAMPLE_SECONDS * self.served.get());
        let failed = waits.failed.total() as f64;
        // Count failed requests as completed only if no other request is still waiting. Failures
        // then show that the backend's queue is gone. While requests are waiting, failures say
        // nothing about the queue.
        let errors = if waits.waiting.longer_than(NOISE).is_empty() {
            failed
        } else {
            0.0
        };
        let ended = answered + left + errors;
        self.leaving.add(left, ended, (-ended / latest).exp());

        let lost = waits.left.total() as f64;
        let all = answered + lost;
        self.lost.add(lost, all, (-all / LOSES_SAMPLE).exp());
        let kept = (-answered / latest).exp() as f32;
        self.latest.iter_mut().for_each(|count| *count *= kept);
        self.assumed_response *= kept;
        add(&mut self.latest, &waits.answered);
        gave_up.merge(&waits.deadlines.longer_than(self.normal.latency.get()));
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

    /// Returns whether the backend has stalled, meaning that it has sent no response for a long
    /// time. Its measured response rate then says nothing about how fast it will be when it
    /// resumes.
    fn has_stalled(&self) -> bool {
        let queue = &self.state;
        let silent = self.silent_for();
        queue.is_slow()
            && silent > queue.short_wait()
            && silent * queue.baseline_rate > SAMPLE_REQUESTS / 2.0
    }

    fn measure(&mut self, waits: &Waits, now: Timestamp) {
        let confirmed = waits.confirmed.as_secs_f64();
        let silent = self.silent_for().min(confirmed);
        let quick = self.quick().map(|quick| quick.min(confirmed));
        let usual = self.normal.latency.get();
        let patience = self.patience.seconds(&waits.waiting);
        let excess = match (quick, self.baseline_quick) {
            (Some(quick), Some(baseline_quick)) => {
                // Lower the threshold for abnormal latency if the client timeout is short. The
                // normal threshold is twice the baseline latency, but clients with a short timeout
                // would give up before that.
                let spare =
                    patience.map_or(f64::INFINITY, |all| SPARE * (all - baseline_quick) - NOISE);
                (quick - baseline_quick - spare.min(baseline_quick).max(0.0))
                    .max(silent - 3.0 * usual)
            }
            _ => 0.0,
        };
        // Also count the backend as slow if most clients give up. Latency alone can miss this case,
        // because measured latencies never exceed the client timeout, which may be barely above the
        // baseline latency.
        let in_vain = patience.filter(|all| *all < LONG_POLL && self.leaving.get() > NEARLY_ALL);
        let excess = in_vain.map_or(excess, |wait| excess.max(wait.min(confirmed) - usual));
        let response_time = mean(self.latest.iter().copied());
        let is_used = waits.in_flight > 0 || self.wanted.sum >= 1.0;
        let mut state = QueueState {
            wanted: self.wanted.get(),
            served: if self.is_recovering() && !self.state.is_slow() {
                self.served.get().max(self.assumed_capacity)
            } else {
                self.served.get()
            },
            waiting: waits.in_flight as f64,
            held: waits.held as f64,
            leaving: self.leaving.get(),
            slower_by: (response_time - usual).max(0.0),
            // Compute the share of requests that got no response. Leave out the first two such
            // requests, because so few prove nothing.
            lost: (self.lost.sum - 2.0).max(0.0) / self.lost.weight.max(1.0),

            latency: response_time.max(silent),
            usual,
            delay: quick.unwrap_or_default().max(silent),
            excess: if is_used { excess.max(0.0) } else { 0.0 },
            patience,
            baseline_rate: self.normal.rate.get(),
            has_regular_traffic: self.normal.rate.weight >= REGULAR_AFTER
                && self.normal.rate.sum >= BY_CHANCE,
            stay: if self.normal.rate.weight >= LONGEST_SAMPLE {
                self.normal.stay.get().max(usual)
            } else {
                self.expected_stay
            },
            is_answering: quick.is_some_and(|quick| quick > silent),
            outlasts_failures: self
                .fails_within
                .and_then(|within| waits.waiting.longer_than(2.0 * within + NOISE).shortest()),
            is_hung: self.silent_for() > HUNG_AFTER + 3.0 * usual
                && self.leaving.get() > SILENT_LEAVING_SHARE,
            responded_at: if waits.answered.is_empty() {
                self.state.responded_at
            } else {
                waits.answered_at.unwrap_or(now)
            },
            ..QueueState::default()
        };
        let within = |at: Option<Timestamp>, span| at.is_some_and(|at| now.since(at) < span);
        let chance = 1.5 / self.wanted.sum.max(1.0).sqrt();
        state.is_in_demand = state.wanted > (1.1 + chance) * self.normal.demand();
        state.is_slow_by_demand =
            state.is_slow() && (state.is_in_demand || self.state.is_slow_by_demand);
        if state.is_surging() {
            self.surged_at = Some(now);
        }
        state.since_surge = self.surged_at.map(|at| now.since(at));
        if state.is_in_demand && state.served >= 0.8 * state.baseline_rate {
            self.crowded_at = Some(now);
        }
        let backed_up = state.waiting - BY_CHANCE > state.wanted * (2.0 * state.stay + NOISE);
        state.is_full = state.is_slow()
            || waits.held > 0
            || (backed_up && state.stay > 0.0 && self.wanted.sum >= 1.0);
        if state.is_full {
            self.full_at = Some(now);
        }
        state.worst = if state.is_slow() || waits.answered.is_empty() {
            state.latency.max(self.state.worst)
        } else {
            state.latency
        };
        if is_used {
            self.used_at = now;
        } else if !within(Some(self.used_at), FULL_FOR) {
            state.latency = 0.0;
        }
        state.is_crowded = within(self.crowded_at, CROWDED_FOR);
        let is_first =
            state.is_crowded && state.is_slow() && state.leaving < FEW_LEAVE && waits.held == 0;
        state.began_with_spike = state.is_in_demand && (is_first || self.state.began_with_spike);
        state.was_full = within(self.full_at, FULL_FOR);
        self.state = state;
    }

    /// Updates the backend's baseline latency and request rate from the latest responses. Periods
    /// with a queue still count, with a small weight, so that a backend that has become permanently
    /// slower does not count as full forever.
    fn learn(&mut self, answered: &Ages, passed: f64) {
        if self.state.wanted <= 0.0 {
            return;
        }
        let weight = if self.state.is_full { WHILE_FULL } else { 1.0 };
        let count = weight * answered.total() as f64;
        let passed = weight * passed;
        let kept = kept_after(passed);
        let counts = answered.counts().iter().map(|count| *count as f32);
        // While the backend has a queue, cap the latency that enters its baseline, because waits of
        // many seconds would outweigh all other samples.
        let latency = if self.state.is_full && self.normal.latency.weight >= SAMPLE_REQUESTS {
            mean(counts).min(self.state.short_wait())
        } else {
            mean(counts)
        };
        self.normal.learn_latency(latency, count, passed);
        // Update the baseline request rate only after the first response and while there is demand,
        // so that idle periods do not lower it.
        if self.baseline_quick.is_some() && self.wanted.sum >= 1.0 {
            self.normal
                .learn_load(count, self.state.wanted, self.state.waiting, passed);
        }
        let is_measured = self.assumed_response <= QUICK * self.latest.iter().sum::<f32>();
        if let Some(quick) = self.quick().filter(|_| is_measured) {
            let risen = |usual: f64| usual * kept + quick * (1.0 - kept);
            self.baseline_quick = Some(self.baseline_quick.map_or(quick, risen).min(quick));
        }
    }

    /// Returns the latency of the fastest fifth of recent responses, in seconds.
    pub(super) fn quick(&self) -> Option<f64> {
        let mut left = QUICK * self.latest.iter().sum::<f32>();
        let found = self.latest.iter().position(|count| {
            left -= count;
            left < 0.0
        });
        found.map(middle)
    }

    /// Returns whether the backend's queue drained so recently that most requests sent afterwards
    /// have not had a response yet.
    pub(super) fn is_recovering(&self) -> bool {
        self.at < self.recovered_at
    }

    /// Resets the measurements after the backend's queue has drained, discarding the latencies of
    /// the requests that were in it. The throughput is assumed to be `capacity` until new responses
    /// show the real value. During the next `recovery` seconds, a lack of responses does not lower
    /// that assumption.
    pub(super) fn restart(&mut self, capacity: f64, recovery: f64) {
        self.assumed_capacity = capacity;
        self.recovered_at = self.at + Duration::from_secs_f64(recovery);
        self.served = Mean::of_rate(capacity);
        self.leaving = Mean::default();
        self.latest = [0.0; BUCKETS];
        self.latest[0] = 1.0;
        self.assumed_response = 1.0;
        self.state.served = capacity;
        self.state.leaving = 0.0;
        self.state.is_hung = false;
        self.state.delay = 0.0;
    }
}
