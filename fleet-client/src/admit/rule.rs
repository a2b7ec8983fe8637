//! An agent's rule for requests to one backend, computed in advance: the limits that
//! [`breaker_core::admission`] finds, with the trial leases that requests may claim.

use std::{sync::Arc, time::Duration};

use breaker_core::{
    BreakerPolicy, Circuit, Mix, PopId, Timestamp, Version,
    admission::{Limits, LocalCircuit, Shares, retry_after},
    breaker::StateName,
};
use rampmeter_api::convert::decision::Decision;

use crate::admit::{lease::Lease, refusal::RefusalReason};

/// The rule for requests to one backend. Swapped as a whole when something changes.
#[derive(Debug, Clone, PartialEq)]
pub struct AdmissionRule {
    /// The rule for requests.
    pub rule: Rule,
    /// The decision behind it.
    pub version: Version,
    /// The demand's mix of priorities: where a share cuts.
    pub mix: Mix,
    /// SHADOW: requests that the rule refuses are counted and pass.
    pub shadow: bool,
}

/// A rule for requests.
#[derive(Debug, Clone, PartialEq)]
pub enum Rule {
    /// Let them pass.
    Pass,
    /// Let the smallest of these shares pass.
    Share(Shares),
    /// Admit only requests that claim a trial lease.
    Refuse {
        /// Why.
        reason: RefusalReason,
        /// When the next trial may run, about.
        until: Timestamp,
        /// Length of the ramp that follows.
        ramp: Duration,
        /// Trials to be claimed.
        leases: Vec<Arc<Lease>>,
    },
}

/// The answer for one request.
#[derive(Debug)]
pub(crate) enum Answer<'a> {
    Pass,
    /// Admit within this share, else refuse for this reason.
    Share(f64, RefusalReason),
    /// Admit with one of these leases, else refuse for this reason.
    Trial(&'a [Arc<Lease>], RefusalReason),
    Refuse(RefusalReason),
}

/// Inputs of an [`AdmissionRule`].
#[derive(Debug)]
pub struct Inputs<'a> {
    /// The fleet's decision; `None` if none ever came.
    pub decision: Option<&'a Decision>,
    /// It is recent enough to apply.
    pub fresh: bool,
    /// This agent's POP.
    pub pop: &'a PopId,
    /// The backend's policy.
    pub policy: &'a BreakerPolicy,
    /// This agent's own breaker.
    pub local: &'a Circuit,
    /// Leases of the fleet.
    pub leases: &'a [Arc<Lease>],
    /// The lease of the local breaker.
    pub local_lease: Option<&'a Arc<Lease>>,
    /// The mix of this agent's own requests, used until the fleet's is known.
    pub mix: Mix,
    /// Now.
    pub now: Timestamp,
}

/// The fleet's decision for this POP: the stricter of the fleet's and the POP's circuit.
pub fn ruling<'a>(decision: &'a Decision, pop: &PopId, now: Timestamp) -> &'a Circuit {
    decision.for_pop(pop).circuit(now)
}

impl AdmissionRule {
    /// Everything passes.
    pub fn pass() -> Self {
        Self {
            rule: Rule::Pass,
            version: Version::default(),
            mix: Mix::default(),
            shadow: false,
        }
    }

    /// The strictest of all inputs. An override applies until it expires, also while the
    /// control plane is away, since an operator set it deliberately.
    pub fn of(inputs: &Inputs<'_>) -> Self {
        let decision = inputs.decision;
        let configured = inputs.policy.mode;
        let mode = decision.map_or(configured, |d| d.mode(configured, inputs.now));
        let for_pop = decision.map(|d| d.for_pop(inputs.pop).with_fresh(inputs.fresh));
        let local = LocalCircuit::new(inputs.local, inputs.policy.ramp_duration);
        let limits = Limits::of(mode, for_pop, Some(local), inputs.now);
        let rule = match limits.shut {
            Some(shut) => Rule::Refuse {
                reason: shut.reason,
                until: shut.until,
                ramp: shut.ramp,
                leases: inputs.free_leases(shut.reason),
            },
            None if limits.shares.is_empty() => Rule::Pass,
            None => Rule::Share(limits.shares),
        };
        Self {
            version: decision.map_or_else(Version::default, |decision| decision.version),
            mix: match decision.map(|decision| decision.mix) {
                Some(mix) if mix != Mix::default() => mix,
                _ if matches!(rule, Rule::Share(_)) => inputs.mix,
                // Without a share, the mix is not used.
                _ => Mix::default(),
            },
            rule,
            shadow: limits.shadow,
        }
    }

