//! One core's view of the configuration: the routes, and each backend's endpoints with this core's
//! connections. This view, the `Table`, is rebuilt when the configuration changes. A request keeps
//! using the `Table` that it started with.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, HashMap},
    rc::Rc,
    sync::Arc,
};

use agent_core::{
    admit::{
        backend::{Backend, BackendIndex},
        counts::{diversion::DiversionReason, recorder::Tally},
        gate::CoreGate,
        permit::Permit,
        snapshot::Snapshot,
    },
    dice::Dice,
};
use fleet_config::{HostLimits, Retry, Router, UpstreamProtocol, model::Service};
use fleet_rules::{
    AgentId,
    endpoints::resets::Resets,
    ids::{BackendName, ServiceName},
};
use parking_lot::Mutex;
use response_cache::flight::Flights;
use tokio::{sync::Notify, time::Instant};

use crate::{
    attached::{Dialing, Proxy},
    backend::{
        broken,
        connections::Connections,
        discovery,
        endpoints::{Endpoints, Share},
        pool::Pool,
        retry::Budget,
    },
    config::external::External,
    config::host::SharedHost,
    limits::{LEAST_REQUESTS, REQUESTS_PER_CONNECTION},
    request::{
        agent_error::AgentError, body::BoxedResponse, counting::Counting, destination,
        destination::Destination, headers::Via, proxy_detector::ProxyDetector, rewrite::Naming,
        trip::Trip,
    },
    serve::{activity::RequestLimit, connection_limit::ConnectionLimit, drain::Drain},
    telemetry::setup::{CoreTelemetry, Telemetry},
};

/// The state that all cores share, other than the fleet configuration.
#[derive(Debug, Clone, Default)]
pub struct Edge {
    /// The active settings from the host file (`--host-config`), such as listeners and limits.
    pub host: SharedHost,
    /// The agent's name, used in the `Via` header.
    pub agent: Option<AgentId>,
    /// The count of open client connections, used to enforce the connection limit.
    pub(crate) client_slots: ConnectionLimit,
    /// The access log and tracing.
    pub(crate) telemetry: Telemetry,
    /// Detects proxies that are missing from `trusted_proxies`.
    pub(crate) proxy_detector: Arc<ProxyDetector>,
    /// Wakes the task that refreshes DNS names and TLS files.
    pub(crate) renew: Arc<Notify>,
    /// The number of client connections that the file descriptor limit allows, or `None` for no
    /// limit.
    pub connections: Option<usize>,
}

/// The state that one core uses to serve requests.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) gate: CoreGate,
    pub(crate) edge: Edge,
    pub(crate) drain: Rc<Drain>,
    /// A signal that fires during shutdown, shortly before the time for finishing requests runs
    /// out. Requests that have not been forwarded by then get an error response.
    pub(crate) drain_end: Drain,
    pub(crate) via: Via,
    pub(crate) telemetry: CoreTelemetry,
    pub(crate) connections: Rc<Connections>,
    /// The number of requests in progress on this core.
    requests: Rc<Cell<u32>>,
    table: RefCell<Rc<Table>>,
    started: Instant,
    /// The random number generator used for picking endpoints.
    pub(crate) dice: Dice,
    /// The responses that are being fetched from a backend after a cache miss. Concurrent requests
    /// for the same response wait for that fetch instead of starting their own.
    pub(crate) flights: Rc<Flights>,
}

/// One version of the configuration, prepared for one core, with that core's connection pools.
#[derive(Debug)]
pub(crate) struct Table {
    snapshot: Arc<Snapshot>,
    pub(crate) router: Router<Rc<Destination>>,
    pub(crate) counting: Counting,
    upstreams: BTreeMap<BackendIndex, Upstream>,
    /// Whether any service needs header names forwarded in the client's original case.
    pub(crate) keeps_case: bool,
}

