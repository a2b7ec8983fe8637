//! Resolves the host names of endpoints to IP addresses.
//!
//! The system resolver is used, because it also consults `/etc/hosts` and any other source
//! configured on the host. It does not report TTLs, so a separate DNS query fetches them afterwards
//! in the background.
//!
//! A remembered address may have been reassigned to another service. It is used without proof only
//! while DNS is down, and until it expires. [`Addresses::doubt`] decides what counts as proof.

use std::{
    cell::RefCell,
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    rc::Rc,
    time::{Duration, SystemTime},
};

use agent_core::{
    addresses::{Addresses, Doubt},
    admit::snapshot::Snapshot,
    clock,
};
use fleet_config::{Endpoint, Scheme};
use futures_util::{StreamExt, stream};
use network::{
    LookupError,
    dns::Resolver,
    last_good::{self, Entry, SILENT_AFTER},
};
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

/// If DNS is silent for this long, names that use TLS and have no address get their saved addresses.
const SLOW_LOOKUP: Duration = Duration::from_millis(500);
/// The maximum number of names that are resolved concurrently.
const AT_A_TIME: usize = 16;

/// How long DNS must keep reporting that a name does not exist before the name counts as deleted.
const GONE_AFTER: Duration = Duration::from_secs(15);

type Resolved = Result<Vec<SocketAddr>, LookupError>;

/// The addresses of the backends that use each name.
type Users<'a> = BTreeMap<Endpoint, Vec<&'a Addresses>>;

/// The state of a host name whose latest lookup failed.
#[derive(Debug)]
struct Failing {
    since: Instant,
    /// Whether the latest lookup reported that the name does not exist.
    is_denied: bool,
    /// When DNS began to report that the name does not exist.
    missing_since: Option<Instant>,
    /// The time up to which responses from DNS have been applied.
    applied: SystemTime,
    /// The reason for which the log last said that addresses are kept.
    logged: Option<Doubt>,
    /// Whether the lookup is repeated every second.
    is_urgent: bool,
}

impl Failing {
    fn new(now: Instant) -> Self {
        Self {
            since: now,
            is_denied: false,
            missing_since: None,
            applied: SystemTime::now(),
            logged: None,
            is_urgent: false,
        }
    }

    /// Updates the addresses of `endpoint` from what DNS last said. That may be newer than the last
    /// lookup's result, because the system's resolver also records a response after the timeout.
    fn review(&mut self, endpoint: &Endpoint, users: &[&Addresses]) {
        let now = Instant::now();
        let last = last_good::recall(&endpoint.host);
        let is_missing = last.as_ref().map_or(self.is_denied, |last| last.is_deleted);
        let is_expired = last.as_ref().is_some_and(|last| !last.is_valid());
        self.is_urgent = match self.doubt(is_missing, is_expired, now) {
            Some(doubt) => {
                let keeps_some = self.require_proof(endpoint, doubt, users);
                doubt == Doubt::Missing || (doubt == Doubt::Deleted && keeps_some)
            }
            None => {
                if let Some(late) = last.filter(|last| last.confirmed > self.applied) {
                    self.applied = late.confirmed;
                    confirm(endpoint, &late.addresses(endpoint.port), users);
                }
                use_last_good(endpoint, users);
                // One lost packet must not leave a saved address in use until the next refresh.
                now < self.since + GONE_AFTER
                    && !users.iter().all(|user| user.was_confirmed(endpoint))
            }
        };
    }

    /// Returns why the name's addresses need proof, or `None` if DNS is merely down.
    fn doubt(&mut self, is_missing: bool, is_expired: bool, now: Instant) -> Option<Doubt> {
        self.missing_since = is_missing.then(|| self.missing_since.unwrap_or(now));
        match self.missing_since {
            Some(since) if now < since + GONE_AFTER => Some(Doubt::Missing),
            Some(_) => Some(Doubt::Deleted),
            None => is_expired.then_some(Doubt::Expired),
        }
    }

    /// Drops those addresses of `endpoint` that have no proof, and returns whether any is left.
    fn require_proof(&mut self, endpoint: &Endpoint, doubt: Doubt, users: &[&Addresses]) -> bool {
        let why = match doubt {
            Doubt::Expired => "DNS has not confirmed the name for a day",
            _ => "the DNS name no longer exists",
        };
        let doubted = |user: &&Addresses| user.doubt(endpoint, doubt, clock::instant());
        let addresses = BTreeSet::from_iter(users.iter().flat_map(doubted));
        if !addresses.is_empty() {
            tracing::warn!(%endpoint, ?addresses, "{why}; dropping addresses that may be reassigned to another service");
        }
        let keeps_some = users.iter().any(|user| user.has_address_of(endpoint));
        if keeps_some && self.logged.replace(doubt) != Some(doubt) {
            tracing::warn!(%endpoint, "{why}; keeping addresses while a certificate or an old connection proves that they reach the same server");
        }
        keeps_some
    }
}

