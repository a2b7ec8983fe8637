//! Decisions as weights, for proxies that take no more than a weight and a share of refusals for each region.
//!
//! Requests move as at an agent, by [`Limits`] and the plan. But such a proxy sees neither priorities nor why a request
//! failed, cannot hold one, and may not follow the weights at all. So it refuses only where that is known to help:
//!
//! | limit | it refuses what has no other region |
//! |---|---|
//! | an override, `capacity_rps`, a ramp that the file asks for | yes: an operator said so |
//! | the throttle for 503s and 429s | yes: the throttle tests its own effect |
//! | an open breaker | once no region can replace the backend, and it fails every request at once |
//! | a queue's limit, any other ramp | never |
//!
//! Nor does it see a queue, only that requests take longer, and that callers leave. A region that most callers leave is
//! overrun: it takes fewer of the requests that move, and none while their first region serves them again.

mod recent;

pub use self::recent::{Ends, Recent};
use crate::{
    admission::{Limits, PopDecision, RefusalReason},
    breaker::Breaker,
    ids::PopId,
    plan::{
        bands::{Bands, Placed},
        strategy::Strategy,
    },
    policy::BreakerPolicy,
    time::Timestamp,
};

/// Positions in the demand at which a plan is asked for a region.
const POSITIONS: u32 = 200;

/// Requests a second that go to a region while a trial is wanted there. The weight is taken back some 20 ms after the
/// first, so a second one seldom follows.
const TRIAL_RATE: f64 = 2.0;

/// One region as a proxy meets it.
#[derive(Debug, Clone, Default, PartialEq)]
#[non_exhaustive]
pub struct Region {
    /// The limits at the proxy's POP, also those of SHADOW.
    pub limits: Limits,
    /// The proxy has no way to it that takes a weight.
    pub is_missing: bool,
    /// An operator has drained it.
    pub is_drained: bool,
    recent: Recent,
    is_alone: bool,
    has_wanted_ramp: bool,
    has_tested_throttle: bool,
}

impl Region {
    /// By its breaker, and the policy in force.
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
            has_tested_throttle: !breaker.is_metered_for_slowness(),
            ..Self::default()
        }
    }

    fn refusal_helps(&self, reason: RefusalReason) -> bool {
        match reason {
            RefusalReason::Override => true,
            RefusalReason::Open | RefusalReason::HalfOpen => self.is_alone && self.recent.is_down(),
            RefusalReason::Ramp => self.has_wanted_ramp,
            RefusalReason::Throttle => self.has_tested_throttle,
            RefusalReason::Local | RefusalReason::Limit | RefusalReason::QueueTimeout => false,
        }
    }
}

/// What a proxy does with one region.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
#[non_exhaustive]
pub struct Weight {
    /// The share of the service's requests that are routed to it.
    pub share: f64,
    /// The share of those that the proxy refuses.
    pub refused: f64,
    /// The share of the service's requests that were meant for it, and go elsewhere apart from the plan.
    pub moved: f64,
    /// Why it admits less than everything.
    pub limit: Option<RefusalReason>,
    /// It admits trials only, or is drained.
    pub is_out: bool,
    /// Its refusal is lifted for a trial: one request at a time may pass.
    pub is_one_at_a_time: bool,
}

/// A weight for each region of a POP's order.
#[derive(Debug, Clone, PartialEq)]
pub struct Weights(Vec<Weight>);

impl Weights {
    /// `None` while the first region takes everything and none is limited: the proxy's own configuration stands.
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
        spread.relieve_overrun(now);
        Some(spread.finish())
    }

    /// In the order of the regions.
    pub fn regions(&self) -> &[Weight] {
        &self.0
    }

    /// Lets a few of a proxy's `demand`, in requests a second, reach the region at this place.
    pub fn offer_trial(&mut self, at: usize, demand: f64) {
        let (before, share) = (self.0[at].share, (TRIAL_RATE / demand).min(1.0));
        if before < share {
            let kept = (1.0 - share) / (1.0 - before);
            self.0.iter_mut().for_each(|weight| weight.share *= kept);
            self.0[at].share = share;
        }
        let tried = &mut self.0[at];
        tried.is_one_at_a_time = std::mem::take(&mut tried.refused) > 0.0;
    }

    /// For a proxy that must not refuse, unless an operator has forced a breaker open.
    pub fn lift_refusals(&mut self) {
        let automatic = self
            .0
            .iter_mut()
            .filter(|weight| weight.limit != Some(RefusalReason::Override));
        automatic.for_each(|weight| weight.refused = 0.0);
    }
}

