//! Translates decisions into weights, for proxies such as Envoy and HAProxy that accept only a
//! weight and a share of rejections per region.
//!
//! Traffic moves as it does at an agent, according to [`Limits`] and the failover plan. However,
//! such a proxy sees neither priorities nor why a request failed, cannot queue requests, and may
//! ignore the weights entirely. It therefore rejects requests only where that is known to help:
//!
//! | limit | are requests with no other region rejected? |
//! |---|---|
//! | an override, `capacity_rps`, or a configured ramp | yes, because an operator asked for it |
//! | the throttle for 503s and 429s | yes, because the throttle verifies its own effect |
//! | an open breaker | only if no region can take over and every request fails immediately |
//! | a limit caused by queueing, or any other ramp | never |
//!
//! Weights move reads and writes alike, so all requests of a service with a write region are
//! [confined](Weights::confined) to that region.
//!
//! Such a proxy cannot see a queue either, only higher latency and clients giving up. A region
//! where most clients give up counts as overrun. It gets less failover traffic, and none once that
//! traffic's preferred region is serving again.

mod recent;

pub use self::recent::{ProxyOutcomes, Recent};
use crate::{
    admission::{Limits, PopDecision, RejectionReason},
    breaker::Breaker,
    ids::PopId,
    plan::{
        bands::{AssignedRegion, Bands},
        strategy::Strategy,
    },
    policy::BreakerPolicy,
    rules::{Exception, Mechanism},
    time::Timestamp,
};

/// To turn a failover plan into routing weights, this many evenly spaced sample requests are routed
/// by the plan and counted per region.
const POSITIONS: u32 = 200;

/// The requests per second that Envoy or HAProxy is told to route to a region whose breaker needs a
/// trial request. The route is withdrawn about 20 ms after the first request. The rate is low so
/// that usually no second request gets through in that time.
const TRIAL_RATE: f64 = 2.0;

/// The state of one region from the perspective of an Envoy or HAProxy.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Region {
    /// The breaker's limits on traffic from the proxy's POP to this region. They include limits
    /// that are only recorded, and not enforced, in SHADOW mode.
    pub limits: Limits,
    /// Whether the proxy's configuration has no weighted route to this region.
    pub is_missing: bool,
    /// Whether an operator has drained the region.
    pub is_drained: bool,
    recent: Recent,
    is_alone: bool,
    has_wanted_ramp: bool,
    has_tested_throttle: bool,
}

impl Region {
    /// Creates a region's state from its breaker, the active policy and its recent outcomes.
    pub fn of(
        breaker: &Breaker,
        policy: &BreakerPolicy,
        pop: &PopId,
        recent: Recent,
        now: Timestamp,
    ) -> Self {
        let throttle = breaker.throttle.map(|throttle| throttle.admission);
        let decision = PopDecision::new(
            &breaker.fleet,
            breaker.pops.get(pop),
            throttle,
            policy.ramp_duration,
        );
        Self {
            limits: Limits::of(breaker.mode(policy), Some(decision), None, now),
            recent,
            is_alone: policy.is_alone,
            has_wanted_ramp: policy.is_alone && !policy.ramp_duration.is_zero(),
            has_tested_throttle: !breaker.is_throttled_as_slow(),
            ..Self::default()
        }
    }

    fn rejection_helps(&self, reason: RejectionReason) -> bool {
        match reason {
            RejectionReason::Override => true,
            RejectionReason::Open | RejectionReason::HalfOpen => {
                self.is_alone && (self.recent.is_down() || !Exception::ProxyKeepsSending.decides())
            }
            RejectionReason::Ramp => self.has_wanted_ramp,
            RejectionReason::Throttle => self.has_tested_throttle,
            RejectionReason::Local
            | RejectionReason::Limit
            | RejectionReason::QueueTimeout
            | RejectionReason::WriteRegion => false,
        }
    }
}

/// The routing weight and rejection share that a proxy applies to one region.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Weight {
    /// The share of the service's requests that are routed to the region.
    pub share: f64,
    /// The share of the region's requests that the proxy rejects.
    pub refused: f64,
    /// The share of the service's requests that is diverted from this region to other regions, in
    /// addition to what the failover plan moves.
    pub moved: f64,
    /// The reason why the region does not admit all requests, if any.
    pub limit: Option<RejectionReason>,
    /// Whether the region is drained or admits only trial requests.
    pub is_out: bool,
    /// Whether the proxy temporarily lets one request at a time through to this region as a trial,
    /// instead of rejecting them all.
    pub is_one_at_a_time: bool,
    /// Whether the region rejects all requests because it must not get writes.
    pub is_barred: bool,
}

