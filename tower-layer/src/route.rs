//! One service in one configuration, ready for calls: its regions, and their endpoints as parts of a URI.

use std::{sync::Arc, time::Instant};

use arc_swap::ArcSwap;
use breaker_core::shed::ShedKey;
use fleet_client::{
    addresses::TargetAddress,
    admit::{
        backend::{Backend, BackendIndex},
        latency::request_class::RequestClass,
        ranking::Ranking,
        service::{RequestInfo, Service},
        snapshot::Snapshot,
    },
};
use http::{
    Request, Uri,
    uri::{Authority, PathAndQuery, Scheme},
};
use http_body::Body;

#[derive(Debug)]
pub(crate) struct Route {
    pub(crate) service: Arc<Service>,
    ranking: Ranking,
    /// Stands for the client's address.
    caller: ShedKey,
    /// In the order of the service's regions.
    endpoints: Box<[ArcSwap<Endpoints>]>,
}

/// The endpoints of one backend that may get calls.
#[derive(Debug)]
struct Endpoints {
    /// As of this change of its addresses.
    changes: u64,
    list: Vec<Arc<Endpoint>>,
}

/// Where a call goes.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) backend: Arc<Backend>,
    pub(crate) address: Arc<TargetAddress>,
    /// Its service has another region.
    pub(crate) has_other_region: bool,
    origin: (Scheme, Authority),
}

impl Route {
    /// `None` if the configuration lacks the service.
    pub(crate) fn new(table: &Snapshot, name: &str, caller: ShedKey) -> Option<Self> {
        let settings = table.config.as_ref()?.services.get(name)?;
        let service = table.services.get(name)?.clone();
        let endpoints = service
            .regions
            .iter()
            .map(|backend| ArcSwap::from_pointee(Endpoints::of(&service, backend)));
        Some(Self {
            endpoints: endpoints.collect(),
            ranking: Ranking::new(None, settings),
            caller,
            service,
        })
    }

    pub(crate) fn info(&self, request: &Request<impl Body>, grpc: bool) -> RequestInfo {
        // gRPC messages have no length and are small.
        let size = if grpc {
            Some(0)
        } else {
            request.body().size_hint().exact()
        };
        let kind = RequestClass::of(request.method().as_str(), request.uri().path(), size);
        let idempotent = request.method().is_idempotent();
        self.ranking
            .info(request.headers(), kind, idempotent, || self.caller)
    }

    /// A random endpoint of a backend; an ejected one only if all are.
    pub(crate) fn pick(&self, index: BackendIndex, now: Instant) -> Option<Arc<Endpoint>> {
        let mut regions = self.service.regions.iter().zip(&self.endpoints);
        let (backend, known) = regions.find(|(backend, _)| backend.index == index)?;
        let addresses = &backend.shared.addresses;
        let mut endpoints = known.load();
        if endpoints.changes != addresses.changes() {
            known.store(Arc::new(Endpoints::of(&self.service, backend)));
            endpoints = known.load();
        }
        let is_in =
            |endpoint: &&Arc<Endpoint>| addresses.ejected_for(&endpoint.address, now).is_none();
        let first = fastrand::choice(&endpoints.list)?;
        let other = || fastrand::choice(Vec::from_iter(endpoints.list.iter().filter(is_in)));
        Some(
            Some(first)
                .filter(is_in)
                .or_else(other)
                .unwrap_or(first)
                .clone(),
        )
    }
}

impl Endpoints {
    /// Without drained and unhealthy ones, unless that leaves none.
    fn of(service: &Service, backend: &Arc<Backend>) -> Self {
        let addresses = &backend.shared.addresses;
        let (changes, unhealthy) = (addresses.changes(), addresses.unhealthy());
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
        Self {
            changes,
            list: usable.into_iter().filter_map(endpoint).collect(),
        }
    }
}

impl Endpoint {
    /// Replaces scheme, host and port.
    pub(crate) fn point(&self, uri: &mut Uri) {
        let mut parts = std::mem::take(uri).into_parts();
        (parts.scheme, parts.authority) = Some(self.origin.clone()).unzip();
        parts
            .path_and_query
            .get_or_insert(PathAndQuery::from_static("/"));
        // It has all three parts.
        *uri = Uri::from_parts(parts).unwrap_or_default();
    }
}
