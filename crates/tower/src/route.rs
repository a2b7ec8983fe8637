//! Precomputes a service's regions and endpoint URIs for one version of the configuration, so that
//! each call can pick an endpoint cheaply.

use std::{sync::Arc, time::Instant};

use agent_core::{
    addresses::{TargetAddress, Trial},
    admit::{
        backend::{Backend, BackendIndex},
        gate::CoreGate,
        latency::request_class::RequestClass,
        ranking::Ranking,
        service::{RequestInfo, Service},
        snapshot::Snapshot,
    },
    chain::{Hop, baggage},
};
use arc_swap::ArcSwap;
use fleet_config::AddressRange;
use fleet_rules::{endpoints::fleet::returning_share, shed::ShedKey};
use http::{
    Request, Uri,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body::Body;

#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) service: Arc<Service>,
    ranking: Ranking,
    /// The service's `priority.trusted_callers`.
    pub(crate) trusted: Box<[AddressRange]>,
    /// Whether any service of the fleet has trusted callers.
    uses_baggage: bool,
    /// Whether the application vouches for the `baggage` of its calls.
    is_internal: bool,
    /// A gate of this process, which computes the groups of shed keys.
    gate: CoreGate,
    /// A random key that identifies this process as the client when calls are chosen for load
    /// shedding. The key replaces the client's IP address, which in-process calls do not have.
    caller: ShedKey,
    /// The usable endpoints of each backend, in the order of the service's regions.
    endpoints: Box<[ArcSwap<Endpoints>]>,
}

/// The endpoints of one backend that may receive calls.
#[derive(Debug)]
struct Endpoints {
    /// The number of changes to the backend's addresses at the time `list` was built. The list is
    /// rebuilt when the backend's current count differs.
    changes: u64,
    list: Vec<Arc<Endpoint>>,
    /// The ejected endpoints that the control plane has asked this agent to test.
    trials: Vec<(Arc<Endpoint>, Arc<Trial>)>,
}

/// An endpoint to which a call can be sent.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) backend: Arc<Backend>,
    pub(crate) address: Arc<TargetAddress>,
    /// Whether the endpoint's service also runs in another region.
    pub(crate) has_other_region: bool,
    origin: (Scheme, Authority),
}

impl Route {
    /// Looks up the regions and endpoints of the service `name` in the configuration `table`.
    /// Returns `None` if the service is not configured.
    pub(crate) fn new(
        table: &Snapshot,
        gate: &CoreGate,
        name: &str,
        caller: ShedKey,
        is_internal: bool,
    ) -> Option<Self> {
        let settings = table.fleet().services.get(name)?;
        let service = table.services.get(name)?.clone();
        let endpoints = service
            .regions
            .iter()
            .map(|backend| ArcSwap::from_pointee(Endpoints::of(&service, backend)));
        let mut services = table.fleet().services.values();
        Some(Self {
            endpoints: endpoints.collect(),
            trusted: settings.priority.trusted_callers.as_slice().into(),
            uses_baggage: services.any(|one| !one.priority.trusted_callers.is_empty()),
            is_internal,
            gate: gate.clone(),
            ranking: Ranking::trusting(settings),
            caller,
            service,
        })
    }

    pub(crate) fn info(
        &self,
        request: &Request<impl Body>,
        grpc: bool,
        hop: Option<&Hop>,
    ) -> RequestInfo {
        // Requests are classified partly by body size. Treat gRPC bodies as empty, because they
        // declare no length and are usually small.
        let size = if grpc {
            Some(0)
        } else {
            request.body().size_hint().exact()
        };
        let kind = RequestClass::of(request.method().as_str(), request.uri().path(), size);
        let kind = kind.on_route(
            0,
            fleet_rules::traffic::Method::of(request.method().as_str()),
        );
        let head = (request.method(), request.uri(), request.headers());
        let kind = kind.with_wait_hint(None, grpc, head);
        let is_read = request.method().is_safe();
        let headers = request.headers();
        let mut info = self.ranking.info(headers, kind, is_read, || self.caller);
        if let Some(member) = hop.and_then(Hop::inherited) {
            self.ranking.inherit(&mut info, headers, member);
        }
        info
    }

