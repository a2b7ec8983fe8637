//! Implements `EndpointService`, which takes individual endpoints out of traffic for a limited
//! time, and lists idle backends.

use std::{collections::BTreeSet, sync::Arc};

use fleet_config::Kind;
use rampmeter_api::{
    convert::timestamp,
    v1::{self, endpoint_service_server::EndpointService},
};
use tonic::{Request, Response, Status};

use super::operator::fields;
use crate::{
    api::lookup,
    grpc_errors,
    plane::Plane,
    state::{config::ActiveConfig, endpoint_drains, events::Caller, journal, peers::roster},
};

/// The maximum number of endpoint drains that can be active at once. There is a limit because every
/// change sends the whole list of drains to every agent.
const MOST: usize = 2000;

/// The `EndpointService` implementation.
pub(super) struct Endpoints(pub(super) Arc<Plane>);

#[tonic::async_trait]
impl EndpointService for Endpoints {
    async fn drain_endpoint(
        &self,
        request: Request<v1::DrainEndpointRequest>,
    ) -> Result<Response<v1::DrainEndpointResponse>, Status> {
        let plane = &self.0;
        let from = fields::origin(&request);
        let request = request.into_inner();
        let fleet = plane.config().ok_or_else(grpc_errors::no_config)?;
        let mut drains = targets(&fleet, &request.endpoint, &request.backend)?;
        from.keep_own(plane, &mut drains, |drain| &drain.backend)?;
        let caller = fields::caller(&request.actor, &request.reason, from)?;
        let lasting = fields::expiry(request.expires_in.as_ref())?;
        let active = self.active().await?;
        if active.len() + drains.len() > MOST {
            let message =
                format!("at most {MOST} endpoints can be drained: drain a region instead");
            return Err(grpc_errors::precondition("TOO_MANY_DRAINS", message));
        }
        for drain in &mut drains {
            check_others_remain(&fleet, drain, &active)?;
            drain.expire_time = Some(timestamp(plane.clock.now() + lasting));
        }
        let mut response = v1::DrainEndpointResponse {
            warnings: self.put("DrainEndpoint", &mut drains, &caller).await,
            ..Default::default()
        };
        response.warnings.extend(unable(plane));
        response.warnings.extend(unreached(plane));
        response.drains = drains;
        Ok(Response::new(response))
    }

    async fn clear_endpoint_drain(
        &self,
        request: Request<v1::ClearEndpointDrainRequest>,
    ) -> Result<Response<v1::ClearEndpointDrainResponse>, Status> {
        let from = fields::origin(&request);
        let request = request.into_inner();
        // Look for the endpoint among the active drains and not in the fleet file, because a
        // drained endpoint may have been removed from that file.
        let mut drains = self.active().await?;
        drains.retain(|drain| {
            is_meant(&drain.endpoint, &request.endpoint)
                && (request.backend.is_empty() || request.backend == drain.backend)
        });
        from.keep_own(&self.0, &mut drains, |drain| &drain.backend)?;
        let caller = fields::caller(&request.actor, &request.reason, from)?;
        if drains.is_empty() {
            let endpoint = grpc_errors::shorten(&request.endpoint, 300);
            let message = format!(
                "{endpoint:?} is not drained: `rampctl endpoint list` shows the drained \
                     endpoints"
            );
            return Err(grpc_errors::precondition("NO_DRAIN", message));
        }
        drains.iter_mut().for_each(|drain| drain.expire_time = None);
        let response = v1::ClearEndpointDrainResponse {
            warnings: self.put("ClearEndpointDrain", &mut drains, &caller).await,
            drains,
        };
        Ok(Response::new(response))
    }

    async fn list_endpoint_drains(
        &self,
        _: Request<v1::ListEndpointDrainsRequest>,
    ) -> Result<Response<v1::ListEndpointDrainsResponse>, Status> {
        let response = v1::ListEndpointDrainsResponse {
            drains: endpoint_drains::active(self.0.as_ref()),
        };
        Ok(Response::new(response))
    }

    async fn list_standbys(
        &self,
        _: Request<v1::ListStandbysRequest>,
    ) -> Result<Response<v1::ListStandbysResponse>, Status> {
        let response = v1::ListStandbysResponse {
            standbys: self.0.standbys.list(),
        };
        Ok(Response::new(response))
    }
}

impl Endpoints {
    /// Syncs with the store, and returns the active endpoint drains from all replicas.
    async fn active(&self) -> Result<Vec<v1::EndpointDrain>, Status> {
        let exchanged = journal::share(self.0.as_ref()).await;
        exchanged.map_err(|error| grpc_errors::of_store(&error))?;
        Ok(endpoint_drains::active(self.0.as_ref()))
    }

