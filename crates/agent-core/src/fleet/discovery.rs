//! Decides which endpoint list a backend with service discovery uses. The discovery sources
//! themselves run in the gateway agent.
//!
//! * If the source returns a list, even an empty one, that list is used.
//! * If the source has no list yet, or does not know the name, the fleet file's `endpoints` are
//!   used.
//! * If the source is unreachable or denies access, its last list is used. After 5 minutes, or once
//!   all of those endpoints fail, the fleet file's endpoints are used instead. An endpoint without
//!   TLS leaves that list when a connection to it fails, because its address may be reassigned.

use std::{net::SocketAddr, time::Duration};

use fleet_config::{Endpoint, Scheme};
use fleet_rules::{BackendName, Timestamp};
use rampmeter_api::v1;

use crate::{clock, fleet::control::Control};

/// How long a discovered endpoint list stays in use after its source has become unreachable.
const STALE_FOR: Duration = Duration::from_mins(5);

/// The longest time that it takes to notice that a source is unreachable. An endpoint that failed
/// during this time may have been removed without the agent's knowledge.
const NOTICED_WITHIN: Duration = Duration::from_secs(35);

/// How often the number of a backend's discovered endpoints is reported to the control plane while
/// that number stays the same.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// The result of querying a service discovery source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Finding {
    /// The sorted list of endpoints to send requests to, which may be empty.
    Listed(Vec<Endpoint>),
    /// The service discovery source responded, but has no usable endpoint list. The string gives
    /// the reason.
    Unusable(String),
    /// The service discovery source is unreachable or denies access, so the endpoints are unknown.
    /// The string gives the reason.
    Unreachable(String),
}

impl Finding {
    /// Builds a sorted endpoint list from socket addresses.
    pub fn of(scheme: Scheme, addresses: impl IntoIterator<Item = SocketAddr>) -> Self {
        let endpoints = addresses.into_iter().map(|address| Endpoint {
            scheme,
            host: address.ip().to_string(),
            port: address.port(),
        });
        let mut endpoints = Vec::from_iter(endpoints);
        endpoints.sort_unstable();
        endpoints.dedup();
        Self::Listed(endpoints)
    }
}

/// The service discovery state of one backend.
#[derive(Debug)]
pub struct Discovery {
    /// A human-readable description of the discovery source.
    pub source: String,
    /// The discovered endpoints, or `None` if the fleet file's endpoints are used.
    pub list: Option<Vec<Endpoint>>,
    /// The reason why service discovery has no up-to-date endpoint list, or `None` if discovery is
    /// working.
    pub problem: Option<String>,
    /// When the service discovery source became unreachable, or `None` while it is reachable.
    pub stale_since: Option<Timestamp>,
    /// The number of discovered endpoints that was last reported to the control plane, and the time
    /// of that report.
    reported: Option<(usize, Timestamp)>,
}

impl Discovery {
    /// Creates a backend's service discovery state, with no endpoint list yet. `source` describes
    /// the discovery source.
    pub fn new(source: String) -> Self {
        Self {
            source,
            list: None,
            problem: None,
            stale_since: None,
            reported: None,
        }
    }

    fn learn(&mut self, finding: Finding, now: Timestamp) {
        (self.list, self.problem, self.stale_since) = match finding {
            Finding::Listed(list) => (Some(list), None, None),
            Finding::Unusable(why) => (None, Some(why), None),
            Finding::Unreachable(why) => {
                (self.list.take(), Some(why), self.stale_since.or(Some(now)))
            }
        };
    }

    /// Drops the last endpoint list of an unreachable discovery source, once the list is too old or
    /// all its endpoints fail. Returns whether the list was dropped.
    fn expire(&mut self, all_fail: impl FnOnce() -> bool, now: Timestamp) -> bool {
        let Some(since) = self.stale_since else {
            return false;
        };
        self.list
            .take_if(|list| now.since(since) >= STALE_FOR || (!list.is_empty() && all_fail()))
            .is_some()
    }

    /// Removes `failed` endpoints from the last list. If none is left, the list is dropped, so that
    /// the fleet file's endpoints are used.
    fn remove(&mut self, failed: &[Endpoint]) {
        if let Some(list) = &mut self.list {
            list.retain(|endpoint| !failed.contains(endpoint));
        }
        self.list.take_if(|list| list.is_empty());
    }

    /// Returns a sentence that says why service discovery is failing for `backend` and which
    /// endpoints are used meanwhile, or `None` if discovery is working.
    pub(crate) fn sentence(&self, backend: &BackendName) -> Option<String> {
        let used = if self.list.is_some() {
            "the last discovered endpoints"
        } else {
            "the fleet file's endpoints"
        };
        Some(format!(
            "{backend} uses {used}; {}: {}",
            self.source,
            self.problem.as_ref()?
        ))
    }
}

impl Control {
    /// Starts service discovery for a backend, or stops it if `discovery` is `None`.
    pub fn set_discovery(&mut self, name: &BackendName, discovery: Option<Discovery>) {
        match discovery {
            Some(discovery) => self.discovery.insert(name.clone(), discovery),
            None => self.discovery.remove(name),
        };
        self.apply_list(name);
    }

    pub fn discovered(&mut self, name: &BackendName, finding: Finding) {
        let Some(discovery) = self.discovery.get_mut(name) else {
            return;
        };
        let before = discovery.sentence(name);
        discovery.learn(finding, self.clock.now());
        match discovery.sentence(name) {
            after if after == before => {}
            Some(problem) => tracing::warn!("{problem}"),
            None => tracing::info!(
                "service discovery for {name} works again; {}",
                discovery.source
            ),
        }
        self.apply_list(name);
    }

