//! Defines the tower layer and service, which pick a region that can accept each call and send the
//! call to that region.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
    time::{Duration, Instant},
};

use agent_core::{
    admit::{
        backpressure::Waiter, gate::CoreGate, outliers::prefixes::Prefixes, permit::Permit,
        rejection::Denied, service::RequestInfo, snapshot::Snapshot,
    },
    chain::{Hop, baggage},
    classify, clock,
};
use arc_swap::ArcSwap;
use fleet_rules::{FailureKind, OutcomeClass, shed::ShedKey, steering::Fault};
use http::{Request, Response};
use http_body::Body;
use tower::{BoxError, Layer, Service};

use crate::{
    Fleet, Reason, Refusal, Region, ResponseBody, ResponseFuture, call::Call, future::Outcome,
    route::Route,
};

/// A layer that applies the fleet's circuit breaking and failover to a client of one service.
/// Create it with [`Fleet::layer`].
///
/// Put timeouts inside this layer, so that they count as backend failures. Put retries outside this
/// layer, so that the breaker can admit or reject each attempt.
#[derive(Debug, Clone)]
pub struct FleetLayer(Arc<Shared>);

/// A client wrapper that applies the fleet's circuit breaking and failover. A call fails with a
/// [`Refusal`] if it is rejected without being sent, or with the wrapped client's error. Calls need
/// a tokio runtime with timers enabled.
#[derive(Debug, Clone)]
pub struct FleetService<S> {
    inner: S,
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    fleet: Fleet,
    service: String,
    /// Whether the application vouches for the `baggage` of its calls.
    is_internal: bool,
    routed: ArcSwap<Routed>,
}

/// The service's routing data, cached for one version of the configuration.
#[derive(Debug)]
struct Routed {
    table: Arc<Snapshot>,
    route: Option<Arc<Route>>,
}

impl FleetLayer {
    pub(crate) fn new(fleet: Fleet, service: String, is_internal: bool) -> Self {
        let routed = ArcSwap::from_pointee(Routed::now(&fleet, &service, is_internal));
        Self(Arc::new(Shared {
            fleet,
            service,
            is_internal,
            routed,
        }))
    }
}

impl<S> Layer<S> for FleetLayer {
    type Service = FleetService<S>;

    fn layer(&self, inner: S) -> FleetService<S> {
        FleetService {
            inner,
            shared: self.0.clone(),
        }
    }
}

impl Routed {
    fn now(fleet: &Fleet, service: &str, is_internal: bool) -> Self {
        let gate = &fleet.0.gates[0];
        let table = gate.snapshot();
        let caller = ShedKey::of(&fastrand::u64(..).to_le_bytes());
        let route = Route::new(&table, gate, service, caller, is_internal).map(Arc::new);
        if route.is_none() && table.config.is_some() {
            tracing::warn!(
                service,
                "the service is not in the fleet file, so its calls are passed through unchanged"
            );
        }
        Self { table, route }
    }
}

impl Shared {
    /// Returns the gate, which admits and counts calls, that is assigned to the current thread. A
    /// gate's counters are atomic, so threads can share a gate and a call can finish on another
    /// thread.
    fn gate(&self) -> &CoreGate {
        static THREADS: AtomicUsize = AtomicUsize::new(0);
        thread_local!(static THREAD: usize = THREADS.fetch_add(1, Relaxed));
        let gates = &self.fleet.0.gates;
        &gates[THREAD.with(|thread| thread % gates.len())]
    }
}

impl<S, RequestBody, B> Service<Request<RequestBody>> for FleetService<S>
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error: Into<BoxError>, Future: Send>
        + Clone
        + Send
        + 'static,
    RequestBody: Body + Send + 'static,
    B: 'static,
{
    type Response = Response<ResponseBody<B>>;
    type Error = BoxError;
    type Future = ResponseFuture<S::Future, B>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        self.inner.poll_ready(cx).map_err(Into::into)
    }

    fn call(&mut self, mut request: Request<RequestBody>) -> Self::Future {
        let shared = &*self.shared;
        let gate = self.shared.gate();
        let mut routed = shared.routed.load();
        if !gate.is_current(&routed.table) {
            let current = Routed::now(&shared.fleet, &shared.service, shared.is_internal);
            shared.routed.store(Arc::new(current));
            routed = shared.routed.load();
        }
        let Some(route) = &routed.route else {
            return ResponseFuture::sent(self.inner.call(request), None);
        };
        let now = clock::instant();
        let grpc = classify::is_grpc(request.headers());
        let hop = (shared.is_internal && !route.trusted.is_empty()).then(|| {
            let hop = Hop::begin(
                &route.service,
                gate.core(),
                baggage::read(request.headers()),
            );
            request.extensions_mut().insert(hop.clone());
            hop
        });
        let info = route.info(&request, grpc, hop.as_deref());
        let future = match gate.admit_at(&route.service, &info, now, &|_| false) {
            Ok(permit) if permit.fault().is_none() => send(
                &mut self.inner,
                (route, &info),
                (request, grpc),
                permit,
                now,
            ),
            admitted @ (Ok(_) | Err(Denied::Full(_))) => {
                // The call will be sent later from a future. Move the inner client into that
                // future, because only this instance was made ready by `poll_ready`, and keep a
                // clone for later calls.
                let clone = self.inner.clone();
                let ready = std::mem::replace(&mut self.inner, clone);
                ResponseFuture::waiting(wait_and_send(
                    ready,
                    gate.clone(),
                    route.clone(),
                    request,
                    info,
                    admitted,
                ))
            }
            Err(denied) => {
                release(&mut self.inner);
                ResponseFuture::refused(Refusal::of(denied, &shared.service))
            }
        };
        future.ending(hop, grpc)
    }
}