    /// Stores new or cleared endpoint drains, and returns any warnings for the client. Waits until
    /// the other replicas have read the change, because a deployment script continues as soon as
    /// the call returns.
    async fn put(
        &self,
        call: &str,
        drains: &mut [v1::EndpointDrain],
        caller: &Caller,
    ) -> Vec<String> {
        let plane = &self.0;
        for drain in &mut *drains {
            drain.actor.clone_from(&caller.actor);
            drain.reason.clone_from(&caller.reason);
            endpoint_drains::put(plane.as_ref(), drain);
            fields::audit(
                call,
                &format!("{} of {}", drain.endpoint, drain.backend),
                caller,
            );
        }
        if journal::share(plane.as_ref()).await.is_err() {
            return vec![
                "the store is unreachable: agents get this change once it is reachable again"
                    .to_owned(),
            ];
        }
        for drain in &*drains {
            endpoint_drains::report(plane.as_ref(), drain, Some(caller)).await;
        }
        if plane.peers.has_others(&plane.name) {
            tokio::time::sleep(journal::EVERY.mul_f64(1.5)).await;
        }
        Vec::new()
    }
}

/// Returns whether the address that an operator gave (`asked`) refers to the configured `endpoint`.
/// The operator may omit the scheme, such as `http://`.
fn is_meant(endpoint: &str, asked: &str) -> bool {
    let asked = asked.trim().trim_end_matches('/');
    let authority = endpoint
        .split_once("://")
        .map_or(endpoint, |(_, rest)| rest);
    asked.eq_ignore_ascii_case(endpoint) || asked.eq_ignore_ascii_case(authority)
}

/// Builds the drains that take `endpoint` out of traffic: one for each backend that uses the
/// endpoint. If `backend` is not empty, only that backend is considered.
fn targets(
    fleet: &ActiveConfig,
    endpoint: &str,
    backend: &str,
) -> Result<Vec<v1::EndpointDrain>, Status> {
    if endpoint.trim().is_empty() {
        let message = "must be set, for example \"10.0.0.10:8080\"";
        return Err(grpc_errors::invalid("endpoint", message));
    }
    if !backend.is_empty() {
        lookup::backend(fleet, backend)?;
    }
    let mut drains = Vec::new();
    let mut known = BTreeSet::new();
    let backends = fleet.backends();
    for (name, _, of) in
        backends.filter(|(name, ..)| backend.is_empty() || name.as_str() == backend)
    {
        for configured in of.endpoints.iter().map(ToString::to_string) {
            if is_meant(&configured, endpoint) {
                let drain = v1::EndpointDrain {
                    backend: name.to_string(),
                    endpoint: configured.clone(),
                    ..Default::default()
                };
                drains.push(drain);
            }
            known.insert(configured);
        }
    }
    if drains.is_empty() {
        Err(grpc_errors::not_among(
            "endpoint",
            endpoint,
            known.iter().map(String::as_str),
        ))
    } else {
        Ok(drains)
    }
}

fn check_others_remain(
    fleet: &ActiveConfig,
    drain: &v1::EndpointDrain,
    active: &[v1::EndpointDrain],
) -> Result<(), Status> {
    let name = lookup::backend(fleet, &drain.backend)?;
    let drained = active.iter().filter(|other| other.backend == drain.backend);
    let is_drained = |endpoint: String| {
        drained
            .clone()
            .chain([drain])
            .any(|d| d.endpoint == endpoint)
    };
    let configured = fleet.backend(&name).into_iter();
    let endpoints = configured.flat_map(|(_, backend)| &backend.endpoints);
    if !endpoints.map(ToString::to_string).all(is_drained) {
        return Ok(());
    }
    let message = format!(
        "{} is the last undrained endpoint of {name}, so nothing was drained: use `rampctl drain \
         {} --service {}`",
        drain.endpoint,
        name.region(),
        name.service()
    );
    Err(grpc_errors::precondition("LAST_ENDPOINT", message))
}

/// Returns a warning about missing agents, which cannot receive the drain.
fn unreached(plane: &Plane) -> Option<String> {
    let missing = roster::missing(plane);
    let names = grpc_errors::few("", missing.iter().map(|entry| entry.agent.as_str()));
    (!missing.is_empty())
        .then(|| format!("these agents are missing, and may keep using the endpoint: {names}"))
}

/// Returns a warning about the Envoys and HAProxys, which will keep using a drained endpoint.
fn unable(plane: &Plane) -> Option<String> {
    let mut agents = plane.peers.agents();
    agents.retain(|(_, agent)| !Kind::of(&agent.version).can().reads_fleet_file);
    let names = grpc_errors::few("", agents.iter().map(|(_, agent)| agent.agent.as_str()));
    (!agents.is_empty()).then(|| format!("Envoys and HAProxys cannot drain an endpoint: {names}"))
}
