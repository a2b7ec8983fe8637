//! Adds Rampmeter's circuit breaking and failover to a Rust service, without a proxy in between.
//!
//! A [`Fleet`] is this process's connection to the control plane. Its [`layer`](Fleet::layer) wraps
//! any tower HTTP or gRPC client. For each call, the layer picks a region according to the fleet's
//! decisions, and reports the outcome.
//!
//! ```
//! use rampmeter_tower::{Fleet, Refusal, Region};
//! use tower::{ServiceBuilder, ServiceExt};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), tower::BoxError> {
//! # let hyper_client = tower::service_fn(async |_| Ok::<_, tower::BoxError>(http::Response::new(String::new())));
//! # let address = "http://control-plane.invalid:7700";
//! let fleet = Fleet::builder("fra1").control_plane(address).start()?;
//! let payments = ServiceBuilder::new().layer(fleet.layer("payments")).service(hyper_client);
//!
//! let request = http::Request::get("http://payments.internal/charges/7").body(String::new())?;
//! match payments.oneshot(request).await {
//!     Ok(answer) => println!("{} from {:?}", answer.status(), answer.extensions().get::<Region>()),
//!     Err(error) => match Refusal::find(&*error) {
//!         Some(refusal) => println!("not sent; try again in {:?}", refusal.retry_after),
//!         None => return Err(error),
//!     },
//! }
//! # Ok(())
//! # }
//! ```
//!
//! The layer rewrites the request's URI to an endpoint of the chosen region, taken from the fleet
//! file. If your client ignores the URI, as tonic's `Channel` does, create one client for each
//! region and combine them with [`ByRegion`].
//!
//! Calls never wait for the control plane. Until the fleet file has arrived, they pass through
//! unchanged. While the control plane is unreachable, a local breaker protects each backend.

#![warn(missing_docs)]

mod body;
mod call;
mod fleet;
mod future;
mod layer;
mod refusal;
mod region;
mod route;

pub use self::{
    body::ResponseBody,
    fleet::{Builder, Fleet, StartError},
    future::ResponseFuture,
    layer::{FleetLayer, FleetService},
    refusal::{Reason, Refusal},
    region::{ByRegion, Region},
};

#[cfg(test)]
mod tests;
