//! A tower layer that authorises each gRPC call before its handler runs. A rejected call gets an
//! error status that gives the reason.

use std::{
    sync::Arc,
    task::{Context, Poll},
    time::SystemTime,
};

use futures_util::{FutureExt, future::BoxFuture};
use http::{Request, Response};
use identity::Holder;
use rampmeter_api::store::Command;
use tokio::sync::oneshot;
use tonic::{Status, body::Body};
use tower::{Layer, Service, ServiceExt};

use super::notices;
use crate::{
    auth::{
        Known, Peer, Proof, Who, aliases, bearer, credentials, rules, stream_expiry::until_revoked,
    },
    plane::Plane,
    state::{commands, tasks},
};

/// The layer that applies access control to all gRPC services of a replica.
#[derive(Clone)]
pub(crate) struct Guard(pub Arc<Plane>);

/// A gRPC service wrapped in access control.
#[derive(Clone)]
pub(crate) struct Guarded<S> {
    inner: S,
    plane: Arc<Plane>,
}

impl<S> Layer<S> for Guard {
    type Service = Guarded<S>;

    fn layer(&self, inner: S) -> Guarded<S> {
        Guarded {
            inner,
            plane: self.0.clone(),
        }
    }
}

impl<S> Service<Request<Body>> for Guarded<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(cx)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // Every request should carry a `Peer`, which describes the client's connection. If the
        // `Peer` is missing, treat the connection as plain text from an unknown address.
        let peer = request.extensions().get::<Peer>().cloned();
        let peer = peer.unwrap_or(Peer {
            address: None,
            proof: Proof::Plain,
        });
        let path = request.uri().path();
        let call = notices::Call::of(path);
        let is_steering = rules::is_steering(path);
        let access = &self.plane.auth.access;
        match access.authorise_with_owners(path, request.headers(), &peer, SystemTime::now()) {
            Ok((who, roles, only)) => {
                request.extensions_mut().insert(roles);
                if let Some(owners) = only {
                    request.extensions_mut().insert(owners);
                }
                request.extensions_mut().insert(who.clone());
                let aliases = who
                    .known()
                    .map(|known| aliases(known, bearer(request.headers())))
                    .unwrap_or_default();
                let command = command_of(&request, &aliases);
                let answer = self.inner.call(request);
                let plane = self.plane.clone();
                let answer = async move {
                    let mut response = match command {
                        Some(command) => commands::attribute(command, answer).await?,
                        None => answer.await?,
                    };
                    if let Some(call) = call {
                        notices::add(plane.as_ref(), call, response.headers_mut()).await;
                    }
                    Ok(response)
                };
                let answer = if is_steering {
                    beyond_client(answer).boxed()
                } else {
                    answer.boxed()
                };
                match who {
                    // If the client is a person, make the response stream end when their credential
                    // is revoked. Streams to agents need no such wrapper, because their handlers
                    // check for revocation themselves.
                    Who::Known(known) if matches!(known.holder, Holder::Person { .. }) => {
                        let plane = self.plane.clone();
                        Box::pin(async move {
                            Ok(answer
                                .await?
                                .map(|body| until_revoked(body, plane.auth.clone(), aliases)))
                        })
                    }
                    _ => answer,
                }
            }
            Err(status) => {
                access
                    .refusals
                    .note(&peer, path, &peer.name(), status.message());
                Box::pin(async move { Ok(status.into_http()) })
            }
        }
    }
}

/// Runs a call in a task of its own, so that it is finished and audited even if its client gives up.
async fn beyond_client<E: Send + 'static>(
    call: impl Future<Output = Result<Response<Body>, E>> + Send + 'static,
) -> Result<Response<Body>, E> {
    let (sender, answer) = oneshot::channel();
    tasks::spawn(async move { drop(sender.send(call.await)) });
    let unknown = || Status::internal("the call ended early, so its outcome is unknown");
    answer.await.unwrap_or_else(|_| Ok(unknown().into_http()))
}

/// Describes the method and author of a call, or returns `None` if the client is not a known person.
fn command_of(request: &Request<Body>, aliases: &[Known]) -> Option<Command> {
    let Holder::Person { name, .. } = &aliases.first()?.holder else {
        return None;
    };
    let command = Command {
        method: request.uri().path().rsplit('/').next()?.to_owned(),
        author: fleet_rules::text::escape(name).into_owned(),
        credentials: credentials::describe(aliases, bearer(request.headers())),
        ..Default::default()
    };
    Some(command)
}

/// A service that runs before access control, and reloads the identity provider's keys if a token
/// is signed by an unknown key.
#[derive(Clone)]
pub(crate) struct LearnKeys<S>(pub(crate) Guarded<S>);

impl<S> Service<Request<Body>> for LearnKeys<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send + 'static,
    S::Error: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Self::Response, S::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let guarded = self.0.clone();
        Box::pin(async move {
            guarded.plane.auth.access.learn_key(request.headers()).await;
            guarded.oneshot(request).await
        })
    }
}
