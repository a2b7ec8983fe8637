//! Builds the rows of a backend's endpoints.
//!
//! Agents report requests by IP address, whereas drains and health checks name an endpoint as the
//! fleet file does. An address that is not in the file is taken to belong to a DNS name only if no
//! other name has its port, because the control plane does not resolve names.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use fleet_config::model::{Backend, Endpoint};
use fleet_rules::{
    BackendName,
    shed::ShedKey,
    traffic::{HISTORY, Period, Summary, Table, WINDOW},
};
use rampmeter_api::{
    convert::timestamp,
    v1::{self, EndpointState as State},
};

use super::{Reader, Row, rank, statistics};
use crate::decisions::health_checks;

/// An endpoint that is in use counts as failing from this share and number of failures, for as long
/// as its last failure is within [`WINDOW`].
const FAILING_SHARE: f64 = 0.1;
const FAILING_COUNT: u32 = 5;

/// The states, worst first. A failing endpoint leads, because only it still hurts clients.
const WORST_FIRST: [State; 8] = [
    State::Failing,
    State::Ejected,
    State::Unhealthy,
    State::Returning,
    State::Drained,
    State::Active,
    State::Unknown,
    State::Idle,
];

/// What agents have reported about one address.
#[derive(Default)]
struct Reported {
    summary: Summary,
    has_failed_lately: bool,
}

/// A state with its reason and the time at which it began.
type Condition = (State, String, Option<prost_types::Timestamp>);

impl Reader<'_> {
    /// Returns a row for each of a backend's endpoints that is configured, is ejected or has had
    /// requests, worst first.
    pub(crate) fn endpoints(&self, name: &BackendName) -> Vec<v1::EndpointRow> {
        let Some((_, backend)) = self.fleet.backend(name) else {
            return Vec::new();
        };
        let (period, mut reported) = self.reported(backend);
        let mut ejections = self.ejections(name);
        for address in ejections.keys() {
            reported.entry(address.clone()).or_default();
        }
        let (urls, ambiguous) = urls(backend, reported.keys());
        for address in urls.keys() {
            reported.entry(address.clone()).or_default();
        }
        let configured = self.drained_or_unhealthy(name);
        let rows = reported.into_iter().map(|(address, reported)| {
            let mut row = v1::EndpointRow {
                backend: name.to_string(),
                endpoint: urls.get(&address).cloned().unwrap_or_default(),
                statistics: statistics(&reported.summary, period),
                ..Default::default()
            };
            let decided = configured.get(&row.endpoint).cloned();
            let (state, detail, since) =
                decided.or(ejections.remove(&address)).unwrap_or_else(|| {
                    let (state, detail) = match &row.statistics {
                        Some(of) if reported.has_failed_lately && is_failing(of) => {
                            let detail = format!("{} of {} requests", of.failures, of.requests);
                            (State::Failing, detail)
                        }
                        Some(_) => (State::Active, String::new()),
                        None => self.unreported(period, ambiguous.contains(&address)),
                    };
                    (state, detail, None)
                });
            row.set_state(state);
            (row.address, row.detail, row.state_time) = (address, detail, since);
            row
        });
        let mut rows = Vec::from_iter(rows);
        rows.sort_by_cached_key(Row::rank);
        rows
    }

    /// Says which requests the rows of these backends' endpoints include.
    pub(crate) fn endpoint_coverage(&self, backends: &[&BackendName]) -> v1::Coverage {
        let period = |name: &&BackendName| self.read(name, |table| self.period(table));
        self.coverage(backends.iter().map(period))
    }

    /// Calls `read` with a backend's table, which is empty if no agent has reported anything.
    fn read<T>(&self, name: &BackendName, read: impl Fn(&Table) -> T) -> T {
        let found = self.ctx.traffic.read(name, &read);
        found.unwrap_or_else(|| read(&Table::default()))
    }

    /// Returns the addresses that have had requests.
    fn reported(&self, backend: &Backend) -> (Period, BTreeMap<String, Reported>) {
        let lately = self.now - WINDOW;
        let (period, entries) = self.read(&backend.name, |table| {
            let period = self.period(table);
            let entries = table.endpoints().map(|(key, entry)| {
                let errors = entry.since(lately).errors();
                (key, entry.address(), entry.summary(period.from), errors)
            });
            (period, Vec::from_iter(entries))
        });
        // An agent that does not resolve a name itself reports the hash of that name.
        let hash = |one: &Endpoint| ShedKey::of(one.authority().as_bytes()).bits();
        let by_hash = BTreeMap::from_iter(backend.endpoints.iter().map(|one| (hash(one), one)));
        let mut reported = BTreeMap::<String, Reported>::new();
        for (key, address, summary, errors) in entries {
            let address = address.map(|address| address.to_string());
            if let Some(address) = address.or_else(|| Some(address_of(by_hash.get(&key)?)))
                && summary != Summary::default()
            {
                let one = reported.entry(address).or_default();
                one.summary.merge(&summary);
                one.has_failed_lately |= errors > 0;
            }
        }
        (period, reported)
    }

    /// Returns the conditions of the ejected and returning endpoints, by address.
    fn ejections(&self, name: &BackendName) -> BTreeMap<String, Condition> {
        let listed = self.ctx.ejections.listed(name, self.now).into_iter();
        let conditions = listed.map(|one| {
            let state = if one.is_out {
                State::Ejected
            } else {
                State::Returning
            };
            (one.address, (state, one.detail, Some(timestamp(one.since))))
        });
        conditions.collect()
    }

    /// Returns the conditions of the drained and unhealthy endpoints, by URL.
    fn drained_or_unhealthy(&self, name: &BackendName) -> BTreeMap<String, Condition> {
        let mut all = BTreeMap::new();
        for (url, error) in self.ctx.standbys.endpoint_errors(name) {
            let detail = format!("because it accepts no connections: {error}");
            all.insert(url, (State::Unhealthy, detail, None));
        }
        if let Some(seen) = self.ctx.snapshots.get(name) {
            for (url, unhealthy) in health_checks::unhealthy(&self.fleet.file, name, &seen.figures)
            {
                let views = seen.figures.endpoints.iter();
                let why = health_checks::why(views.filter(|view| view.endpoint == url));
                let location = health_checks::location(&unhealthy);
                let detail = format!("{location}, because its checks fail: {why}");
                all.insert(url, (State::Unhealthy, detail, None));
            }
        }
        for drain in self.drains.iter().filter(|d| d.backend == name.as_str()) {
            let detail = format!("by {}: {}", drain.actor, drain.reason);
            let condition = (State::Drained, detail, drain.update_time);
            all.insert(drain.endpoint.clone(), condition);
        }
        all
    }

    /// Returns the state of an endpoint without reported requests. It is idle only if its requests
    /// would have been reported under its name by now.
    fn unreported(&self, period: Period, is_ambiguous: bool) -> (State, String) {
        let reason = if is_ambiguous {
            "because its addresses are listed without their name"
        } else if !self.unreporting.is_empty() {
            "because some agents do not report by endpoint"
        } else if period.delay > HISTORY {
            "because agents report late"
        } else {
            return (State::Idle, String::new());
        };
        (State::Unknown, reason.to_owned())
    }
}

