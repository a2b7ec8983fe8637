//! Asks every replica in the address list for its status.

use std::time::Duration;

use futures_util::future::join_all;
use rampmeter_api::v1::{self, replica_service_client::ReplicaServiceClient};
use tokio::time::{Instant, timeout};

use super::{ControlPlane, PATIENCE};
use crate::fleet::{drive::Shared, local::Identity};

/// What an agent knows about one replica.
#[derive(Debug, Clone, Default)]
pub(super) struct Replica {
    pub(super) response_time: Duration,
    pub(super) has_store: bool,
    /// The replica's status.
    pub(super) status: v1::ReplicaStatus,
}

impl Replica {
    fn of(response: v1::SurveyResponse, response_time: Duration) -> Self {
        Self {
            response_time,
            has_store: response.store_available,
            status: response.status.unwrap_or_default(),
        }
    }

    /// Describes the replica that the agent is connected to.
    pub(super) fn connected(control: &Shared) -> Self {
        let control = control.lock();
        Self {
            response_time: Duration::ZERO,
            has_store: !control.status.store_unavailable,
            status: control.contact.replica.clone(),
        }
    }

    /// Returns the replica's store if the replica can reach it.
    pub(super) fn store(&self) -> Option<&v1::StoreIdentity> {
        self.status.store.as_ref().filter(|_| self.has_store)
    }

    /// Returns whether both replicas are known to use different stores.
    pub(super) fn has_other_store_than(&self, other: &Self) -> bool {
        self.store()
            .zip(other.store())
            .is_some_and(|(one, other)| one.id != other.id)
    }
}

/// Returns what each of `planes` responds, and tells replicas of different stores about each other.
pub(super) async fn all(
    control: &Shared,
    planes: &[ControlPlane],
    connected: usize,
) -> Vec<Option<Replica>> {
    let who = control.lock().identity.clone();
    let own = Replica::connected(control);
    let all = join_all(planes.iter().map(|plane| ask(plane, &who, own.store()))).await;
    let other = all
        .iter()
        .flatten()
        .find(|one| one.has_other_store_than(&own));
    if let Some(other) = other {
        ask(&planes[connected], &who, other.store()).await;
    }
    all
}

async fn ask(
    plane: &ControlPlane,
    who: &Identity,
    seen: Option<&v1::StoreIdentity>,
) -> Option<Replica> {
    let request = v1::SurveyRequest {
        seen: seen.cloned(),
    };
    let simulated = crate::simulation::network()
        .map(|network| network.survey(plane.address(), request.clone()));
    if let Some(response) = simulated {
        let asked = Instant::now();
        let response = timeout(PATIENCE, response).await.ok()??;
        return Some(Replica::of(response, asked.elapsed()));
    }
    let channel = plane.channel(who).await.ok()?;
    let asked = Instant::now();
    let mut client = ReplicaServiceClient::new(channel);
    let response = timeout(PATIENCE, client.survey(request)).await.ok()?.ok()?;
    Some(Replica::of(response.into_inner(), asked.elapsed()))
}