    pub fn expire_lists(&mut self) {
        let now = self.clock.now();
        let mut expired = Vec::new();
        for (name, discovery) in &mut self.discovery {
            let state = self.backends.get(name);
            let addresses = state.map(|state| &state.backend.shared.addresses);
            let all_fail = || addresses.is_some_and(|all| all.all_fail(clock::instant()));
            if discovery.expire(all_fail, now) {
                tracing::warn!("{}", discovery.sentence(name).unwrap_or_default());
                expired.push(name.clone());
            }
            let is_stale = discovery.stale_since.is_some() && discovery.list.is_some();
            let failed = addresses
                .filter(|_| is_stale)
                .map(|all| all.failed_plain_endpoints(NOTICED_WITHIN, clock::instant()))
                .unwrap_or_default();
            if !failed.is_empty() {
                discovery.remove(&failed);
                let endpoints = Vec::from_iter(failed.iter().map(Endpoint::to_string));
                tracing::warn!(
                    ?endpoints,
                    "dropping endpoints that failed and may be reassigned; {}",
                    discovery.sentence(name).unwrap_or_default()
                );
                expired.push(name.clone());
            }
        }
        expired.iter().for_each(|name| self.apply_list(name));
    }

    /// Makes the backend use the endpoints that service discovery has found, or the fleet file's
    /// endpoints if there is no discovered list.
    pub(super) fn apply_list(&mut self, name: &BackendName) {
        let list = self
            .discovery
            .get(name)
            .and_then(|discovery| discovery.list.as_deref());
        let addresses = self
            .backends
            .get(name)
            .map(|state| &state.backend.shared.addresses);
        if addresses.is_some_and(|addresses| addresses.set_discovered(list)) {
            tracing::info!(backend = %name, discovered = list.map(<[_]>::len), "the backend's endpoints have changed");
            self.apply_health(name);
        }
    }

    /// Returns the due reports of how many endpoints service discovery has found. Only backends
    /// whose capacity is configured per endpoint are reported, because only their capacity depends
    /// on that number.
    pub(super) fn endpoint_reports(&mut self, now: Timestamp) -> Vec<v1::EndpointsReport> {
        let table = self.table.load();
        let due = self.discovery.iter_mut().filter_map(|(name, discovery)| {
            table.fleet().backend(name)?.capacity_rps_per_endpoint?;
            let count = discovery
                .list
                .as_ref()
                .filter(|_| discovery.stale_since.is_none())?
                .len();
            if discovery
                .reported
                .is_some_and(|(last, at)| last == count && now.since(at) < REPORT_EVERY)
            {
                return None;
            }
            discovery.reported = Some((count, now));
            let report = v1::EndpointsReport {
                backend: name.to_string(),
                ready_endpoints: u32::try_from(count).ok()?,
            };
            Some(report)
        });
        due.collect()
    }

    /// Returns descriptions of everything that the fleet file requires but this agent lacks.
    pub fn problems(&self) -> Vec<String> {
        let lists = self
            .discovery
            .iter()
            .filter_map(|(name, discovery)| discovery.sentence(name));
        let deleted = self.backends.iter().filter_map(|(name, state)| {
            let endpoint = state.backend.shared.addresses.deleted_name()?;
            Some(format!(
                "{name} uses the last addresses of {endpoint}, whose DNS name no longer exists"
            ))
        });
        let proxy = *self.extension.lock();
        let of_proxy = proxy.map(|proxy| proxy.problems(&self.table.load()));
        of_proxy
            .into_iter()
            .flatten()
            .chain(lists)
            .chain(deleted)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_stale_list(endpoints: usize) -> Discovery {
        let mut discovery = Discovery::new("SRV a".to_owned());
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "192.0.2.1".to_owned(),
            port: 80,
        };
        discovery.learn(
            Finding::Listed(vec![endpoint; endpoints]),
            Timestamp::default(),
        );
        assert!(
            !discovery.expire(|| true, Timestamp::default() + 9 * STALE_FOR),
            "it is fresh"
        );
        for at in [0, 200_000] {
            discovery.learn(
                Finding::Unreachable("away".to_owned()),
                Timestamp::from_millis(at),
            );
        }
        discovery
    }

    #[test]
    fn a_stale_list_loses_its_failed_endpoints_and_ends_with_the_last() {
        let mut discovery = with_stale_list(2);
        let list = discovery.list.as_mut().unwrap();
        list[1].port = 81;
        let all = list.clone();
        discovery.remove(&all[..1]);
        assert_eq!(discovery.list.as_deref(), Some(&all[1..]));
        discovery.remove(&all[1..]);
        assert_eq!(discovery.list, None);
    }

    #[test]
    fn a_stale_list_is_used_for_five_minutes_or_until_all_of_it_fails() {
        let [before, after] = [299_000, 300_000].map(Timestamp::from_millis);
        for (endpoints, all_fail, now, expires) in [
            (1, false, before, false),
            (1, false, after, true),
            (1, true, before, true),
            (0, true, before, false),
            (0, true, after, true),
        ] {
            let mut discovery = with_stale_list(endpoints);
            assert_eq!(discovery.expire(|| all_fail, now), expires);
            assert_eq!(discovery.list.is_none(), expires);
        }
    }
}