/// One core's view of a backend: its endpoints and the settings for forwarding to it.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) name: BackendName,
    /// The service's retry settings and budget, or `None` if `max_retries` is 0.
    pub(crate) retries: Option<Rc<Retries>>,
    pub(crate) endpoints: Rc<Endpoints>,
    /// Whether requests ask the backend to include a load report in its response.
    pub(crate) reports_load: bool,
    /// Whether all requests to the backend use HTTP/2, not only gRPC calls.
    pub(crate) http2: bool,
    /// The rules for rewriting the host and path of requests to this backend.
    pub(crate) naming: Naming,
    /// Whether header names are forwarded in the client's original case.
    pub(crate) keeps_case: bool,
    shared: Arc<Backend>,
}

/// One core's retry settings and budget for a service, shared by all of the service's regions.
#[derive(Debug)]
pub(crate) struct Retries {
    pub(crate) settings: Retry,
    /// Whether the service has a `retry:` section. Without one, a request is resent only if the
    /// endpoint rejected it, the request hangs, or its connection failed. Such a resend always goes
    /// to a different endpoint or region.
    pub(crate) configured: bool,
    /// The number of times that a request is resent after its connection has broken.
    pub(crate) after_breaks: u32,
    /// The retries of all cores.
    of_agent: Arc<Mutex<Budget>>,
    /// The retry budget, which limits retries to a share of the recent requests. It is allocated
    /// only when the first request arrives, because many services get no requests.
    budget: RefCell<Option<Box<Budget>>>,
}

impl Retries {
    /// Returns the retry settings if a request that has already been retried `nth` times may be
    /// retried again. Returns `None` if the service has no `retry:` section or `max_retries` is
    /// reached.
    pub(crate) fn settings(&self, nth: u32) -> Option<&Retry> {
        let left = self.configured && nth < self.settings.max_retries;
        left.then_some(&self.settings)
    }

    /// Returns whether a request that has already been retried `nth` times may be sent to yet
    /// another endpoint or region.
    pub(crate) fn may_resend(&self, nth: u32) -> bool {
        nth < self.settings.max_retries
    }

    fn budget(&self) -> RefMut<'_, Box<Budget>> {
        RefMut::map(self.budget.borrow_mut(), Option::get_or_insert_default)
    }

    /// Counts a new request in the given `second`, which increases the number of retries that the
    /// retry budget allows.
    pub(crate) fn request(&self, second: u64) {
        self.budget().request(second);
    }

    /// Takes one retry from the service's retry budget, and returns whether one was available.
    pub(crate) fn take(&self, second: u64) -> bool {
        let percent = self.settings.budget_percent;
        self.budget()
            .take(second, percent, &mut self.of_agent.lock())
    }

    /// Refunds a retry that was taken from the budget in `second` but never sent.
    pub(crate) fn give_back(&self, second: u64) {
        self.budget().give_back(second);
        self.of_agent.lock().give_back(second);
    }
}

impl Core {
    pub(crate) fn new(gate: CoreGate, cores: usize, edge: Edge) -> Rc<Self> {
        gate.extend(&Proxy);
        let share = Share {
            core: gate.core(),
            cores,
        };
        let connections = Connections::new(share, edge.host.clone(), edge.connections);
        let table = Table::new(gate.snapshot(), &connections, None);
        let telemetry = edge.telemetry.core(gate.core());
        Rc::new(Self {
            via: Via::new(edge.agent.as_ref()),
            edge,
            drain: Rc::default(),
            drain_end: Drain::default(),
            telemetry,
            connections,
            requests: Rc::default(),
            table: RefCell::new(Rc::new(table)),
            started: Instant::now(),
            dice: Dice::new(),
            flights: Rc::default(),
            gate,
        })
    }

    /// Returns this core's table of routes and backends, first rebuilding it if the configuration
    /// has changed.
    pub(crate) fn table(&self) -> Rc<Table> {
        let current = self.table.borrow().clone();
        if self.gate.is_current(&current.snapshot) {
            return current;
        }
        let snapshot = self.gate.snapshot();
        let next = Rc::new(Table::new(snapshot, &self.connections, Some(&current)));
        for (index, upstream) in &current.upstreams {
            if !next.upstreams.contains_key(index) {
                upstream.endpoints.retire();
            }
        }
        *self.table.borrow_mut() = next.clone();
        next
    }

