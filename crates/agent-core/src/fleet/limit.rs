//! Applies a backend's learned concurrency limit at this agent. The limit is normally a share
//! granted by the control plane. Without one, the agent runs the limit algorithm itself.

use std::{collections::BTreeMap, sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{
    ByPriority, Timestamp,
    backpressure::{
        Bulkhead, Cap, DemandTracker, Grant, Holders, LearnedState, Limit, LimitAlgorithm,
        LimitInputs, Phase, STEP_MS, Sample, Step, Timings,
    },
    explain,
    rules::Mechanism,
};
use rampmeter_api::v1;

use crate::{
    admit::{backend::Backend, backpressure::learned_slots::step_of},
    clock, dice,
};

/// The maximum number of time steps of concurrency measurements in one report to the control plane.
/// Older steps are dropped.
const MOST_STEPS: usize = 300;

/// The most time, in seconds, that an agent can save up in `LocalLimit::credit` for using one extra
/// concurrency slot. An agent earns such time when its limit is fractional, such as 2.25. The cap
/// keeps it from using the extra slot for a long stretch.
const MOST_CREDIT: f64 = 0.2;

/// The settings that control how a backend's learned concurrency limit is computed and applied at
/// this agent.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Settings {
    /// Whether the learned concurrency limit is enforced. It must be enabled in the fleet file, and
    /// the breaker must be in enforce mode.
    pub(super) is_on: bool,
    /// Whether this agent takes its concurrency limit from the control plane, instead of computing
    /// the limit itself.
    pub(super) obeys_fleet: bool,
    /// Whether this backend is a standby for this agent, meaning that another region comes first in
    /// the agent's order of preference.
    pub(super) is_standby: bool,
    pub(super) latency_target: Option<Duration>,
    /// The share of the backend's traffic that this agent expects to send while it has no control plane.
    pub(super) fleet_share: Option<f64>,
    /// See [`LimitInputs::contingency_base`].
    pub(super) contingency_base: Option<f64>,
}

/// The state of one backend's learned concurrency limit. It is created when the backend gets its
/// first request, or when the control plane first sends a limit for it.
#[derive(Debug, Default)]
pub(super) struct LocalLimit {
    pub(super) algorithm: LimitAlgorithm,
    demand_tracker: DemandTracker,
    /// The concurrency limit that the agent computed itself. It is `None` if no limit is needed,
    /// limiting is off, or the control plane sets the limit.
    own: Option<Limit>,
    granted: Option<Grant>,
    granted_replaces_throttle: bool,
    is_active: bool,
    /// The cap that applies, the control plane's cap, and the state for deciding without it.
    cap: Option<Cap>,
    granted_cap: Option<Cap>,
    bulkhead: Bulkhead,
    holders: Holders,
    capped_arrivals: u32,
    /// Whether this agent's own requests suggest that a limit may soon be needed.
    is_near: bool,
    /// The time, in seconds, for which the agent may still use one extra concurrency slot. This is
    /// how fractional limits work: a limit of 2.25, for example, gives two slots all the time and a
    /// third slot for a quarter of the time.
    credit: f64,
    sampled: Timestamp,
    wanted: ByPriority,
    /// The latencies that no step has taken along yet.
    pub(super) timings: Timings,
    unreported: Sample,
    steps: BTreeMap<u64, Step>,
}

impl LocalLimit {
    pub(super) fn want(&mut self, requests: ByPriority) {
        self.wanted += requests;
    }

    pub(super) fn grant(&mut self, wire: &v1::LimitGrant) {
        self.granted = wire.grant();
        self.granted_cap = wire.cap();
        self.granted_replaces_throttle = wire.replaces_throttle;
    }

    /// Returns the share of requests that can be served under the concurrency limit that the agent
    /// computed itself, or `None` if all requests can be served.
    pub(super) fn share(&self) -> Option<f64> {
        self.own
            .map(|limit| limit.share)
            .filter(|share| *share < 1.0)
    }

    /// Returns whether a concurrency limit is active or may be needed soon, in which case the agent
    /// reports to the control plane more often.
    pub(super) fn is_hot(&self) -> bool {
        self.is_active || self.granted.is_some() || self.is_near || self.cap.is_some()
    }

    /// Returns whether any requests have arrived, are queued or are in flight. While this is
    /// `true`, the agent keeps taking measurements for the backend's concurrency limit.
    pub(super) fn is_busy(&self) -> bool {
        self.unreported
            .in_flight
            .iter()
            .chain(&self.unreported.waiting)
            .chain(&self.wanted.0)
            .any(|count| *count > 0.0)
    }

