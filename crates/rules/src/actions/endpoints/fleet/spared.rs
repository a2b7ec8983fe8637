//! Tells operators why the fleet has not ejected an outlier.

use std::collections::BTreeMap;

use super::{Ejections, Scope};
use crate::{
    endpoints::{
        ejection::Ejection,
        outliers::NearMiss,
        outliers::{Outlier, Peers, Successes},
    },
    rules::Exception,
};

/// Why an outlier is not ejected for the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Spared {
    /// The service's settings turn ejection off.
    Disabled,
    /// An exception applies.
    By(Exception),
    /// The decision is still to come, or is left to each agent.
    Undecided,
}

impl Ejections {
    /// Returns all endpoints that have many faults, and that an exception keeps in use at every POP.
    pub fn near_misses(&self, peers: &Peers<'_>) -> Vec<NearMiss> {
        let spared = self.spared(peers);
        let outliers = spared.values().filter_map(|(outlier, why)| match *why {
            Spared::By(exception) => Some(NearMiss {
                key: outlier.key,
                own: outlier.own,
                exception,
            }),
            Spared::Disabled | Spared::Undecided => None,
        });
        let others = peers
            .near_misses()
            .into_iter()
            .filter(|one| !spared.contains_key(&one.key) && self.out(one.key).is_none());
        outliers.chain(others).collect()
    }

    /// Returns the outliers that no POP avoids, by the hashes of their addresses.
    pub fn spared(&self, peers: &Peers<'_>) -> BTreeMap<u64, (Outlier, Spared)> {
        let is_disabled = peers.settings.consecutive_failures == 0;
        let defaults = Ejection::default();
        let peers = &Peers {
            settings: if is_disabled {
                &defaults
            } else {
                peers.settings
            },
            ..*peers
        };
        let mut all = BTreeMap::new();
        self.each_outlier(peers, Successes::Known, |is_counted, outlier| {
            let known = self.endpoints.get(&outlier.key);
            let why = match Scope::of(peers, is_counted, &outlier) {
                _ if known.is_some_and(|one| one.is_out()) => return,
                _ if is_disabled => Spared::Disabled,
                _ if known.is_some_and(|one| one.is_tolerated(&outlier, peers.settings)) => {
                    Spared::By(Exception::Needed)
                }
                Err(exception) => Spared::By(exception),
                Ok(scope) if !self.has_room(peers, &outlier, &scope) => {
                    Spared::By(Exception::MaxEjection)
                }
                Ok(_) => Spared::Undecided,
            };
            all.entry(outlier.key).or_insert((outlier, why));
        });
        all
    }
}