impl Weight {
    /// Returns whether the region's rejections stay right without further decisions, because an
    /// operator has asked for them or because they protect the service's data.
    pub fn has_lasting_rejections(&self) -> bool {
        self.is_barred || self.limit == Some(RejectionReason::Override)
    }
}

/// The weights for a service's regions, in a POP's order of preference.
#[derive(Debug, Clone, PartialEq)]
pub struct Weights(Vec<Weight>);

impl Weights {
    /// Computes each region's routing weight for Envoy or HAProxy. Returns `None` while the first
    /// region gets all traffic and no region is limited. The proxy's own configuration applies in
    /// that case.
    pub fn of(strategy: &Strategy, regions: &[Region], now: Timestamp) -> Option<Self> {
        let plan = match strategy {
            Strategy::Planned(bands) => Some(bands),
            Strategy::InOrder(_) | Strategy::Stale { .. } => None,
        };
        let is_free = |region: &Region| {
            region.is_missing || (!region.is_drained && region.limits.admission(now) >= 1.0)
        };
        if regions.iter().all(is_free) && plan.is_none_or(|bands| bands.whole() == Some(0)) {
            return None;
        }
        let mut spread = Spread::new(regions, plan.is_some(), now)?;
        match strategy {
            Strategy::Planned(bands) => spread.by_plan(bands),
            Strategy::InOrder(order) => spread.in_order(order),
            Strategy::Stale { .. } => return None,
        }
        if Mechanism::RelieveOverrun.is_on() {
            spread.relieve_overrun(now);
        }
        Some(spread.finish())
    }

    /// Routes all requests to the region at index `only`, which rejects what it would reject as a
    /// service's only region under `plan`, which covers that region alone. If `only` is `None`, or the
    /// proxy lacks that region, all regions are barred.
    pub fn confined(
        plan: Option<&Strategy>,
        regions: &[Region],
        only: Option<usize>,
        now: Timestamp,
    ) -> Self {
        let unused = Weight {
            is_out: true,
            ..Weight::default()
        };
        let mut weights = Self(vec![unused; regions.len()]);
        let Some(only) = only.filter(|at| !regions[*at].is_missing) else {
            weights.bar(|_| true);
            return weights;
        };
        let alone = Region {
            is_drained: false,
            ..regions[only].clone()
        };
        let in_order = Strategy::InOrder((0..1).collect());
        let own = Self::of(plan.unwrap_or(&in_order), &[alone], now).map(|all| all.0[0]);
        weights.0[only] = Weight {
            share: 1.0,
            moved: 0.0,
            ..own.unwrap_or_default()
        };
        weights
    }

    /// Makes the regions with the chosen indexes reject all requests, whichever route leads there.
    pub fn bar(&mut self, is_chosen: impl Fn(usize) -> bool) {
        for (_, weight) in self
            .0
            .iter_mut()
            .enumerate()
            .filter(|(at, _)| is_chosen(*at))
        {
            (weight.refused, weight.is_out, weight.is_barred) = (1.0, true, true);
        }
    }

    /// Returns one routing weight per region, in the POP's order of preference.
    pub fn regions(&self) -> &[Weight] {
        &self.0
    }

    /// Routes a few requests to the region at index `at` as trials. `demand` is the proxy's total
    /// requests per second.
    pub fn offer_trial(&mut self, at: usize, demand: f64) {
        let before = self.0[at].share;
        let share = (TRIAL_RATE / demand).min(1.0);
        if before < share {
            let kept = (1.0 - share) / (1.0 - before);
            self.0.iter_mut().for_each(|weight| weight.share *= kept);
            self.0[at].share = share;
        }
        let tried = &mut self.0[at];
        tried.is_one_at_a_time = std::mem::take(&mut tried.refused) > 0.0;
    }

    /// Removes the automatic rejections, for a proxy that could not be told to end them.
    pub fn lift_refusals(&mut self) {
        let automatic = self
            .0
            .iter_mut()
            .filter(|weight| !weight.has_lasting_rejections());
        automatic.for_each(|weight| weight.refused = 0.0);
    }
}

/// The working state while a service's requests are distributed over regions. Until `finish` is
/// called, each weight's `refused` is a share of all the service's requests, not of that region's.
struct Spread<'a> {
    regions: &'a [Region],
    /// For each region, the share of the requests meant for it that its breaker admits.
    admitted: Vec<f64>,
    weights: Vec<Weight>,
    /// The index of the preferred region: the first one that the proxy can route to and that is not
    /// drained.
    home: usize,
}

