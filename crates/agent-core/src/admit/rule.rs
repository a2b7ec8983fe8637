//! The precomputed rule by which an agent admits requests to one backend. It combines the limits
//! from [`fleet_rules::admission`] with the trial leases that requests may claim.

use std::{sync::Arc, time::Duration};

use fleet_rules::{
    BreakerPolicy, Circuit, Mix, PopId, Timestamp, Version,
    admission::{Limits, LocalCircuit, Shares, retry_after},
    breaker::StateName,
};
use rampmeter_api::convert::decision::Decision;

use crate::admit::{lease::Lease, rejection::RejectionReason};

/// The rule that decides which requests are admitted to one backend. The whole rule is replaced
/// when a breaker or another of its inputs changes.
#[derive(Debug, Clone, PartialEq)]
pub struct AdmissionRule {
    /// Whether the backend admits all requests, a share of them, or only trial requests.
    pub rule: Rule,
    /// The version of the control plane's decision from which this admission rule was computed.
    pub version: Version,
    /// The fraction of incoming requests that has each priority. These fractions determine which
    /// priorities are rejected when only some requests are admitted.
    pub mix: Mix,
    /// Whether SHADOW mode is on, in which requests that the rule would reject are counted but
    /// still forwarded.
    pub shadow: bool,
}

/// Which requests are admitted to a backend.
#[derive(Debug, Clone, PartialEq)]
pub enum Rule {
    /// Admit all requests.
    Pass,
    /// Admit only a share of the requests. If several limits apply, such as a throttle and the
    /// gradual ramp-up after a recovery, the smallest share is used.
    Share(Shares),
    /// Reject all requests, except for trial requests that test whether the backend has recovered.
    /// A request becomes a trial by claiming one of the `leases`.
    Refuse {
        /// The rejection reason for every request that is not admitted as a trial request.
        reason: RejectionReason,
        /// The approximate time at which the next trial request may test whether the backend has
        /// recovered.
        until: Timestamp,
        /// The time over which traffic is gradually restored after a trial request succeeds.
        ramp: Duration,
        /// The available trial leases. Each lets one request through to test whether the backend
        /// has recovered.
        leases: Vec<Arc<Lease>>,
    },
}

/// How the admission rule treats a request at a given moment.
#[derive(Debug)]
pub(crate) enum Treatment<'a> {
    Pass,
    /// Admit only the given share of requests (0 to 1), and reject the rest with the given reason.
    Share(f64, RejectionReason),
    /// Admit the request as a recovery trial if it can claim one of the given leases. If it cannot,
    /// reject it with the given reason.
    Trial(&'a [Arc<Lease>], RejectionReason),
    Refuse(RejectionReason),
}

/// The inputs from which an [`AdmissionRule`] is computed.
#[derive(Debug)]
pub struct Inputs<'a> {
    /// The control plane's latest decision on the backend's breaker state and throttle, or `None`
    /// if no decision was ever received.
    pub decision: Option<&'a Decision>,
    /// Whether the control plane has confirmed `decision` recently enough for the decision to count
    /// as up to date.
    pub fresh: bool,
    /// The point of presence (POP) in which this agent runs.
    pub pop: &'a PopId,
    /// The backend's breaker policy.
    pub policy: &'a BreakerPolicy,
    /// The state of this agent's local breaker.
    pub local: &'a Circuit,
    /// The leases that the control plane has granted. Each permits one trial request, which tests
    /// whether the backend has recovered.
    pub leases: &'a [Arc<Lease>],
    /// The lease, if any, with which this agent's local breaker permits one trial request to test
    /// whether the backend has recovered.
    pub local_lease: Option<&'a Arc<Lease>>,
    /// The share of each priority in this agent's own requests. These shares decide which
    /// priorities are shed until the control plane sends the fleet-wide shares.
    pub mix: Mix,
    /// The current time.
    pub now: Timestamp,
}

/// Returns the breaker state that applies to this POP. A backend has a fleet-wide breaker and may
/// have one for this POP, and the stricter of the two applies.
pub fn ruling<'a>(decision: &'a Decision, pop: &PopId, now: Timestamp) -> &'a Circuit {
    decision.for_pop(pop).circuit(now)
}

impl AdmissionRule {
    /// Returns a rule that admits all requests.
    pub fn pass() -> Self {
        Self {
            rule: Rule::Pass,
            version: Version::default(),
            mix: Mix::default(),
            shadow: false,
        }
    }