/// The demand on its way to the regions. `refused` is a share of the whole demand until the end.
struct Spread<'a> {
    regions: &'a [Region],
    /// The share that each region admits.
    admitted: Vec<f64>,
    weights: Vec<Weight>,
    /// The first region that the proxy has and that is not drained.
    home: usize,
}

impl<'a> Spread<'a> {
    /// `None` if the proxy has none of the regions.
    fn new(regions: &'a [Region], planned: bool, now: Timestamp) -> Option<Self> {
        let present = || (0..regions.len()).filter(|at| !regions[*at].is_missing);
        let home = present()
            .find(|at| !regions[*at].is_drained)
            .or_else(|| present().next())?;
        let admitted = |region: &Region| match region.is_missing {
            true => 0.0,
            false => region
                .limits
                .binding(now, planned)
                .map_or(1.0, |(share, _)| share),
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

    fn refusal_helps(&self, at: usize) -> bool {
        self.weights[at]
            .limit
            .is_some_and(|reason| self.regions[at].refusal_helps(reason))
    }

    /// Requests that no region admits.
    fn leave(&mut self, at: usize, share: f64, is_refused: bool) {
        self.weights[at].share += share;
        self.weights[at].refused += if is_refused { share } else { 0.0 };
    }

    /// Each region takes what it admits. The rest goes to the first one that admits any.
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
        self.leave(last, left, self.refusal_helps(last));
        let first = &mut self.weights[self.home];
        first.moved = 1.0 - first.share;
    }

    fn by_plan(&mut self, bands: &Bands) {
        let step = 1.0 / f64::from(POSITIONS);
        for position in (0..POSITIONS).map(|nth| (f64::from(nth) + 0.5) * step) {
            let Some(Placed { region, within }) = bands.place(position) else {
                let is_refused = !self.weights[self.home].is_out || self.refusal_helps(self.home);
                self.leave(self.home, step, is_refused);
                continue;
            };
            let admitted = self.admitted[region];
            if within < admitted {
                self.weights[region].share += step;
                continue;
            }
            let refused = Placed {
                region,
                within: (within - admitted) / (1.0 - admitted),
            };
            match bands.alternate(refused, |at| 1.0 - self.admitted[at]) {
                Some(other) => {
                    self.weights[other].share += step;
                    self.weights[region].moved += step;
                }
                None if self.regions[region].is_missing => self.leave(self.home, step, false),
                None => self.leave(region, step, self.refusal_helps(region)),
            }
        }
    }

    /// What an overrun region has no room for goes to the next one that admits everything, or back to the first.
    fn relieve_overrun(&mut self, now: Timestamp) {
        let (home, mut excess) = (&self.regions[self.home], 0.0);
        if home.is_drained || self.weights[self.home].limit == Some(RefusalReason::Override) {
            return;
        }
        for at in self.home + 1..self.regions.len() {
            let (region, weight) = (&self.regions[at], &mut self.weights[at]);
            if !region.is_drained && self.admitted[at] >= 1.0 {
                weight.share += std::mem::take(&mut excess);
            }
            let room = match region.recent.was_overrun(now) && home.recent.is_well() {
                true => 0.0,
                false => region.recent.room(now),
            };
            excess += weight.share * (1.0 - room);
            (weight.share, weight.refused) = (weight.share * room, weight.refused * room);
        }
        let first = &mut self.weights[self.home];
        (first.share, first.moved) = (first.share + excess, (first.moved - excess).max(0.0));
    }

    fn finish(mut self) -> Weights {
        for at in 0..self.weights.len() {
            let refuses_all = self.regions[at].limits.shut.is_some() && self.refusal_helps(at);
            let weight = &mut self.weights[at];
            weight.refused = match weight.share > 0.0 {
                _ if refuses_all => 1.0,
                true => weight.refused / weight.share,
                false => 0.0,
            };
        }
        Weights(self.weights)
    }
}
