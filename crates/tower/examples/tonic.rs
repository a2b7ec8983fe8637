//! Calls `payments` once with a client that tonic has generated, over one channel for each region.
//!
//!     cargo run -p rampmeter-tower --example tonic -- http://127.0.0.1:7700 fra1 \
//!         eu-west=http://10.0.0.1:50051 us-east=http://10.0.1.1:50051

use std::time::Duration;

use rampmeter_tower::{ByRegion, Fleet, Refusal, Region};
use tonic::transport::Endpoint;
use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};
use tower::{BoxError, Layer};

#[tokio::main]
async fn main() -> Result<(), BoxError> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [control_plane, pop, regions @ ..] = &arguments[..] else {
        return Err("usage: tonic CONTROL-PLANE POP REGION=URL...".into());
    };
    let mut channels = Vec::new();
    for region in regions {
        let (name, url) = region
            .split_once('=')
            .ok_or("each region must be given as REGION=URL")?;
        channels.push((name, Endpoint::from_shared(url.to_owned())?.connect_lazy()));
    }
    let fleet = Fleet::builder(pop).control_plane(control_plane).start()?;
    let mut payments = HealthClient::new(fleet.layer("payments").layer(ByRegion::new(channels)));
    // Wait for the fleet file and decisions. Until then, even writes would go to the first channel.
    tokio::time::timeout(Duration::from_secs(5), fleet.ready()).await?;

    match payments.check(HealthCheckRequest::default()).await {
        Ok(answer) => {
            let region = answer.extensions().get().map_or("?", Region::as_str);
            println!("{:?} from {region}", answer.get_ref().status());
        }
        Err(status) => match Refusal::find(&status) {
            Some(refusal) => println!(
                "{:?}: {:?}, retry after {:.0?}",
                status.code(),
                refusal.reason,
                refusal.retry_after
            ),
            None => return Err(status.into()),
        },
    }
    Ok(())
}
