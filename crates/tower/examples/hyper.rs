//! Calls `payments` once with hyper's client, in the region that the fleet chooses.
//!
//!     cargo run -p rampmeter-tower --example hyper -- http://127.0.0.1:7700 fra1

use std::time::Duration;

use bytes::Bytes;
use http_body_util::Empty;
use hyper_util::{client::legacy::Client, rt::TokioExecutor};
use rampmeter_tower::{Fleet, Refusal, Region};
use tower::{BoxError, ServiceBuilder, ServiceExt};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [control_plane, pop] = &arguments[..] else {
        return Err("usage: hyper CONTROL-PLANE POP".into());
    };
    let fleet = Fleet::builder(pop).control_plane(control_plane).start()?;
    let payments = ServiceBuilder::new()
        .layer(fleet.layer("payments"))
        .timeout(Duration::from_secs(5))
        .service(Client::builder(TokioExecutor::new()).build_http());
    // Wait for the fleet file and decisions. Until then, even writes would go to the host in their URI.
    tokio::time::timeout(Duration::from_secs(5), fleet.ready()).await?;

    let request = http::Request::get("/payments/7").body(Empty::<Bytes>::new())?;
    match payments.oneshot(request).await {
        Ok(answer) => {
            let region = answer.extensions().get().map_or("?", Region::as_str);
            println!("{} from {region}", answer.status());
        }
        Err(error) => match Refusal::find(&*error) {
            Some(refusal) => println!(
                "rejected: {:?}, retry after {:.0?}",
                refusal.reason, refusal.retry_after
            ),
            None => return Err(error),
        },
    }
    Ok(())
}