/// The DNS resolution state of all endpoint host names.
#[derive(Debug, Default)]
pub(crate) struct Names {
    /// The host file's DNS servers, which replace the system's resolver.
    servers: Vec<SocketAddr>,
    /// The DNS client, created when the first name is resolved.
    resolver: Option<Resolver>,
    failing: BTreeMap<Endpoint, Failing>,
    /// The time at which each name's TTL expires, where known.
    expiries: Rc<RefCell<BTreeMap<Endpoint, Instant>>>,
    /// The background task that asks DNS for the TTLs of resolved names, if such a task is running.
    /// It is needed because the system resolver does not report TTLs.
    asking: JoinSet<()>,
}

impl Names {
    pub(crate) fn use_servers(&mut self, servers: &[SocketAddr]) {
        if self.servers != servers {
            self.servers = servers.to_vec();
            self.resolver = None;
        }
    }

    pub(crate) async fn resolve_all(&mut self, snapshot: &Snapshot) {
        let names = names(snapshot, |_| true);
        self.failing.retain(|endpoint, _| names.contains(endpoint));
        let reserved = names.iter().filter(|_| !self.servers.is_empty());
        last_good::reserve(reserved.map(|endpoint| endpoint.host.clone()).collect());
        self.expiries.borrow_mut().clear();
        self.resolve(snapshot, &names).await;
    }

    /// Resolves again each endpoint host name for which at least one of these holds:
    ///
    /// - Its TTL has expired.
    /// - Its last lookup failed, and the next result is urgent.
    /// - A connection to it has failed.
    pub(crate) async fn resolve_due(&mut self, snapshot: &Snapshot) {
        let now = Instant::now();
        let names = names(snapshot, |endpoint| {
            self.expiries
                .borrow()
                .get(endpoint)
                .is_some_and(|end| *end <= now)
                || self
                    .failing
                    .get(endpoint)
                    .is_some_and(|state| state.is_urgent)
        });
        self.resolve(snapshot, &names).await;
    }

    /// Resolves each name once and applies the result to all backends that use the name.
    async fn resolve(&mut self, snapshot: &Snapshot, names: &BTreeSet<Endpoint>) {
        if names.is_empty() {
            return;
        }
        if self.resolver.is_none() {
            self.resolver = Resolver::new(&self.servers).ok();
        }
        let users = users(snapshot, names);
        let own = self.resolver.clone().filter(|_| !self.servers.is_empty());
        let ask = async |endpoint: &Endpoint| lookup(endpoint, own.as_ref()).await;
        let found = self.resolve_with(&users, ask).await;
        self.ask_for_ttls(found);
    }

    /// Applies the result of `lookup` for each name, and returns the names that resolved.
    async fn resolve_with(
        &mut self,
        users: &Users<'_>,
        lookup: impl AsyncFn(&Endpoint) -> Resolved,
    ) -> Vec<Endpoint> {
        let lookups = users.keys().map(async |endpoint| {
            let resolved = timeout(SILENT_AFTER, lookup(endpoint)).await;
            let resolved = resolved.unwrap_or_else(|late| Err(LookupError::Failed(late.into())));
            (endpoint.clone(), resolved)
        });
        let mut lookups = stream::iter(lookups).buffer_unordered(AT_A_TIME);
        let mut waiting = BTreeSet::from_iter(users.keys());
        let mut found = Vec::new();
        let mut answered = Instant::now();
        loop {
            let Ok(next) = timeout(SLOW_LOOKUP, lookups.next()).await else {
                // While DNS is down, a name does not wait for its own turn to time out.
                let is_down = answered.elapsed() >= SILENT_AFTER;
                let is_due = |name: &&Endpoint| is_down || name.scheme == Scheme::Https;
                for name in waiting.extract_if(.., is_due) {
                    use_last_good(name, &users[name]);
                }
                self.review_all(users);
                continue;
            };
            let Some((endpoint, resolved)) = next else {
                return found;
            };
            waiting.remove(&endpoint);
            if !matches!(resolved, Err(LookupError::Failed(_))) {
                answered = Instant::now();
            }
            match resolved {
                Ok(addresses) => {
                    if self.failing.remove(&endpoint).is_some() {
                        tracing::info!(%endpoint, "the DNS name resolves again");
                    }
                    last_good::remember(&endpoint.host, addresses.iter().map(SocketAddr::ip));
                    confirm(&endpoint, &addresses, &users[&endpoint]);
                    found.push(endpoint);
                }
                Err(why) => self.failed(&endpoint, &why, &users[&endpoint]),
            }
        }
    }