fn is_failing(statistics: &v1::RequestStatistics) -> bool {
    statistics.failures >= FAILING_COUNT && statistics.failure_rate >= FAILING_SHARE
}

/// Returns a configured endpoint's host and port, written as a reported address would be.
fn address_of(endpoint: &Endpoint) -> String {
    match endpoint.host.parse() {
        Ok(ip) => SocketAddr::new(ip, endpoint.port).to_string(),
        Err(_) => format!("{}:{}", endpoint.host, endpoint.port),
    }
}

/// Returns the URL in the fleet file for each address that needs a row and has one: the configured
/// addresses, and the `reported` ones of a DNS name, which then replace that name. Also returns the
/// names to which some reported address may or may not belong.
fn urls<'a>(
    backend: &Backend,
    reported: impl Iterator<Item = &'a String>,
) -> (BTreeMap<String, String>, BTreeSet<String>) {
    let configured = backend.endpoints.iter();
    let mut urls = BTreeMap::from_iter(configured.map(|one| (address_of(one), one.to_string())));
    let mut by_port = BTreeMap::<u16, Vec<&String>>::new();
    let mut used = BTreeSet::new();
    for address in reported {
        if urls.contains_key(address) {
            used.insert(address);
        } else if let Ok(parsed) = address.parse::<SocketAddr>() {
            by_port.entry(parsed.port()).or_default().push(address);
        }
    }
    let mut ambiguous = BTreeSet::new();
    for (port, addresses) in by_port {
        let names = backend.endpoints.iter().filter(|one| one.port == port);
        let names = names.filter(|one| one.host.parse::<IpAddr>().is_err());
        match Vec::from_iter(names)[..] {
            [name] if !backend.is_discovered() => {
                if !used.contains(&address_of(name)) {
                    urls.remove(&address_of(name));
                }
                urls.extend(
                    addresses
                        .into_iter()
                        .map(|at| (at.clone(), name.to_string())),
                );
            }
            ref names => ambiguous.extend(names.iter().copied().map(address_of)),
        }
    }
    (urls, ambiguous)
}

impl Row for v1::EndpointRow {
    fn name(&self) -> String {
        format!("{} {}", self.backend, self.address)
    }

    fn rank(&self) -> String {
        let state = WORST_FIRST.iter().position(|state| *state == self.state());
        let requests = rank(self.statistics.as_ref());
        format!("{}{requests}{}", state.unwrap_or_default(), self.name())
    }

    fn text(&self) -> String {
        let state = self.state().as_str_name();
        let state = state.trim_start_matches("ENDPOINT_STATE_");
        format!("{} {} {state}", self.name(), self.endpoint)
    }
}
