//! Tells operators why the fleet has not ejected an outlier.

use std::collections::BTreeMap;

use super::{Ejections, Scope};
use crate::endpoints::{
    ejection::Ejection,
    outliers::{Outlier, Peers, Successes},
};

/// Why an outlier is not ejected for the fleet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Spared {
    /// The service's settings turn ejection off.
    Disabled,
    /// `max_ejection` is reached.
    AtLimit,
    /// The other endpoints did no better without it.
    Needed,
    /// One agent, client or URL explains its faults.
    OneSource,
    /// The decision is still to come, or is left to each agent.
    Undecided,
}

impl Ejections {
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
                    Spared::Needed
                }
                None => Spared::OneSource,
                Some(scope) if !self.has_room(peers, &outlier, &scope) => Spared::AtLimit,
                Some(_) => Spared::Undecided,
            };
            all.entry(outlier.key).or_insert((outlier, why));
        });
        all
    }
}