    /// Records a failed DNS lookup of the endpoint's host name, and updates the addresses of the
    /// backends that use it.
    fn failed(&mut self, endpoint: &Endpoint, why: &LookupError, users: &[&Addresses]) {
        self.expiries.borrow_mut().remove(endpoint);
        let is_denied = matches!(why, LookupError::NoSuchName(_));
        if is_denied {
            last_good::mark_deleted(&endpoint.host);
        }
        let state = self.failing.entry(endpoint.clone()).or_insert_with(|| {
            if is_denied {
                tracing::warn!(%endpoint, %why, "DNS lookup failed");
            } else {
                tracing::warn!(%endpoint, %why, "DNS lookup failed, keeping the previous addresses without confirmation");
            }
            Failing::new(Instant::now())
        });
        state.is_denied = is_denied;
        state.review(endpoint, users);
    }

    /// Updates the addresses of failing names without waiting for their next lookup to end.
    fn review_all(&mut self, users: &Users<'_>) {
        for (endpoint, state) in &mut self.failing {
            if let Some(users) = users.get(endpoint) {
                state.review(endpoint, users);
            }
        }
    }

    /// Starts a background task that queries the TTLs of `names`. If the previous task is still
    /// running, does nothing, and the names keep their current TTLs.
    fn ask_for_ttls(&mut self, names: Vec<Endpoint>) {
        while self.asking.try_join_next().is_some() {}
        let Some(resolver) = self.resolver.clone().filter(|_| self.asking.is_empty()) else {
            return;
        };
        let expiries = self.expiries.clone();
        self.asking.spawn_local(async move {
            let ask = async |endpoint: Endpoint| {
                expiries.borrow_mut().remove(&endpoint);
                if let Ok(Ok(answer)) =
                    timeout(SILENT_AFTER, resolver.addresses(&endpoint.host, 0)).await
                {
                    expiries
                        .borrow_mut()
                        .insert(endpoint, Instant::now() + answer.ttl);
                }
            };
            stream::iter(names)
                .for_each_concurrent(AT_A_TIME, ask)
                .await;
        });
    }
}

fn confirm(endpoint: &Endpoint, addresses: &[SocketAddr], users: &[&Addresses]) {
    for user in users {
        user.confirm(endpoint, addresses.to_vec(), clock::instant());
    }
}

/// Gives the last good addresses of `endpoint` to those `users` that have none, such as after a
/// restart.
fn use_last_good(endpoint: &Endpoint, users: &[&Addresses]) {
    let lacking = Vec::from_iter(users.iter().filter(|user| !user.has_address_of(endpoint)));
    let last = last_good::recall(&endpoint.host).filter(Entry::is_valid);
    let Some(last) = last.filter(|_| !lacking.is_empty()) else {
        return;
    };
    let addresses = last.addresses(endpoint.port);
    tracing::warn!(%endpoint, ?addresses, "DNS is not responding; using the saved addresses without confirmation");
    for user in lacking {
        user.resolved(endpoint, addresses.clone(), clock::instant());
    }
}

/// Returns the endpoints whose host name must be resolved now. An endpoint is included if `is_due`
/// returns true for it, or if a connection to it has failed since the last call. Endpoints given as
/// IP addresses are skipped.
fn names(snapshot: &Snapshot, is_due: impl Fn(&Endpoint) -> bool) -> BTreeSet<Endpoint> {
    let mut names = BTreeSet::new();
    for backend in snapshot.backends() {
        for target in backend.shared.addresses.targets().iter() {
            let is_wanted = target.take_look_up() || is_due(&target.endpoint);
            if is_wanted && target.endpoint.host.parse::<std::net::IpAddr>().is_err() {
                names.insert(target.endpoint.clone());
            }
        }
    }
    names
}

/// Maps each of `names` to the backends that use it.
fn users<'s>(snapshot: &'s Snapshot, names: &BTreeSet<Endpoint>) -> Users<'s> {
    let mut users = Users::new();
    for backend in snapshot.backends() {
        for target in backend.shared.addresses.targets().iter() {
            if names.contains(&target.endpoint) {
                let users = users.entry(target.endpoint.clone()).or_default();
                let addresses = &backend.shared.addresses;
                if !users
                    .last()
                    .is_some_and(|last| std::ptr::eq(*last, addresses))
                {
                    users.push(addresses);
                }
            }
        }
    }
    users
}

/// Resolves an endpoint's host name with `resolver`, or with the system resolver if that is `None`.
async fn lookup(endpoint: &Endpoint, resolver: Option<&Resolver>) -> Resolved {
    let host = &endpoint.host;
    let port = endpoint.port;
    match resolver {
        Some(resolver) => Ok(resolver.addresses(host, port).await?.addresses),
        None => network::lookup(host, port).await,
    }
}

#[cfg(test)]
mod tests;
