//! Implements `RegionService` (region outages, loss predictions and drains) and `ShadowService`
//! (the report on SHADOW mode).

use std::{sync::Arc, time::Duration};

use rampmeter_api::{
    convert::duration_up_to,
    v1::{self, region_service_server::RegionService, shadow_service_server::ShadowService},
};
use tonic::{Request, Response, Status};

use super::operator::drains;
use crate::{
    grpc_errors,
    plane::Plane,
    recovery::overrides,
    reporting::{
        outages::region,
        what_if::{self, shadow},
    },
    state::journal::shadow_records,
};

pub(super) struct Regions(pub(super) Arc<Plane>);

#[tonic::async_trait]
impl RegionService for Regions {
    async fn list_regions(
        &self,
        _: Request<v1::ListRegionsRequest>,
    ) -> Result<Response<v1::ListRegionsResponse>, Status> {
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let mut losses = self.0.reporting.what_if.losses();
        let mut response = v1::ListRegionsResponse::default();
        for name in what_if::regions(&fleet) {
            let one = v1::Region {
                name: name.to_string(),
                outage: region::latest(&self.0.journal, name.as_str()),
                loss: losses.remove(name).and_then(|loss| loss.now),
            };
            response.regions.push(one);
        }
        response.regions.sort_by_key(|one| {
            one.outage
                .as_ref()
                .is_none_or(|outage| outage.end_time.is_some())
        });
        Ok(Response::new(response))
    }

    async fn predict_loss(
        &self,
        request: Request<v1::PredictLossRequest>,
    ) -> Result<Response<v1::PredictLossResponse>, Status> {
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let request = request.into_inner();
        let (region, mut services) = drains::targets(&fleet, &request.region, &request.service)?;
        services
            .retain(|name| !request.only_movable || fleet.file.services[*name].backends.len() > 1);
        let mut loss =
            what_if::loss(&self.0.reporting, &fleet, &region, services, request.drain).await;
        if !request.drain {
            loss.warnings
                .extend(placement_warning(&self.0, region.as_str()));
        }
        Ok(Response::new(loss))
    }

    async fn drain_movable_services(
        &self,
        request: Request<v1::DrainRegionRequest>,
    ) -> Result<Response<v1::DrainRegionResponse>, Status> {
        overrides::around(self.0.as_ref(), drains::set(&self.0, request, true))
            .await
            .map(Response::new)
    }
}

#[tonic::async_trait]
impl ShadowService for Regions {
    async fn get_shadow_report(
        &self,
        request: Request<v1::GetShadowReportRequest>,
    ) -> Result<Response<v1::GetShadowReportResponse>, Status> {
        let fleet = self.0.config().ok_or_else(grpc_errors::no_config)?;
        let span = request
            .into_inner()
            .span
            .map_or(Ok(Duration::from_hours(24)), |span| {
                duration_up_to("span", Some(&span), shadow_records::SHADOW_HISTORY)
            });
        let span = span.map_err(|error| Status::invalid_argument(error.to_string()))?;
        Ok(Response::new(shadow::report(self.0.as_ref(), &fleet, span)))
    }
}

/// Returns a warning unless some replica is known to run outside `lost`.
fn placement_warning(plane: &Plane, lost: &str) -> Option<String> {
    let others = plane
        .shared_resources
        .of_others(|usage| Some(usage.region.clone()));
    let regions = || {
        others
            .iter()
            .map(|(_, region)| region.as_str())
            .chain([plane.region.as_str()])
    };
    if regions().all(|region| region == lost) {
        Some(format!(
            "every control plane replica runs in {lost}, so operators could not act after its \
             loss: run a replica in another region"
        ))
    } else if regions().all(|region| region == lost || region.is_empty()) {
        Some(format!(
            "no control plane replica is known to run outside {lost}: set --region on each replica"
        ))
    } else {
        None
    }
}
