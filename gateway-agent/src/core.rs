//! One core's view of the configuration: its routes, and each backend's endpoints with this
//! core's connections. Built when the configuration changes; a request keeps the table it
//! started with.

use std::{
    cell::{Cell, RefCell, RefMut},
    collections::{BTreeMap, HashMap},
    rc::Rc,
    sync::Arc,
};

use breaker_core::{
    AgentId,
    endpoints::resets::Resets,
    ids::{BackendName, ServiceName},
};
use fleet_client::{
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
use response_cache::flight::Flights;
use tokio::{sync::Notify, time::Instant};

use crate::{
    attached::Proxy,
    backend::{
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
        destination::Destination, headers::Via, rewrite::Naming, trip::Trip,
    },
    serve::{activity::RequestLimit, connection_limit::ConnectionLimit, drain::Drain},
    telemetry::setup::{CoreTelemetry, Telemetry},
};

/// State shared by all cores besides that table.
#[derive(Debug, Clone, Default)]
pub struct Edge {
    /// The host in force.
    pub host: SharedHost,
    /// The agent's name, for `Via`.
    pub agent: Option<AgentId>,
    /// Limit on clients' connections.
    pub(crate) places: ConnectionLimit,
    /// The access log and tracing.
    pub(crate) telemetry: Telemetry,
    /// Wakes the task that refreshes DNS names and TLS files.
    pub(crate) renew: Arc<Notify>,
    /// Client connections that the descriptors allow; `None`: no limit.
    pub connections: Option<usize>,
}

/// One core's data plane.
#[derive(Debug)]
pub(crate) struct Core {
    pub(crate) gate: CoreGate,
    pub(crate) edge: Edge,
    pub(crate) drain: Rc<Drain>,
    /// The last moment of a drain, in which requests that are still unsent get their answer.
    pub(crate) drain_end: Drain,
    pub(crate) via: Via,
    pub(crate) telemetry: CoreTelemetry,
    pub(crate) connections: Rc<Connections>,
    /// Running now.
    requests: Rc<Cell<u32>>,
    table: RefCell<Rc<Table>>,
    started: Instant,
    /// Picks endpoints.
    pub(crate) dice: Dice,
    /// Concurrent cache misses.
    pub(crate) flights: Rc<Flights>,
}

/// One configuration with this core's connections.
#[derive(Debug)]
pub(crate) struct Table {
    snapshot: Arc<Snapshot>,
    pub(crate) router: Router<Rc<Destination>>,
    pub(crate) counting: Counting,
    upstreams: BTreeMap<BackendIndex, Upstream>,
    /// Some backend needs field names in the client's case.
    pub(crate) keeps_case: bool,
}

/// One backend.
#[derive(Debug)]
pub(crate) struct Upstream {
    pub(crate) name: BackendName,
    /// `None`: `max_retries` is 0.
    pub(crate) retries: Option<Rc<Retries>>,
    pub(crate) endpoints: Rc<Endpoints>,
    /// It is asked for load reports.
    pub(crate) reports_load: bool,
    /// HTTP/2 for all requests, not only gRPC.
    pub(crate) http2: bool,
    /// Its host and path names.
    pub(crate) naming: Naming,
    /// Field names keep the client's case.
    pub(crate) keeps_case: bool,
    shared: Arc<Backend>,
}

/// How one core retries a service's requests; the same for all its regions.
#[derive(Debug)]
pub(crate) struct Retries {
    pub(crate) settings: Retry,
    /// The service has `retry:`. Without it, only requests that were refused, that hang or whose
    /// connection failed are sent again, and only elsewhere.
    pub(crate) configured: bool,
    /// There is another region.
    pub(crate) regions: bool,
    cores: usize,
    /// Made with the first request, as many services have none.
    budget: RefCell<Option<Box<Budget>>>,
}

impl Retries {
    /// Settings for the retry after `nth` others; `None`: no more.
    pub(crate) fn settings(&self, nth: u32) -> Option<&Retry> {
        let left = self.configured && nth < self.settings.max_retries;
        left.then_some(&self.settings)
    }

    /// Whether a request may be sent elsewhere after `nth` retries.
    pub(crate) fn may_resend(&self, nth: u32) -> bool {
        nth < self.settings.max_retries
    }

    fn budget(&self) -> RefMut<'_, Box<Budget>> {
        RefMut::map(self.budget.borrow_mut(), Option::get_or_insert_default)
    }

    /// A request came.
    pub(crate) fn request(&self, second: u64) {
        self.budget().request(second);
    }

    /// Takes a retry out of the budget, if one is left.
    pub(crate) fn take(&self, second: u64) -> bool {
        let percent = self.settings.budget_percent;
        self.budget().take(second, percent, self.cores)
    }

    /// It was not made.
    pub(crate) fn give_back(&self, second: u64) {
        self.budget().give_back(second);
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

    /// The table of the configuration in force.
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

    /// This core's requests and their limit.
    pub(crate) fn crowd(&self, limits: &HostLimits) -> RequestLimit {
        let allowed = limits
            .max_connections
            .saturating_mul(REQUESTS_PER_CONNECTION);
        let cores = u32::try_from(self.connections.share.cores.max(1)).unwrap_or(u32::MAX);
        RequestLimit::new(self.requests.clone(), (allowed / cores).max(LEAST_REQUESTS))
    }

    /// Closes connections that have idled for too long.
    pub(crate) fn sweep(&self) {
        self.telemetry.refresh();
        self.connections.refresh();
        let (table, host) = (self.table(), self.edge.host.load());
        self.connections
            .reserve(discovery::count(&table.snapshot, &host.options));
        for upstream in table.upstreams.values() {
            upstream.endpoints.sweep();
        }
    }

    /// Whole seconds since the start.
    pub(crate) fn second(&self) -> u64 {
        self.started.elapsed().as_secs()
    }
}

impl Table {
    /// Builds a table; `before` is its predecessor.
    fn new(snapshot: Arc<Snapshot>, connections: &Rc<Connections>, before: Option<&Self>) -> Self {
        let mut services = snapshot.fleet().services.values();
        Self {
            router: destination::router(&snapshot, connections),
            counting: Counting::new(&snapshot),
            upstreams: upstreams(&snapshot, connections, before),
            keeps_case: services.any(|service| service.preserve_header_case),
            snapshot,
        }
    }

    /// Whether there was a configuration to make it of.
    pub(crate) fn is_configured(&self) -> bool {
        self.snapshot.config.is_some()
    }

    /// The backend of an index that this table's router gave.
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
        .map(|(name, service)| {
            (
                name.clone(),
                retries(service, name, connections.share.cores, before),
            )
        })
        .collect();
    let upstream = |shared: &Arc<Backend>| {
        let (service, backend) = (
            fleet.service(shared.name.service()),
            fleet.backend(&shared.name)?,
        );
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

/// How a service is retried; its budget goes on where it was.
fn retries(
    service: &Service,
    name: &ServiceName,
    cores: usize,
    before: Option<&Table>,
) -> Option<Rc<Retries>> {
    let regions = service.backends.len() > 1;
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
    Some(Rc::new(Retries {
        settings,
        configured: service.retry.is_some(),
        regions,
        cores,
        budget: RefCell::new(budget),
    }))
}

impl Upstream {
    /// Its number.
    pub(crate) fn index(&self) -> BackendIndex {
        self.shared.index
    }

    /// Applies a refusal, a broken connection or a success to the choice of regions.
    pub(crate) fn note_answer(
        &self,
        trip: &Trip<'_>,
        pool: &Pool,
        answer: &Result<BoxedResponse, AgentError>,
    ) {
        let (core, service, grpc) = (&*trip.core, trip.service(), trip.grpc);
        let answer = match answer {
            _ if service.regions.len() < 2 => return,
            Ok(answer) => answer,
            Err(AgentError::Reset) => return self.note_reset(core, pool),
            Err(_) => return,
        };
        pool.resets().update(Resets::answered);
        self.shared
            .note_answer(grpc, answer.status(), answer.headers(), || core.gate.now());
    }

    fn note_reset(&self, core: &Core, pool: &Pool) {
        if self.endpoints.count_reset(pool) && self.shared.shared.avoid.resets(core.gate.now()) {
            tracing::info!(backend = %self.name, "its connections keep breaking: other regions are asked first");
        }
    }

    /// Counts a request that is retried with `permit`, which is of another backend.
    pub(crate) fn count_moved(&self, core: &Core, reason: DiversionReason, permit: &mut Permit) {
        self.shared.shards[core.gate.core()].count_moved(reason, permit);
    }

    /// Counts for this core.
    pub(crate) fn count(&self, core: &Core, tally: Tally) {
        self.shared.shards[core.gate.core()].recorder.count(tally);
    }
}
