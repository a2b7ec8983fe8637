//! Sets or clears a region's drain for many services at once, so that all of them change or none does.

use fleet_rules::{
    Steering, Version,
    ids::{RegionName, ServiceName},
    steering::{Drain, SteeringInput},
};
use futures_util::{StreamExt, stream};
use tonic::Status;

use crate::{
    api::services::operator::fields,
    decisions::commit::{AT_ONCE, ATTEMPTS, Attempt, ServiceRecord},
    grpc_errors,
    plane::Plane,
    recovery::overrides,
    state::{
        config::{self, ActiveConfig},
        events::Caller,
    },
};

/// One lost race would undo the change for all services, so it gets more attempts than an automatic decision.
const PUT_ATTEMPTS: usize = 8 * ATTEMPTS;

/// Gives each service its drain, and audits the `call`. Returns the services with the drains that they had
/// before. If one fails, the others are undone.
pub(super) async fn all(
    plane: &Plane,
    fleet: &ActiveConfig,
    region: &RegionName,
    wanted: Vec<(ServiceRecord, Option<Drain>)>,
    (call, caller): (&str, &Caller),
) -> Result<Vec<(ServiceName, Option<Drain>)>, Status> {
    let before = wanted.iter().map(|(known, _)| {
        let drain = known.steering.drains.get(region);
        (known.name.clone(), drain.cloned())
    });
    let before = Vec::from_iter(before);
    let names = Vec::from_iter(before.iter().map(|(name, _)| name.as_str()));
    let subject = format!("{region} of {}", names.join(", "));
    let results = put_all(plane, fleet, region, wanted, caller).await;
    let Some(error) = results.iter().find_map(|result| result.as_ref().err()) else {
        fields::audit(call, &subject, caller);
        return Ok(before);
    };
    let message = format!("{}; the change is undone for all services", error.message());
    let error = Status::with_details(error.code(), &message, error.details().to_vec().into());
    fields::audit(call, &format!("{subject}: {message}"), caller);
    let mut done = Vec::new();
    for ((name, drain), result) in before.into_iter().zip(results) {
        // A commit that failed may still have happened, and the undoing may fail too. An order without a
        // version is committed as soon as the store allows it.
        let steering = Steering {
            version: Version::default(),
            drains: drain
                .iter()
                .map(|one| (region.clone(), one.clone()))
                .collect(),
            ..Steering::default()
        };
        overrides::note(plane, overrides::of_steering(&name, region, &steering));
        done.extend(result.ok().map(|known| (known, drain)));
    }
    let caller = Caller {
        reason: "undone, because the change failed for some services".to_owned(),
        ..caller.clone()
    };
    put_all(plane, fleet, region, done, &caller).await;
    Err(error)
}

async fn put_all(
    plane: &Plane,
    fleet: &ActiveConfig,
    region: &RegionName,
    wanted: Vec<(ServiceRecord, Option<Drain>)>,
    caller: &Caller,
) -> Vec<Result<ServiceRecord, Status>> {
    let puts = wanted.into_iter();
    let puts = puts.map(|(known, drain)| put(plane, fleet, known, region, drain, caller));
    let puts = stream::iter(Vec::from_iter(puts));
    puts.buffered(AT_ONCE).collect().await
}

/// Sets one service's drain of `region` in the store, or clears it if `drain` is `None`.
async fn put(
    plane: &Plane,
    fleet: &ActiveConfig,
    mut known: ServiceRecord,
    region: &RegionName,
    drain: Option<Drain>,
    caller: &Caller,
) -> Result<ServiceRecord, Status> {
    let settings = config::settings(fleet.file.service(known.name.as_str()));
    for _ in 0..PUT_ATTEMPTS {
        let now = plane.clock.now();
        let input = SteeringInput::Drain(region.clone(), drain.clone());
        let attempt = known.try_commit(plane, &settings, input, now, Some(caller));
        match attempt.await.map_err(|e| grpc_errors::of_store(&e))? {
            Attempt::Done(_) | Attempt::Unchanged(_) => {
                let order = overrides::of_steering(&known.name, region, &known.steering);
                overrides::note(plane, order);
                plane.evaluation_queue.urge_services([known.name.clone()]);
                return Ok(known);
            }
            Attempt::Lost => {}
        }
    }
    Err(grpc_errors::too_fast(known.name.as_str()))
}
