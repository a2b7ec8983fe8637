//! The released items of `control_plane::quota`.

use std::sync::Arc;

use breaker_core::ids::ServiceName;
use rampmeter_api::v1;

use crate::{
    decisions::quotas,
    plane::{Plane, released::Fleet},
};

pub use crate::{
    decisions::quotas::{QuotaEvent as News, Quotas, Views},
    state::sessions::quota_leases::{Lease, QuotaOutbox as Slot},
};

pub fn write(plane: &Plane, page: &mut super::metrics::Page) {
    page.add(|all| quotas::add_metrics(plane, all));
}

pub async fn run(plane: Arc<Plane>) {
    quotas::run(plane).await;
}

pub fn status(plane: &Plane, fleet: &Fleet, service: &ServiceName) -> Vec<v1::QuotaStatus> {
    quotas::status(plane, &fleet.to_active(), service)
}