    /// Samples the backend's request counts and latencies, and updates its concurrency limit. This
    /// happens at most once per time step. Returns whether there is anything new to report.
    pub(super) fn follow(
        &mut self,
        backend: &Backend,
        settings: Settings,
        patience: Option<f64>,
        now: Timestamp,
    ) -> bool {
        if step_of(now) == step_of(self.sampled) {
            return false;
        }
        self.sampled = now;
        let seconds = now.as_millis() as f64 / 1e3;
        if self.is_hot() || self.holders.all.requests > 0.0 {
            self.holders = backend.holders(now);
        }
        let (sample, has_news) = self.sample(backend, settings.is_standby, now);
        self.demand_tracker.add(sample, seconds);
        // A replica that arrives during a contingency limit has not seen the backend's normal latency.
        let had_contingency = self.algorithm.phase() == Phase::Contingency;
        let obeys_fleet = settings.obeys_fleet && !had_contingency;
        let granted = self.granted.filter(|_| obeys_fleet);
        let terms = LimitInputs {
            own: self.demand_tracker.demand(seconds),
            patience,
            target: settings.latency_target.map(|target| target.as_secs_f64()),
            is_partial: true,
            contingency_base: settings.contingency_base,
            endpoints: endpoints(backend),
            endpoints_down: endpoints_down(backend),
            is_down: backend.is_shut(),
            fleet_share: settings
                .fleet_share
                .filter(|share| !obeys_fleet && *share > 0.0)
                .map(|share| share.clamp(1e-4, 1.0)),
            unix: clock::unix_ms() as f64 / 1e3,
            leader: granted.map(|grant| LearnedState {
                slots: grant.slots,
                base: grant.base,
                is_limiting: true,
            }),
            ..Default::default()
        };
        let own = self
            .algorithm
            .decide(&terms, seconds)
            .filter(|_| settings.is_on && !obeys_fleet && Mechanism::LocalLimit.decides());
        if !had_contingency && self.algorithm.phase() == Phase::Contingency {
            tracing::warn!(backend = %backend.name, normal_seconds = settings.contingency_base, "the backend was overrun without a control plane; applying a contingency limit");
        } else if let (None, Some(limit)) = (&self.own, &own) {
            tracing::info!(backend = %backend.name, why = explain::limit(limit), "this agent is limiting concurrency on its own, without a limit from the control \
                 plane");
        }
        self.own = own;
        self.follow_cap(backend, settings.is_on, obeys_fleet, seconds);
        self.is_near = self.algorithm.is_near_limit(&terms.own);
        let grant = granted
            .filter(|_| settings.is_on)
            .or(own.map(|limit| limit.grant(&self.demand_tracker)))
            .map(|grant| grant.for_arrivals(&self.demand_tracker));
        if grant.is_some() || self.is_active {
            self.apply(backend, grant, now);
        }
        if grant.is_some() || !backend.shared.queue.is_idle() {
            backend.shared.offer_room();
        }
        has_news || (self.is_hot() && self.holders.all.requests > 0.0)
    }

    /// Applies the control plane's cap on a client or route, or this agent's own.
    fn follow_cap(&mut self, backend: &Backend, is_on: bool, obeys_fleet: bool, seconds: f64) {
        let current = &backend.shared.cap;
        if self.cap.is_some() {
            let arrivals = current.arrivals.swap(0, Relaxed);
            self.bulkhead.count_arrivals(arrivals.into());
            self.capped_arrivals = self.capped_arrivals.saturating_add(arrivals);
        }
        let own = self
            .bulkhead
            .decide(&self.holders, self.own.as_ref(), seconds);
        if obeys_fleet {
            // The agent's own cap continues from the fleet's, so that it lasts through a change of replica.
            let held = |key| {
                self.holders
                    .by_key
                    .get(&key)
                    .map_or(0.0, |held| held.requests)
            };
            let capped = self
                .granted_cap
                .map(|cap| (cap.key, held(cap.key).max(1.0)));
            self.bulkhead.follow(capped, seconds);
        }
        let cap = if obeys_fleet { self.granted_cap } else { own }.filter(|_| is_on);
        if std::mem::replace(&mut self.cap, cap) != cap {
            current.set(cap);
        }
    }

