//! Decides where one service's writes go at this agent, and whether they must wait. The code is
//! pure.

use std::{ops::Range, time::Duration};

use fleet_config::model::Service;
use fleet_rules::{Steering, Timestamp, ids::RegionName, moves::Interchangeable};
use rampmeter_api::v1;

/// How long writes wait for a region to pass the role check, or for a control plane's first
/// decisions. That covers a database's graceful switchover. Later writes are rejected at once.
const WAIT_FOR: Duration = Duration::from_secs(5);

/// The longest switch for which writes wait, whatever a control plane asks for.
const LONGEST_SWITCH: Duration = Duration::from_secs(300);

/// Where this agent's knowledge of write regions comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Knowledge {
    /// A control plane has sent its decisions, now or before a restart.
    Fleet,
    /// A control plane may be about to send its decisions.
    Awaited,
    /// The agent has only a bootstrap file, which knows nothing of moves.
    BootstrapFile,
    /// The agent runs without a control plane.
    OwnFile,
}

pub(super) struct Inputs<'a> {
    /// The service's regions in this POP's order of preference.
    pub(super) order: &'a [&'a str],
    pub(super) decision: Option<&'a v1::WriteRegion>,
    pub(super) steering: Option<&'a Steering>,
    pub(super) knowledge: Knowledge,
    /// Whether this kind of agent can run role checks.
    pub(super) checks_roles: bool,
}

/// The reason why writes wait.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Hold {
    Awaited,
    Switch { term: u64 },
    Role,
}

/// One service's settings for writes, and the state of its role check.
#[derive(Debug, Default)]
pub(crate) struct WriteState {
    /// `None` if the service has no write region.
    interchangeable: Option<Interchangeable>,
    needs_approval: bool,
    primary: Option<RegionName>,
    has_role_check: bool,
    claims: Option<v1::RoleClaims>,
    /// The last region that this agent has found to be the only one with the role, since the fleet
    /// last told it the result.
    last_only_claimant: Option<String>,
    /// The current reason to wait, and when the wait has begun and ends.
    hold: Option<(Hold, Range<Timestamp>)>,
}

impl WriteState {
    pub(crate) fn configure(&mut self, service: &Service) {
        let has_write_region = service.has_write_region();
        self.interchangeable = has_write_region.then(|| service.interchangeable_unasked());
        self.needs_approval = service.moves_only_by_approval();
        self.primary.clone_from(&service.primary);
        self.has_role_check = has_write_region && service.role_check.is_some();
        if !self.has_role_check {
            (self.claims, self.last_only_claimant) = (None, None);
        }
    }

    pub(super) fn interchangeable(&self) -> Interchangeable {
        self.interchangeable.unwrap_or(Interchangeable::Always)
    }

    pub(super) const fn has_role_check(&self) -> bool {
        self.has_role_check
    }

    pub(super) fn take_fleet_claims(&mut self, claims: v1::RoleClaims) {
        (self.claims, self.last_only_claimant) = (Some(claims), None);
    }

    pub(super) fn take_own_claims(&mut self, claims: v1::RoleClaims) {
        if let Some(only) = claims.only_claimant() {
            self.last_only_claimant = Some(only.to_owned());
        }
        self.claims = Some(claims);
    }

    pub(super) fn forget_claims(&mut self) {
        self.claims = None;
    }

    /// Returns the index of the write region in `inputs.order`. If writes may not go there now, also
    /// returns the time until which they wait.
    pub(super) fn update(
        &mut self,
        inputs: &Inputs<'_>,
        now: Timestamp,
    ) -> (Option<usize>, Option<Timestamp>) {
        let Some(region) = self.interchangeable.and_then(|_| self.region(inputs, now)) else {
            self.hold = None;
            return (None, None);
        };
        let at = inputs.order.iter().position(|one| *one == region);
        let switch = inputs.decision.and_then(v1::WriteRegion::running_switch);
        let hold = match (inputs.knowledge, switch) {
            (Knowledge::BootstrapFile, _) => return (at, Some(Timestamp::default())),
            (Knowledge::Awaited, _) => Some((Hold::Awaited, WAIT_FOR)),
            (Knowledge::Fleet, Some(switch)) => {
                let longest = switch.longest().min(LONGEST_SWITCH) + WAIT_FOR;
                let term = switch.term();
                Some((Hold::Switch { term }, longest))
            }
            _ if self.lacks_role(region, inputs) => Some((Hold::Role, WAIT_FOR)),
            _ => None,
        };
        self.hold = hold.map(|(why, longest)| {
            let ongoing = self.hold.take().filter(|(before, _)| *before == why);
            ongoing.unwrap_or((why, now..now + longest))
        });
        (at, self.hold.as_ref().map(|(_, wait)| wait.end))
    }

    /// Returns how long writes have been held for the current reason.
    pub(super) fn held_for(&self, now: Timestamp) -> Duration {
        (self.hold.as_ref()).map_or(Duration::ZERO, |(_, wait)| now.since(wait.start))
    }

    fn region<'a>(&'a self, inputs: &Inputs<'a>, now: Timestamp) -> Option<&'a str> {
        let first = *inputs.order.first()?;
        let declared = self.primary.as_ref().map(RegionName::as_str);
        if inputs.knowledge == Knowledge::OwnFile {
            // Nobody else could move the writes, unless that needs an operator.
            let claimant = self.last_only_claimant.as_deref();
            let claimant = claimant.filter(|_| !self.needs_approval);
            return claimant.or(declared).or(Some(first));
        }
        if let Some(placement) = inputs.decision.and_then(|one| one.placement.as_ref()) {
            return Some(placement.region_of(first));
        }
        let is_whole = self.needs_approval || self.interchangeable == Some(Interchangeable::Never);
        let serving = |steering: &Steering| steering.serving_region(inputs.order, is_whole, now);
        let at = inputs.steering.map_or(0, serving);
        declared.or(Some(inputs.order[at]))
    }

    /// Returns whether the role check keeps writes from `region`. A former primary may claim the role
    /// again, so an agent that has seen the role elsewhere needs the fleet's word or a sole claim.
    fn lacks_role(&self, region: &str, inputs: &Inputs<'_>) -> bool {
        let was_elsewhere = (self.last_only_claimant.as_deref()).is_some_and(|one| one != region);
        let claims = self.claims.as_ref();
        self.has_role_check
            && claims.map_or(inputs.checks_roles, |all| !all.has(region) || was_elsewhere)
    }
}