/// Replaces the inner client with a clone, to release whatever the client reserved in `poll_ready`.
/// This is needed when a call is rejected instead of sent.
fn release<S: Clone>(inner: &mut S) {
    *inner = inner.clone();
}

fn send<S: Service<Request<RequestBody>> + Clone, RequestBody, B>(
    inner: &mut S,
    (route, info): (&Route, &RequestInfo),
    (mut request, grpc): (Request<RequestBody>, bool),
    mut permit: Permit,
    sent: Instant,
) -> ResponseFuture<S::Future, B> {
    let Some(endpoint) = route.pick(permit.backend(), sent) else {
        release(inner);
        return ResponseFuture::refused(Refusal::of(Denied::NoRegion, route.service.name.as_str()));
    };
    let method = fleet_rules::traffic::Method::of(request.method().as_str());
    permit.sending(&endpoint.address, 0, method, sent);
    permit.on_path(Prefixes::of(request.uri().path()));
    route.pass_on(&mut request, info, &endpoint);
    endpoint.point(request.uri_mut());
    request
        .extensions_mut()
        .insert(Region(endpoint.backend.name.clone()));
    ResponseFuture::sent(
        inner.call(request),
        Some(Call {
            permit,
            endpoint,
            grpc,
            sent,
            delivers_since: None,
        }),
    )
}

/// Handles a call that cannot be sent immediately. Waits in the queue if necessary, applies any
/// delay or failure that a drill injects, and then sends the call unless it was rejected or failed.
async fn wait_and_send<S, RequestBody, B>(
    mut inner: S,
    gate: CoreGate,
    route: Arc<Route>,
    request: Request<RequestBody>,
    info: RequestInfo,
    admitted: Result<Permit, Denied>,
) -> Outcome<B>
where
    S: Service<Request<RequestBody>, Response = Response<B>, Error: Into<BoxError>> + Clone,
{
    let (head, body) = request.into_parts();
    let mut permit = match admitted {
        Ok(permit) => permit,
        Err(full) => {
            let timeout = head
                .headers
                .get("grpc-timeout")
                .and_then(|value| classify::grpc_timeout(value.to_str().ok()?));
            let deadline =
                timeout.and_then(|timeout| tokio::time::Instant::now().checked_add(timeout));
            // Queue the request with a body size of 0, so that its body does not count towards the
            // queue's byte limit. The application holds the body in memory anyway.
            let waiter = Waiter::new(&route.service, &info, deadline).with_request(&head, Some(0));
            let waited = gate.wait_in_queue(waiter, full, &|_| false).await;
            waited.map_err(|denied| Refusal::of(denied, route.service.name.as_str()))?
        }
    };
    match permit.fault() {
        None => {}
        Some(Fault::Delay(by)) => {
            tokio::time::sleep(by).await;
            permit.delayed(by);
        }
        Some(fault @ (Fault::Error | Fault::Dead)) => {
            let kind = if fault == Fault::Dead {
                FailureKind::Connect
            } else {
                FailureKind::Http5xx
            };
            permit.finish(OutcomeClass::Failure(kind), None);
            let why = format!(
                "a drill injected a failure into this call to {}",
                route.service.name
            );
            return Err(Refusal::new(Reason::Drill, Duration::from_secs(1), why).into());
        }
    }
    let grpc = classify::is_grpc(&head.headers);
    let request = (Request::from_parts(head, body), grpc);
    send(
        &mut inner,
        (&route, &info),
        request,
        permit,
        clock::instant(),
    )
    .await
}