    /// Writes the priority of an internal layer's call into its baggage, and removes it from any other
    /// call. An endpoint whose name only the wrapped client resolves counts as trusted.
    ///
    /// Only an internal layer leaves signed baggage unchanged, because other calls may carry a client's
    /// forged member and its claim of a signature.
    pub(crate) fn pass_on<B>(&self, request: &mut Request<B>, info: &RequestInfo, to: &Endpoint) {
        if self.uses_baggage {
            let is_trusted = to.address.address.is_none_or(|address| {
                let mut ranges = self.trusted.iter();
                ranges.any(|range| range.contains(address.ip()))
            });
            let hop = request.extensions_mut().remove::<Arc<Hop>>();
            let member = hop
                .map(|hop| hop.send(info, &self.gate))
                .filter(|_| is_trusted);
            if !(self.is_internal && baggage::is_signed(request.headers(), request.uri())) {
                baggage::replace(request.headers_mut(), member);
            }
        }
    }

    /// Picks a random endpoint of the backend `index`. Endpoints that were temporarily ejected for
    /// failing are used only for the control plane's trials, or if all endpoints are ejected.
    pub(crate) fn pick(&self, index: BackendIndex, now: Instant) -> Option<Arc<Endpoint>> {
        let mut regions = self.service.regions.iter().zip(&self.endpoints);
        let (backend, known) = regions.find(|(backend, _)| backend.index == index)?;
        let addresses = &backend.shared.addresses;
        let mut endpoints = known.load();
        if endpoints.changes != addresses.changes() {
            known.store(Arc::new(Endpoints::of(&self.service, backend)));
            endpoints = known.load();
        }
        // The layer never resends a call, so there is no reason to wait for a repeatable one.
        let mut trials = endpoints.trials.iter();
        if let Some((endpoint, _)) =
            trials.find(|(_, trial)| trial.is_open_to(true, now) && trial.take())
        {
            return Some(endpoint.clone());
        }
        let is_in = |endpoint: &&Arc<Endpoint>| !addresses.is_ejected(&endpoint.address, now);
        let has_its_turn = |endpoint: &&Arc<Endpoint>| {
            let until = addresses.returns_until(&endpoint.address);
            let left = until.and_then(|until| until.checked_duration_since(now));
            is_in(endpoint) && left.is_none_or(|left| fastrand::f64() < returning_share(left))
        };
        let any = |is_wanted: &dyn Fn(&&Arc<Endpoint>) -> bool| {
            fastrand::choice(Vec::from_iter(endpoints.list.iter().filter(is_wanted)))
        };
        let first = fastrand::choice(&endpoints.list)?;
        let picked = Some(first)
            .filter(has_its_turn)
            .or_else(|| any(&has_its_turn));
        Some(picked.or_else(|| any(&is_in)).unwrap_or(first).clone())
    }
}

impl Endpoints {
    /// Lists the endpoints of a backend that may receive calls. Drained and unhealthy endpoints are
    /// left out, unless that would leave the list empty.
    fn of(service: &Service, backend: &Arc<Backend>) -> Self {
        let addresses = &backend.shared.addresses;
        let changes = addresses.changes();
        let unhealthy = addresses.unhealthy();
        let mut usable = addresses.undrained().to_vec();
        let is_healthy =
            |address: &Arc<TargetAddress>| !unhealthy.0.contains(&address.endpoint.to_string());
        if usable.iter().any(is_healthy) {
            usable.retain(is_healthy);
        }
        let endpoint = |address: Arc<TargetAddress>| {
            let uri = Uri::try_from(address.endpoint.to_string())
                .ok()?
                .into_parts();
            Some(Arc::new(Endpoint {
                backend: backend.clone(),
                address,
                has_other_region: service.regions.len() > 1,
                origin: uri.scheme.zip(uri.authority)?,
            }))
        };
        let list = Vec::from_iter(usable.into_iter().filter_map(endpoint));
        let trial = |one: &Arc<Endpoint>| Some((one.clone(), addresses.trial(&one.address)?));
        Self {
            changes,
            trials: list.iter().filter_map(trial).collect(),
            list,
        }
    }
}

impl Endpoint {
    /// Points `uri` at this endpoint by replacing its scheme, host and port.
    pub(crate) fn point(&self, uri: &mut Uri) {
        let mut parts = std::mem::take(uri).into_parts();
        (parts.scheme, parts.authority) = Some(self.origin.clone()).unzip();
        parts
            .path_and_query
            .get_or_insert(PathAndQuery::from_static("/"));
        // `Uri::from_parts` cannot fail here, because the scheme, authority and path are all set.
        *uri = Uri::from_parts(parts).unwrap_or_default();
    }
}