    /// The same with a throttle of at most this `share`, of a demand with this `mix`.
    pub(crate) fn throttled(mut self, share: f64, mix: Mix) -> Self {
        let shares = match self.rule {
            Rule::Pass => Shares::default(),
            Rule::Share(shares) => shares,
            Rule::Refuse { .. } => return self,
        };
        let throttle = Some(shares.throttle.unwrap_or(1.0).min(share));
        self.rule = Rule::Share(Shares { throttle, ..shares });
        self.mix = mix;
        self
    }

    /// Whether it admits trials only.
    pub fn is_shut(&self) -> bool {
        matches!(self.rule, Rule::Refuse { .. }) && !self.shadow
    }

    /// `planned`: a plan that is fresh sends the request here.
    pub(crate) fn answer(&self, now: Timestamp, planned: bool) -> Answer<'_> {
        match &self.rule {
            Rule::Pass => Answer::Pass,
            Rule::Share(shares) => match shares.smallest(now, planned) {
                None => Answer::Pass,
                Some((share, reason)) => Answer::Share(share, reason),
            },
            Rule::Refuse { reason, leases, .. } if leases.is_empty() => Answer::Refuse(*reason),
            Rule::Refuse { reason, leases, .. } => Answer::Trial(leases, *reason),
        }
    }

    /// The same while a learned limit stands for the throttle.
    pub(crate) fn answer_without_throttle(&self, now: Timestamp, planned: bool) -> Answer<'_> {
        let Rule::Share(shares) = &self.rule else {
            return self.answer(now, planned);
        };
        let ramps = Shares {
            throttle: None,
            ..*shares
        };
        ramps
            .smallest(now, planned)
            .map_or(Answer::Pass, |(share, reason)| Answer::Share(share, reason))
    }

    /// Share of requests that pass at `now`, 0 to 1.
    pub(crate) fn share(&self, now: Timestamp, planned: bool) -> f64 {
        match self.answer(now, planned) {
            _ if self.shadow => 1.0,
            Answer::Pass => 1.0,
            Answer::Share(share, _) => share,
            Answer::Trial(..) | Answer::Refuse(_) => 0.0,
        }
    }

    /// Share of requests that pass at `now` without a plan, 0 to 1.
    pub fn admission(&self, now: Timestamp) -> f64 {
        self.share(now, false)
    }

    /// The throttle, if it cuts: the fleet's, or without a control plane the agent's own.
    pub fn throttle(&self) -> Option<f64> {
        match &self.rule {
            Rule::Share(shares) => shares.throttle,
            Rule::Pass | Rule::Refuse { .. } => None,
        }
    }

    /// The state in effect for this agent's requests. `local` is its own breaker's.
    pub fn state(&self, local: StateName) -> StateName {
        match &self.rule {
            Rule::Pass | Rule::Share(_) => StateName::Closed,
            Rule::Refuse { reason, .. } => match reason {
                RefusalReason::HalfOpen => StateName::HalfOpen,
                RefusalReason::Local => local,
                RefusalReason::Open
                | RefusalReason::Override
                | RefusalReason::Ramp
                | RefusalReason::Throttle
                | RefusalReason::QueueTimeout
                | RefusalReason::Limit => StateName::Open,
            },
        }
    }

    /// The fleet or the POP decided it, not the local breaker.
    pub fn by_fleet(&self) -> bool {
        match &self.rule {
            Rule::Pass => true,
            Rule::Share(shares) => shares.local.is_none(),
            Rule::Refuse { reason, .. } => *reason != RefusalReason::Local,
        }
    }

    /// Time until the next trial and this client's place in the ramp behind
    /// it. `dice` is uniform in [0, 1).
    pub(crate) fn retry_after(&self, reason: RefusalReason, now: Timestamp, dice: f64) -> Duration {
        match (&self.rule, reason) {
            (_, RefusalReason::Limit) | (Rule::Pass, _) => retry_after::soon(dice),
            (Rule::Share(shares), _) => retry_after::over_share(shares, reason, now, dice),
            (Rule::Refuse { until, ramp, .. }, _) => {
                retry_after::while_shut(now.until(*until), *ramp, dice)
            }
        }
    }
}

impl Inputs<'_> {
    /// The unclaimed leases of the breaker that refuses for `reason`.
    fn free_leases(&self, reason: RefusalReason) -> Vec<Arc<Lease>> {
        let leases = match (reason, self.local, self.local_lease) {
            (RefusalReason::Open | RefusalReason::HalfOpen, ..) => self.leases,
            (RefusalReason::Local, Circuit::HalfOpen { .. }, Some(lease)) => {
                std::slice::from_ref(lease)
            }
            _ => &[],
        };
        let free = leases.iter().filter(|lease| lease.is_free());
        free.cloned().collect()
    }
}