impl<'a> Spread<'a> {
    /// Creates the working state, or returns `None` if the proxy can route to none of the regions.
    fn new(regions: &'a [Region], planned: bool, now: Timestamp) -> Option<Self> {
        let present = || (0..regions.len()).filter(|at| !regions[*at].is_missing);
        let home = present()
            .find(|at| !regions[*at].is_drained)
            .or_else(|| present().next())?;
        let admitted = |region: &Region| {
            if region.is_missing {
                0.0
            } else {
                region
                    .limits
                    .binding(now, planned)
                    .map_or(1.0, |(share, _)| share)
            }
        };
        let weight = |region: &Region| Weight {
            limit: region.limits.binding(now, false).map(|(_, reason)| reason),
            is_out: region.is_drained || region.limits.admission(now) <= 0.0,
            ..Weight::default()
        };
        Some(Self {
            regions,
            admitted: regions.iter().map(admitted).collect(),
            weights: regions.iter().map(weight).collect(),
            home,
        })
    }

    fn rejection_helps(&self, at: usize) -> bool {
        self.weights[at]
            .limit
            .is_some_and(|reason| self.regions[at].rejection_helps(reason))
    }

    /// Assigns requests that no region admits to the region at index `at`. `share` is their share
    /// of the service's requests. If `is_refused` is true, the proxy is told to reject these
    /// requests.
    fn leave(&mut self, at: usize, share: f64, is_refused: bool) {
        self.weights[at].share += share;
        self.weights[at].refused += if is_refused { share } else { 0.0 };
    }

    /// Distributes a service's requests over the regions when there is no failover plan. Each
    /// region in `order` takes as many of the remaining requests as its breaker admits. Requests
    /// that are left at the end go to the first region that admits any requests.
    fn in_order(&mut self, order: &[usize]) {
        let mut left = 1.0;
        for at in order {
            self.weights[*at].share = left * self.admitted[*at];
            left -= self.weights[*at].share;
        }
        let last = order
            .iter()
            .copied()
            .find(|at| self.admitted[*at] > 0.0)
            .unwrap_or(self.home);
        self.leave(last, left, self.rejection_helps(last));
        let first = &mut self.weights[self.home];
        first.moved = 1.0 - first.share;
    }

    fn by_plan(&mut self, bands: &Bands) {
        let step = 1.0 / f64::from(POSITIONS);
        for position in (0..POSITIONS).map(|nth| (f64::from(nth) + 0.5) * step) {
            let Some(AssignedRegion { region, within }) = bands.position(position) else {
                let is_refused = !self.weights[self.home].is_out || self.rejection_helps(self.home);
                self.leave(self.home, step, is_refused);
                continue;
            };
            let admitted = self.admitted[region];
            if within < admitted {
                self.weights[region].share += step;
                continue;
            }
            let refused = AssignedRegion {
                region,
                within: (within - admitted) / (1.0 - admitted),
            };
            let other = bands.alternate(refused, |at| 1.0 - self.admitted[at]);
            let may_overflow = || {
                self.weights[region].limit != Some(RejectionReason::Throttle)
                    || Mechanism::Overflow.is_on()
            };
            match other.filter(|_| may_overflow()) {
                Some(other) => {
                    self.weights[other].share += step;
                    self.weights[region].moved += step;
                }
                None if self.regions[region].is_missing => self.leave(self.home, step, false),
                None => self.leave(region, step, self.rejection_helps(region)),
            }
        }
    }

    /// Moves excess traffic away from a failover region that is overrun, meaning that most of its
    /// clients give up waiting. The traffic goes to the next region that admits all requests, or
    /// else back to the preferred region.
    fn relieve_overrun(&mut self, now: Timestamp) {
        let home = &self.regions[self.home];
        let mut excess = 0.0;
        if home.is_drained || self.weights[self.home].limit == Some(RejectionReason::Override) {
            return;
        }
        for at in self.home + 1..self.regions.len() {
            let region = &self.regions[at];
            let weight = &mut self.weights[at];
            if !region.is_drained && self.admitted[at] >= 1.0 {
                weight.share += std::mem::take(&mut excess);
            }
            let room = if region.recent.was_overrun(now) && home.recent.is_well() {
                0.0
            } else {
                region.recent.room(now)
            };
            excess += weight.share * (1.0 - room);
            weight.share *= room;
            weight.refused *= room;
        }
        let first = &mut self.weights[self.home];
        Mechanism::RelieveOverrun.count_if(|| excess > 0.0);
        first.share += excess;
        first.moved = (first.moved - excess).max(0.0);
    }

    fn finish(mut self) -> Weights {
        for at in 0..self.weights.len() {
            let refuses_all = self.regions[at].limits.shut.is_some() && self.rejection_helps(at);
            let weight = &mut self.weights[at];
            weight.refused = if refuses_all {
                1.0
            } else if weight.share > 0.0 {
                weight.refused / weight.share
            } else {
                0.0
            };
        }
        Weights(self.weights)
    }
}
