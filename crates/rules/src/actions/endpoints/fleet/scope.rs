//! Decides who must avoid an outlier: nobody but the agents that found out for themselves, some
//! POPs, or the whole fleet.

use std::collections::BTreeSet;

use crate::{
    PopId,
    diagnosis::{
        comparison::Share,
        locate::{Action, Axis, CONFIRMED_BY, Slice, from_rate, locate},
    },
    endpoints::{
        ejection::EjectionReason,
        outliers::{
            LEAST_SHARE, Outlier, Peers,
            counts::{self, Seen},
        },
    },
    rules::Exception,
};

/// The number of POPs whose agreement shows that the fault is the endpoint's own. Two POPs may share
/// a broken network path.
const POPS_FOR_ALL: usize = 3;

/// The log-likelihood ratio at which a POP counts as doing better at the endpoint than others.
const SPARED: f64 = 4.0;

/// The POPs that avoid an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Scope {
    /// The POPs that have seen the fault.
    pub pops: BTreeSet<PopId>,
    /// Whether the other POPs avoid the endpoint too.
    pub is_everywhere: bool,
}

impl Scope {
    /// Returns whether the agents of `pop` avoid the endpoint.
    pub fn includes(&self, pop: &PopId) -> bool {
        self.is_everywhere || self.pops.contains(pop)
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        self.is_everywhere || other.is_everywhere || !self.pops.is_disjoint(&other.pops)
    }

    /// Returns the scope of an outlier that was found among the POPs that `is_counted` accepts, or
    /// the exception if one agent explains its faults.
    pub(super) fn of(
        peers: &Peers<'_>,
        is_counted: &dyn Fn(&PopId) -> bool,
        outlier: &Outlier,
    ) -> Result<Self, Exception> {
        let all = peers.seen(is_counted);
        let Some(mut own) = all.into_iter().find(|seen| seen.member.key == outlier.key) else {
            return Ok(Self::default());
        };
        // Other agents' slow requests must not confirm one agent's failures.
        if outlier.reason == EjectionReason::FailsMoreOften {
            own = own.without_delays();
        }
        let agents = own
            .faults_from(outlier.onset)
            .iter()
            .map(|fault| fault.agent);
        let (slice, _) = Slice::of_worst(Axis::Agent, agents, 1, own.at_best(outlier.onset));
        match locate(Action::Eject, slice, from_rate(LEAST_SHARE)) {
            Some(exception) if exception.decides() => Err(exception),
            _ => Ok(Self::find(&own, outlier)),
        }
    }

    fn find(own: &Seen<'_>, outlier: &Outlier) -> Self {
        let onset = outlier.onset;
        let at = |pop: &PopId| own.at(|other| other == pop);
        let by_pop = own
            .pops()
            .filter_map(|pop| Some((pop, at(pop)?.at_best(onset))));
        let mut failing = Vec::from_iter(by_pop.filter(|(_, share)| share.bad > 0.0));
        failing.sort_by(|(_, a), (_, b)| b.bad.total_cmp(&a.bad));
        let Some(&(_, worst)) = failing.first() else {
            return Self::default();
        };
        failing.retain(|(_, share)| !is_spared(*share, worst));
        let together = counts::sum(failing.iter().map(|(_, share)| *share));
        if together.bad - worst.bad < CONFIRMED_BY {
            failing.truncate(1);
        }
        let pops = BTreeSet::from_iter(failing.iter().map(|(pop, _)| (*pop).clone()));
        let others = own.at(|pop| !pops.contains(pop));
        let is_disputed = others.is_some_and(|seen| is_spared(seen.at_worst(onset), together));
        Self {
            is_everywhere: pops.len() >= POPS_FOR_ALL && !is_disputed,
            pops,
        }
    }
}

fn is_spared(own: Share, failing: Share) -> bool {
    failing.evidence(own, 0.0) >= SPARED
}
