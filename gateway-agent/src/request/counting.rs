//! Counts request outcomes per route, always using the routes of the active fleet file.
//!
//! During a rollout, this agent may actually route requests with a staged (new) fleet file. Each
//! request is still counted under the route that the active file would have chosen. So if the
//! staged file misroutes or drops a service's requests, the damage shows in that service's
//! statistics.

use std::sync::Arc;

use agent_core::{
    admit::{
        counts::responses::{Asked, Counted, Delivery, ResponseCounters},
        latency::request_class::RequestClass,
        ranking::Ranking,
        snapshot::Snapshot,
    },
    classify,
};
use fleet_config::{RouteRequest, Router, paths};
use fleet_rules::{
    OutcomeClass,
    rollout::{Effect, ResponseClass},
    traffic::Method,
};
use http::request::Parts;

use super::{
    agent_error::{GRPC_STATUS, OURS},
    body::BoxedResponse,
    client_request::Client,
    upgrade, validate,
};

#[derive(Debug)]
pub(crate) struct Counting {
    answers: Arc<ResponseCounters>,
    /// A router for the active fleet file. It is set only while a rollout makes this agent route
    /// requests with a different, staged file.
    active: Option<Router<usize>>,
    /// The rules that identify a client, for each route of the active fleet file.
    rankings: Vec<Ranking>,
}

impl Counting {
    pub(crate) fn new(snapshot: &Snapshot) -> Self {
        let answers = snapshot.answers().clone();
        let active = snapshot
            .is_staged()
            .then(|| Router::of(answers.fleet(), |entry| Some(entry.number)));
        let rankings = answers
            .fleet()
            .routes()
            .map(|entry| Ranking::of(None, entry.service))
            .collect();
        Self {
            answers,
            active,
            rankings,
        }
    }

    /// Starts tracking a request for the per-route outcome statistics. `route` is the number of the
    /// route that actually handles the request. During a rollout, the request is instead counted
    /// under the route that the active fleet file would choose.
    #[inline]
    pub(super) fn begin(
        &self,
        core: usize,
        client: &Client,
        parts: &Parts,
        mut route: Option<usize>,
    ) -> Option<Counted<'_>> {
        let target = || validate::inspect(parts, &client.host.limits).ok();
        if let Some(router) = &self.active {
            let has_header = |name: &str, value: &str| {
                parts.headers.get_all(name).iter().any(|sent| sent == value)
            };
            let target = target()?;
            let query = parts.uri.query().unwrap_or_default();
            let request =
                RouteRequest::new(&target.host, parts.method.as_str(), query, &has_header)
                    .detect_preflight(|name| parts.headers.get(name)?.to_str().ok())
                    .named_by_gateway(super::gateway::named_service(client, &parts.headers).ok()?);
            route = router
                .route(&request, &paths::merged(&target.path))
                .copied();
        }
        let address = || client.address_key(&parts.headers);
        let ranking = route.and_then(|number| self.rankings.get(number));
        let key = ranking.map_or_else(address, |ranking| ranking.client(&parts.headers, address));
        let asked = Asked {
            method: Method::of(parts.method.as_str()),
            url: RequestClass::of(parts.method.as_str(), parts.uri.path(), None).url,
            websocket_status: upgrade::websocket_status(parts),
        };
        self.answers
            .begin_for_client(core, route, (key.bits(), asked), || {
                target().map(|target| {
                    [
                        target.host.to_string(),
                        parts.method.to_string(),
                        paths::merged(&target.path).into_owned(),
                    ]
                })
            })
    }
}

/// Returns the setting that made a filter respond to a request. CORS preflights and `Max-Forwards`
/// have none, because the agent then does what the client asked for.
pub(super) fn effect_of(response: &BoxedResponse) -> Option<Effect> {
    match response.headers().get(OURS)?.as_bytes() {
        b"reason=redirect" => Some(Effect::Redirect),
        b"reason=respond" => Some(Effect::Respond),
        b"reason=forward_auth" => Some(Effect::Deny),
        _ => None,
    }
}

/// Counts a response that is not a rejection by admission control. If its body is still to come
/// from the backend, an error in the body or the trailers is counted later.
#[inline]
pub(super) fn count(
    counted: Counted<'_>,
    response: &BoxedResponse,
    grpc: bool,
    delivery: Delivery,
) {
    match answer_of(response, grpc) {
        ResponseClass::Served => {
            let served = counted.served(delivery);
            if let Some(relay) = response.body().relay() {
                relay.borrow_mut().report_errors_to(served);
            }
        }
        class => counted.end(class),
    }
}

/// Classifies a response for the per-route statistics as served, failed or a client error. Not for
/// responses with which the agent itself rejects a request.
#[inline]
fn answer_of(response: &BoxedResponse, grpc: bool) -> ResponseClass {
    let status = response.status();
    let fields = response.headers();
    if status.as_u16() < 400 && !(grpc && fields.get(GRPC_STATUS).is_some_and(|code| code != "0")) {
        return ResponseClass::Served;
    }
    if status.is_server_error()
        || classify::at_header(grpc, status, fields)
            .is_some_and(|verdict| verdict.class != OutcomeClass::Success)
    {
        ResponseClass::Failed
    } else {
        ResponseClass::ClientError
    }
}
