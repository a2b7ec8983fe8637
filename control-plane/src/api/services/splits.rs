//! Implements `SplitService`, which lists traffic splits, rolls them back and resumes them. A split
//! sends a share of a service's requests to another target.

use std::{collections::BTreeSet, sync::Arc};

use rampmeter_api::v1::{self, split_service_server::SplitService};
use tonic::{Request, Response, Status};

use super::operator::fields;
use crate::{
    decisions::splits,
    grpc_errors,
    plane::Plane,
    state::{events::Caller, journal},
};

/// The `SplitService` implementation.
pub(super) struct Splits(pub(super) Arc<Plane>);

#[tonic::async_trait]
impl SplitService for Splits {
    async fn list_splits(
        &self,
        _: Request<v1::ListSplitsRequest>,
    ) -> Result<Response<v1::ListSplitsResponse>, Status> {
        let response = v1::ListSplitsResponse {
            splits: splits::with_outcomes(self.0.as_ref()),
        };
        Ok(Response::new(response))
    }

    async fn roll_back_split(
        &self,
        request: Request<v1::RollBackSplitRequest>,
    ) -> Result<Response<v1::RollBackSplitResponse>, Status> {
        let from = fields::origin(&request);
        let asked = request.into_inner();
        self.check_owns(&from, &asked.name)?;
        let caller = fields::caller(&asked.actor, &asked.reason, from)?;
        let response = v1::RollBackSplitResponse {
            splits: self.change(&asked.name, true, &caller).await?,
        };
        Ok(Response::new(response))
    }

    async fn resume_split(
        &self,
        request: Request<v1::ResumeSplitRequest>,
    ) -> Result<Response<v1::ResumeSplitResponse>, Status> {
        let from = fields::origin(&request);
        let asked = request.into_inner();
        self.check_owns(&from, &asked.name)?;
        let caller = fields::caller(&asked.actor, &asked.reason, from)?;
        let response = v1::ResumeSplitResponse {
            splits: self.change(&asked.name, false, &caller).await?,
        };
        Ok(Response::new(response))
    }
}

impl Splits {
    /// Checks that the client may change every traffic split whose service or target is `name`.
    /// Permission depends on the owner of the service whose routes define the split.
    fn check_owns(&self, from: &fields::Origin, name: &str) -> Result<(), Status> {
        let mut meant = splits::all(self.0.as_ref())
            .into_iter()
            .filter(|(_, split)| split.service == name || split.target == name);
        meant.try_for_each(|(_, split)| from.check_owns(&self.0, &split.service))
    }

    /// Rolls back the traffic splits whose service or target is `name`, or resumes them if
    /// `rolled_back` is false. Splits that are already in the requested state are left unchanged.
    async fn change(
        &self,
        name: &str,
        rolled_back: bool,
        caller: &Caller,
    ) -> Result<Vec<v1::Split>, Status> {
        let plane = &self.0;
        journal::share(plane.as_ref())
            .await
            .map_err(|error| grpc_errors::of_store(&error))?;
        let (mut meant, others): (Vec<_>, Vec<_>) = splits::all(plane.as_ref())
            .into_iter()
            .partition(|(_, split)| split.service == name || split.target == name);
        if meant.is_empty() {
            let known = BTreeSet::from_iter(others.iter().map(|(_, split)| split.target.as_str()));
            return Err(if known.is_empty() {
                grpc_errors::precondition("NO_SPLIT", "the fleet file has no split".to_owned())
            } else {
                grpc_errors::not_among("split", name, known.iter().copied())
            });
        }
        for (name, _) in meant
            .iter()
            .filter(|(_, split)| split.rolled_back && rolled_back)
        {
            splits::repeat(plane.as_ref(), name);
        }
        for (name, split) in meant
            .iter_mut()
            .filter(|(_, split)| split.rolled_back != rolled_back)
        {
            let share = split.share;
            *split = splits::change(
                plane.as_ref(),
                name,
                rolled_back,
                caller.reason.clone(),
                Some(caller),
            );
            split.share = share;
            let call = if rolled_back {
                "RollBackSplit"
            } else {
                "ResumeSplit"
            };
            fields::audit(call, &format!("{} to {}", name.0, name.1), caller);
            splits::report(plane.as_ref(), name, split, Some(caller)).await;
        }
        // Write the changed splits to the store now. A failure is ignored, because the next sync
        // with the store writes them.
        let _ = journal::share(plane.as_ref()).await;
        Ok(meant.into_iter().map(|(_, split)| split).collect())
    }
}
