//! Exposes the region that was chosen for a call, and routes calls to a separate client for each
//! region.

use std::{
    fmt,
    pin::Pin,
    task::{Context, Poll},
};

use fleet_rules::BackendName;
use http::Request;
use tower::{BoxError, Service, ServiceExt};

/// The region that was chosen for a call. The layer adds it to the extensions of both the request
/// and the response.
#[derive(Clone, PartialEq, Eq)]
pub struct Region(pub(crate) BackendName);

impl Region {
    /// Returns the region's name in the fleet file.
    pub fn as_str(&self) -> &str {
        self.0.region()
    }
}

impl fmt::Display for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl fmt::Debug for Region {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.as_str().fmt(f)
    }
}

/// A service that sends each request to the client for its [`Region`]. Requests without a region go
/// to the first client.
///
/// Provide a client for every region in the POP's `region_order`. A call to a region without a
/// client fails, and is not reported to the control plane.
#[derive(Debug, Clone)]
pub struct ByRegion<S>(std::sync::Arc<[(String, S)]>);

/// The error returned when a [`ByRegion`] has no client for the chosen region.
#[derive(Debug, thiserror::Error)]
#[error("ByRegion has no client for region {0:?}")]
pub(crate) struct NoClient(String);

impl<S> ByRegion<S> {
    /// Creates the service from pairs of a region name and that region's client.
    pub fn new(clients: impl IntoIterator<Item = (impl Into<String>, S)>) -> Self {
        Self(
            clients
                .into_iter()
                .map(|(name, client)| (name.into(), client))
                .collect(),
        )
    }
}

impl<S, B> Service<Request<B>> for ByRegion<S>
where
    S: Service<Request<B>, Error: Into<BoxError>, Future: Send> + Clone + Send + 'static,
    B: Send + 'static,
{
    type Response = S::Response;
    type Error = BoxError;
    type Future = Pin<Box<dyn Future<Output = Result<S::Response, BoxError>> + Send>>;

    /// Always returns ready. Each call waits for its own region's client instead, so that a hanging
    /// region does not block the others.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), BoxError>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<B>) -> Self::Future {
        let region = request.extensions().get().map(Region::as_str);
        let found = self
            .0
            .iter()
            .find(|(name, _)| region.is_none_or(|region| region == name));
        let client = found.map(|(_, client)| client.clone());
        let client = client.ok_or_else(|| NoClient(region.unwrap_or_default().to_owned()));
        Box::pin(async move { client?.oneshot(request).await.map_err(Into::into) })
    }
}