    fn sample(&mut self, backend: &Backend, is_standby: bool, now: Timestamp) -> (Sample, bool) {
        let shared = &backend.shared;
        let mut sample = Sample {
            wanted: std::mem::take(&mut self.wanted).0,
            ..Default::default()
        };
        shared.long_polls.deduct(&mut sample.wanted);
        sample.unserved = shared.queue.unserved.swap(0, Relaxed).into();
        sample.in_flight = shared.learned_slots.by_priority().map(f64::from);
        sample.waiting = shared.queue.by_priority().map(f64::from);
        sample.is_standby = is_standby;
        let steps = shared.learned_slots.take_steps(now);
        let has_news = !steps.is_empty() || sample.waiting != self.unreported.waiting;
        for (at, mut step) in steps {
            if step.ended > 0.0 {
                step.timings = std::mem::take(&mut self.timings);
            }
            sample.answered += step.answered + step.ignored;
            self.algorithm.record(at, step);
            *self.steps.entry(at).or_default() += step;
        }
        while self.steps.len() > MOST_STEPS {
            self.steps.pop_first();
        }
        let before = std::mem::replace(&mut self.unreported, sample);
        self.unreported.wanted = (ByPriority(before.wanted) + ByPriority(sample.wanted)).0;
        self.unreported.unserved += before.unserved;
        (sample, has_news)
    }

    /// Tells the backend whether to ignore its throttle, because the active limit already does that job.
    pub(super) fn replace_throttle(&self, backend: &Backend) {
        let replaces = self.is_active && (self.own.is_some() || self.granted_replaces_throttle);
        backend
            .shared
            .learned_slots
            .replaces_throttle
            .store(replaces, Relaxed);
    }

    fn apply(&mut self, backend: &Backend, grant: Option<Grant>, now: Timestamp) {
        let shared = &backend.shared;
        self.is_active = grant.is_some();
        self.replace_throttle(backend);
        shared.queue.follow(grant, now);
        shared.learned_slots.set_limit(
            grant.map(|grant| self.whole_slots(&grant, shared.learned_slots.in_flight())),
        );
    }

    /// Converts the granted concurrency limit, which may be fractional, to a whole number of slots
    /// for the next time step. A limit of 2.5, for example, alternates between 2 and 3.
    fn whole_slots(&mut self, grant: &Grant, in_flight: u32) -> u32 {
        let whole = grant.slots as u32;
        let step = STEP_MS as f64 / 1e3;
        let gained = (grant.slots.fract() - f64::from(in_flight > whole)) * step;
        self.credit = (self.credit + gained).clamp(-grant.latency, MOST_CREDIT);
        let slots = whole + u32::from(whole > 0 && self.credit > 0.0);
        if dice::uniform() < grant.probes * step {
            slots.max(in_flight + 1)
        } else {
            slots
        }
    }

    /// Resets the concurrency limit's state for a new stream to the control plane. Forgets the
    /// limit that the control plane last granted, and drops unreported measurements because the
    /// control plane would mistake them for recent ones.
    pub(super) fn begin_stream(&mut self) {
        self.steps.clear();
        (
            self.unreported.wanted,
            self.unreported.unserved,
            self.granted,
            self.granted_cap,
        ) = Default::default();
    }

    /// Builds a report of the request counts and latencies measured since the last report. The
    /// control plane learns the backend's concurrency limit from them.
    pub(super) fn report(&mut self, backend: &Backend, is_hot: bool) -> v1::FlowReport {
        let mut report = v1::FlowReport::from(self.unreported);
        (self.unreported.wanted, self.unreported.unserved) = Default::default();
        // Date the report one time step after the last measurement, because a new step may have
        // begun while that measurement was taken.
        report.now = step_of(self.sampled) + 1;
        report.is_hot = is_hot;
        report.endpoints = endpoints(backend);
        (report.endpoints_down, report.endpoints_listed) = endpoints_down(backend);
        for (at, step) in std::mem::take(&mut self.steps) {
            let mut wire = v1::FlowStep::from(step);
            wire.age = u32::try_from(report.now.saturating_sub(at)).unwrap_or(u32::MAX);
            report.steps.push(wire);
        }
        report.own_limit = Some(self.algorithm.memory())
            .filter(|memory| memory.is_limiting)
            .map(Into::into);
        (report.heavy_url, report.heavy_group, report.heavy_share) =
            backend.shared.queue.heavy_url().unwrap_or_default();
        if self.is_hot() {
            report.set_holders(&self.holders, self.cap);
            report.capped_arrivals = std::mem::take(&mut self.capped_arrivals);
            report.capped = backend.capped_request();
        }
        report
    }
}

/// Returns the number of endpoints that are not running and the number of all, or zeros if all run.
fn endpoints_down(backend: &Backend) -> (u32, u32) {
    let addresses = &backend.shared.addresses;
    match addresses.down() {
        0 => (0, 0),
        down => (down as u32, addresses.undrained().len() as u32),
    }
}

fn endpoints(backend: &Backend) -> u32 {
    u32::try_from(backend.shared.addresses.in_use()).unwrap_or(u32::MAX)
}
