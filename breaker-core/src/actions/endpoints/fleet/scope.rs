//! Decides who must avoid an outlier: nobody but the agents that found out for themselves, some
//! POPs, or the whole fleet.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    PopId,
    diagnosis::comparison::Share,
    endpoints::{
        ejection::EjectionReason,
        outliers::{
            LEAST_SHARE, Outlier, Peers,
            counts::{self, Seen},
        },
    },
    rules::{Exception, Overruled},
    traffic::Fault,
};

/// The number of faults that must remain without the agent, client, URL or POP that has the most.
const CONFIRMED_BY: f64 = 2.0;

/// The number of POPs whose agreement shows that the fault is the endpoint's own. Two POPs may share
/// a broken network path.
const POPS_FOR_ALL: usize = 3;

/// The log-likelihood ratio at which a POP counts as doing better at the endpoint than others.
const SPARED: f64 = 4.0;

/// A client or URL with at least this share of the served requests is the service's normal traffic,
/// such as a CDN or `/graphql`.
const MOST_TRAFFIC: f64 = 0.9;

/// The POPs that avoid an endpoint.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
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
    /// the exception if one agent, client or URL explains its faults.
    pub(super) fn of(
        peers: &Peers<'_>,
        is_counted: &dyn Fn(&PopId) -> bool,
        outlier: &Outlier,
    ) -> Result<Self, Exception> {
        let mut all = peers.seen(is_counted);
        // Other agents' slow requests must not confirm one agent's failures.
        if outlier.reason == EjectionReason::FailsMoreOften {
            all = all.into_iter().map(Seen::without_delays).collect();
        }
        let Some(own) = all.iter().find(|seen| seen.key == outlier.key) else {
            return Ok(Self::default());
        };
        match single_source(own, &all, outlier, peers.has_affinity) {
            Some(exception) => Err(exception),
            None => Ok(Self::find(own, outlier)),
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

/// Returns an exception if the endpoint would not be bad without the agent, the client or the URL that
/// has the most faults.
fn single_source(
    own: &Seen<'_>,
    all: &[Seen<'_>],
    outlier: &Outlier,
    sticky: bool,
) -> Option<Exception> {
    let faults = own.faults_from(outlier.onset);
    let counted = own.at_best(outlier.onset);
    // Returns the source with the most faults if the others do not confirm them.
    let culprit = |source: fn(&Fault) -> u64| {
        let (most, count) = most_common(faults.iter().map(source))?;
        let others = (faults.len() - count) as f64;
        let bad = counted.bad * others / faults.len() as f64;
        let remains = bad >= LEAST_SHARE * (bad + counted.all - counted.bad);
        (others < CONFIRMED_BY || !remains).then_some(most)
    };
    let served = Vec::from_iter(all.iter().flat_map(Seen::served_to));
    let is_normal = |part: fn(&(u64, u64)) -> u64, source: u64| {
        let count = served.iter().filter(|one| part(one) == source).count();
        count > 0 && count as f64 >= MOST_TRAFFIC * served.len() as f64
    };
    let client = culprit(|fault| fault.client).filter(|one| sticky || !is_normal(|to| to.0, *one));
    let url = culprit(|fault| fault.url).filter(|one| !is_normal(|to| to.1, *one));
    let mut overruled = Overruled::default();
    overruled.by_any([
        (
            Exception::EjectionOneAgent,
            culprit(|fault| fault.agent).is_some(),
        ),
        (Exception::EjectionOneClient, client.is_some()),
        (Exception::EjectionOneUrl, url.is_some()),
    ]);
    overruled.first
}

fn most_common(values: impl Iterator<Item = u64>) -> Option<(u64, usize)> {
    let mut counts = BTreeMap::new();
    for value in values {
        *counts.entry(value).or_default() += 1;
    }
    counts.into_iter().max_by_key(|(_, count)| *count)
}