    /// Returns the limiter for the number of concurrent requests on this core.
    pub(crate) fn crowd(&self, limits: &HostLimits) -> RequestLimit {
        let allowed = limits
            .max_connections
            .saturating_mul(REQUESTS_PER_CONNECTION);
        let cores = u32::try_from(self.connections.share.cores.max(1)).unwrap_or(u32::MAX);
        RequestLimit::new(self.requests.clone(), (allowed / cores).max(LEAST_REQUESTS))
    }

    /// Performs periodic housekeeping: refreshes the limits and closes connections that have
    /// exceeded the idle timeout.
    pub(crate) fn sweep(&self) {
        self.telemetry.refresh();
        self.connections.refresh();
        let table = self.table();
        let host = self.edge.host.load();
        self.connections
            .reserve(discovery::count(&table.snapshot, &host.config));
        for upstream in table.upstreams.values() {
            upstream.endpoints.sweep();
        }
    }

    /// Tells the tunnels to ejected and unhealthy endpoints about that, if their clients could
    /// reconnect to a better one. A live server may ignore pings, so nothing else justifies the test.
    pub(crate) fn warn_tunnels(&self) {
        let table = self.table();
        let has_fit = |backend: &Arc<Backend>| {
            let upstream = table.upstream(backend.index);
            upstream.is_some_and(|one| one.endpoints.pools().iter().any(|pool| pool.is_fit()))
        };
        let upstreams = table.upstreams.values();
        for upstream in upstreams.filter(|one| one.endpoints.has_doubtful_tunnels()) {
            let service = table.snapshot.services.get(upstream.name.service());
            let has_better = service.is_some_and(|service| match service.write_region() {
                Some(only) => has_fit(only),
                None => service.regions.iter().any(has_fit),
            });
            if has_better {
                (upstream.endpoints.pools().iter()).for_each(|pool| pool.warn_tunnels());
            }
        }
    }

