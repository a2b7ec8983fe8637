//! The fleet's circuit breaking and failover inside a Rust service, without a proxy in between.
//!
//! A [`Fleet`] is this process's link to the control plane. Its [`layer`](Fleet::layer) wraps any tower client of HTTP
//! or gRPC. For each call it picks a region by the fleet's decisions, and reports the outcome.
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
//! The layer points the request's URI at an endpoint of that region, from the fleet file. A client that ignores the
//! URI, such as tonic's `Channel`, needs one instance for each region, in a [`ByRegion`].
//!
//! No call waits for the control plane. Until the fleet file has arrived, calls pass unchanged; while the control plane
//! is away, a local breaker acts.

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