    /// Builds a backend's admission rule from the strictest of the limits in `inputs`. An
    /// operator's override applies until it expires, even while the control plane is unreachable,
    /// because the operator set it deliberately.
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
                // Each priority's share of the traffic (the mix) is needed only to choose which
                // requests to shed, so omit it if the rule admits all requests or none.
                _ => Mix::default(),
            },
            rule,
            shadow: limits.shadow,
        }
    }

    /// Returns this rule, changed to admit at most `share` of the requests. `mix` gives each
    /// priority's share of the requests, which determines the priorities that are shed.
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

    /// Returns whether this rule rejects every request except trial requests, as it does while a
    /// breaker is open. Always `false` in shadow mode, where nothing is really rejected.
    pub fn is_shut(&self) -> bool {
        matches!(self.rule, Rule::Refuse { .. }) && !self.shadow
    }

    /// Returns whether this rule admits a request, rejects it, admits only a share of requests, or
    /// admits only trial requests. `planned` means that an up-to-date failover plan sends the
    /// request to this backend.
    pub(crate) fn treatment(&self, now: Timestamp, planned: bool) -> Treatment<'_> {
        match &self.rule {
            Rule::Pass => Treatment::Pass,
            Rule::Share(shares) => match shares.smallest(now, planned) {
                None => Treatment::Pass,
                Some((share, reason)) => Treatment::Share(share, reason),
            },
            Rule::Refuse { reason, leases, .. } if leases.is_empty() => Treatment::Refuse(*reason),
            Rule::Refuse { reason, leases, .. } => Treatment::Trial(leases, *reason),
        }
    }

    /// Evaluates the admission rule for one request, ignoring the throttle that limits the share of
    /// admitted requests. This is used while a learned concurrency limit protects the backend in
    /// place of the throttle.
    pub(crate) fn treatment_without_throttle(
        &self,
        now: Timestamp,
        planned: bool,
    ) -> Treatment<'_> {
        let Rule::Share(shares) = &self.rule else {
            return self.treatment(now, planned);
        };
        let ramps = Shares {
            throttle: None,
            ..*shares
        };
        ramps
            .smallest(now, planned)
            .map_or(Treatment::Pass, |(share, reason)| {
                Treatment::Share(share, reason)
            })
    }

    /// Returns the share of requests admitted at `now`, from 0 to 1.
    pub(crate) fn share(&self, now: Timestamp, planned: bool) -> f64 {
        match self.treatment(now, planned) {
            _ if self.shadow => 1.0,
            Treatment::Pass => 1.0,
            Treatment::Share(share, _) => share,
            Treatment::Trial(..) | Treatment::Refuse(_) => 0.0,
        }
    }

    /// Returns the share of requests admitted at `now` when no failover plan applies, from 0 to 1.
    pub fn admission(&self, now: Timestamp) -> f64 {
        self.share(now, false)
    }

    /// Returns the share of requests that the overload throttle admits, or `None` if no throttle is
    /// active. The control plane normally sets the share. Without a control plane, the agent
    /// computes the share itself.
    pub fn throttle(&self) -> Option<f64> {
        match &self.rule {
            Rule::Share(shares) => shares.throttle,
            Rule::Pass | Rule::Refuse { .. } => None,
        }
    }

    /// Returns the breaker state that applies to this agent's requests. `local` is the state of the
    /// agent's local breaker.
    pub fn state(&self, local: StateName) -> StateName {
        match &self.rule {
            Rule::Pass | Rule::Share(_) => StateName::Closed,
            Rule::Refuse { reason, .. } => match reason {
                RejectionReason::HalfOpen => StateName::HalfOpen,
                RejectionReason::Local => local,
                RejectionReason::Open
                | RejectionReason::Override
                | RejectionReason::Ramp
                | RejectionReason::Throttle
                | RejectionReason::QueueTimeout
                | RejectionReason::WriteRegion
                | RejectionReason::Limit => StateName::Open,
            },
        }
    }

    /// Returns whether this admission rule comes from a breaker that the control plane runs
    /// (fleet-wide or for this POP), rather than from the agent's local breaker.
    pub fn by_fleet(&self) -> bool {
        match &self.rule {
            Rule::Pass => true,
            Rule::Share(shares) => shares.local.is_none(),
            Rule::Refuse { reason, .. } => *reason != RejectionReason::Local,
        }
    }

    /// Returns the Retry-After for a rejected request. While the breaker is open, this is the time
    /// until the next trial request plus a random part of the recovery ramp, so that clients return
    /// gradually. `dice` is a uniformly distributed random number in `[0, 1)`.
    pub(crate) fn retry_after(
        &self,
        reason: RejectionReason,
        now: Timestamp,
        dice: f64,
    ) -> Duration {
        match (&self.rule, reason) {
            (_, RejectionReason::Limit) | (Rule::Pass, _) => retry_after::soon(dice),
            (Rule::Share(shares), _) => retry_after::over_share(shares, reason, now, dice),
            (Rule::Refuse { until, ramp, .. }, _) => {
                retry_after::while_shut(now.until(*until), *ramp, dice)
            }
        }
    }
}

impl Inputs<'_> {
    /// Returns the unclaimed leases, each of which permits one trial request to test whether the
    /// backend has recovered. `reason` selects whether the leases come from the control plane or
    /// from the agent's local breaker.
    fn free_leases(&self, reason: RejectionReason) -> Vec<Arc<Lease>> {
        let leases = match (reason, self.local, self.local_lease) {
            (RejectionReason::Open | RejectionReason::HalfOpen, ..) => self.leases,
            (RejectionReason::Local, Circuit::HalfOpen { .. }, Some(lease)) => {
                std::slice::from_ref(lease)
            }
            _ => &[],
        };
        let free = leases.iter().filter(|lease| lease.is_free());
        free.cloned().collect()
    }
}