    /// Returns the number of whole seconds since this core started. Retry budgets use this as their
    /// clock.
    pub(crate) fn second(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

impl Table {
    /// Builds one core's table of routes and backends from the configuration in `snapshot`.
    /// Connection pools and retry budgets carry over from the previous table, `before`.
    fn new(snapshot: Arc<Snapshot>, connections: &Rc<Connections>, before: Option<&Self>) -> Self {
        let mut services = snapshot.fleet().services.values();
        let mut router = destination::router(&snapshot, connections);
        if !snapshot.is_complete() {
            router = router.avoiding_teams(snapshot.fleet());
        }
        Self {
            router,
            counting: Counting::new(&snapshot),
            upstreams: upstreams(&snapshot, connections, before),
            keeps_case: services.any(|service| service.preserve_header_case),
            snapshot,
        }
    }

    /// Returns whether this table has all of the fleet's routes. It is false while the agent is
    /// waiting for its first configuration, even if it serves a bootstrap file.
    pub(crate) fn is_configured(&self) -> bool {
        self.snapshot.is_complete()
    }

    /// Returns this core's view of the backend with the given `index`, which must come from this
    /// table's own router.
    pub(crate) fn upstream(&self, index: BackendIndex) -> Option<&Upstream> {
        self.upstreams.get(&index)
    }
}

fn upstreams(
    snapshot: &Snapshot,
    connections: &Rc<Connections>,
    before: Option<&Table>,
) -> BTreeMap<BackendIndex, Upstream> {
    let fleet = snapshot.fleet();
    let retries: HashMap<_, _> = fleet
        .services
        .iter()
        .map(|(name, service)| (name.clone(), retries(service, name, snapshot, before)))
        .collect();
    let upstream = |shared: &Arc<Backend>| {
        let service = fleet.service(shared.name.service());
        let backend = fleet.backend(&shared.name)?;
        let known = before.and_then(|table| table.upstream(shared.index));
        let upstream = Upstream {
            name: shared.name.clone(),
            reports_load: service.load_report.is_some(),
            retries: retries.get(shared.name.service()).cloned().flatten(),
            endpoints: match known {
                Some(known) => known.endpoints.clone(),
                None => Endpoints::new(shared.shared.clone(), connections.clone()),
            },
            http2: service.protocol == UpstreamProtocol::Http2,
            naming: Naming::new(service, backend, External::of(snapshot)),
            keeps_case: service.preserve_header_case,
            shared: shared.clone(),
        };
        Some((shared.index, upstream))
    };
    snapshot.backends().filter_map(upstream).collect()
}

/// Builds one core's retry settings for a service, or returns `None` if `max_retries` is 0. The
/// retry budget carries over from `before`, the table of the previous configuration.
fn retries(
    service: &Service,
    name: &ServiceName,
    snapshot: &Snapshot,
    before: Option<&Table>,
) -> Option<Rc<Retries>> {
    let settings = match &service.retry {
        Some(retry) if retry.max_retries > 0 => retry.clone(),
        Some(_) => return None,
        None => Retry::default(),
    };
    let budget = before.and_then(|table| {
        let region = table.snapshot.services.get(name)?.regions.first()?;
        let retries = table.upstream(region.index)?.retries.as_ref()?;
        retries.budget.borrow().clone()
    });
    let first = snapshot
        .services
        .get(name)
        .and_then(|service| service.regions.first());
    let of_agent = first.map(|backend| Dialing::of(&backend.shared).retries.clone());
    Some(Rc::new(Retries {
        after_breaks: if service
            .retry
            .as_ref()
            .is_some_and(|retry| retry.fixed_max_retries)
        {
            settings.max_retries
        } else {
            broken::RESENDS
        },
        settings,
        configured: service.retry.is_some(),
        of_agent: of_agent.unwrap_or_default(),
        budget: RefCell::new(budget),
    }))
}

impl Upstream {
    /// Returns the backend's state that all cores share.
    pub(crate) fn state(&self) -> &agent_core::admit::backend::SharedState {
        &self.shared.shared
    }

    /// Returns the index by which routes and permits refer to this backend.
    pub(crate) fn index(&self) -> BackendIndex {
        self.shared.index
    }

    /// Records an attempt's result (a rejection, a broken connection or a success), which
    /// influences the choice of region for later requests.
    pub(crate) fn note_answer(
        &self,
        trip: &Trip<'_>,
        pool: &Pool,
        answer: &Result<BoxedResponse, AgentError>,
    ) {
        let core = &*trip.core;
        let service = trip.service();
        let grpc = trip.grpc;
        let answer = match answer {
            _ if service.regions.len() < 2 => return,
            Ok(answer) => answer,
            Err(AgentError::Reset) => return self.note_reset(core, pool),
            Err(_) => return,
        };
        pool.balance().update_resets(Resets::answered);
        self.shared
            .note_answer(grpc, answer.status(), answer.headers(), || core.gate.now());
    }

    fn note_reset(&self, core: &Core, pool: &Pool) {
        if self.endpoints.count_reset(pool) && self.shared.shared.avoid.resets(core.gate.now()) {
            tracing::info!(backend = %self.name, "connections to the backend keep breaking, so this agent now tries other regions \
                 first");
        }
    }

    /// Updates the metrics for a request that is retried at another backend instead of this one.
    /// `permit` is the request's admission to the new backend.
    pub(crate) fn count_moved(&self, core: &Core, reason: DiversionReason, permit: &mut Permit) {
        self.shared.shards[core.gate.core()].count_moved(reason, permit);
    }

    /// Increments the backend's request statistic that `tally` names, in this core's share of the
    /// counters.
    pub(crate) fn count(&self, core: &Core, tally: Tally) {
        self.shared.shards[core.gate.core()].recorder.count(tally);
    }
}
