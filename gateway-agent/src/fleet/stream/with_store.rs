//! Finds a control plane that has its store, while the connected one has none and cannot decide.
//! The stream stays until there is one: mostly the store is away for all.

use std::time::Duration;

use tokio::time::{sleep, timeout};
use tonic_health::pb::{
    HealthCheckRequest, health_check_response::ServingStatus, health_client::HealthClient,
};

use super::{ControlPlane, PATIENCE};
use crate::{
    dice::uniform,
    fleet::{drive::Shared, local::Identity},
};

/// The first and the longest pause between two searches, each plus up to the same at random.
const PAUSES: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(16));

/// It is SERVING only with a store.
const NEEDS_STORE: &str = "rampmeter.v1.OperatorService";

/// Returns its place in `planes`. The connected address is asked, too: it may be a load balancer's.
pub(super) async fn find(control: &Shared, planes: &[ControlPlane]) -> usize {
    let lacks_store = || control.lock().status.store_unavailable;
    let mut pause = PAUSES.0;
    loop {
        while !lacks_store() {
            pause = PAUSES.0;
            sleep(pause).await;
        }
        sleep(pause.mul_f64(1.0 + uniform())).await;
        pause = (2 * pause).min(PAUSES.1);
        let who = control.lock().identity.clone();
        for (place, plane) in planes.iter().enumerate() {
            if lacks_store() && has_store(plane, &who).await {
                // A store that has just come back reaches all replicas within this time.
                sleep(PAUSES.0).await;
                if lacks_store() {
                    return place;
                }
            }
        }
    }
}

async fn has_store(plane: &ControlPlane, who: &Identity) -> bool {
    let Ok(channel) = plane.channel(who).await else {
        return false;
    };
    let service = NEEDS_STORE.to_owned();
    let answer = timeout(
        PATIENCE,
        HealthClient::new(channel).check(HealthCheckRequest { service }),
    )
    .await;
    matches!(answer, Ok(Ok(answer)) if answer.get_ref().status() == ServingStatus::Serving)
}
