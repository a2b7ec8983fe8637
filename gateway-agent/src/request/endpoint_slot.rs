//! Finds an endpoint with a free slot for a service that sets `limits.endpoint_concurrency`.

use std::{pin::pin, rc::Rc, time::Duration};

use agent_core::admit::{permit::Permit, rejection::RejectionReason};
use tokio::time::timeout;

use crate::{
    backend::pool::Pool,
    core::Upstream,
    request::{agent_error::AgentError, rejection::Rejection, trip::Trip},
};

/// The endpoints that an attempt may use.
#[derive(Clone, Copy)]
pub(super) enum Eligible<'a> {
    /// Only this endpoint, for example because of session affinity.
    Only(&'a Rc<Pool>),
    /// Every usable endpoint except these.
    AllBut(&'a [Rc<Pool>]),
}

impl Trip<'_> {
    /// Waits until `permit` holds the slot of an eligible endpoint, and returns that endpoint.
    pub(super) async fn endpoint_slot(
        &self,
        permit: Permit,
        upstream: &Upstream,
        eligible: Eligible<'_>,
    ) -> Result<(Permit, Rc<Pool>), Rejection> {
        let takes = |pool: &Pool| permit.take_endpoint_slot(pool.target());
        let take = || match eligible {
            Eligible::Only(pool) => takes(pool).then(|| pool.clone()),
            Eligible::AllBut(tried) => {
                let takes_own = |pool: &Pool| permit.has_own_slot_at(pool.target()) && takes(pool);
                let roll = self.core.dice.roll();
                let endpoints = &upstream.endpoints;
                let is_trial = |pool: &Pool| tried.is_empty() && takes(pool);
                self.pick_test(endpoints, is_trial)
                    .or_else(|| endpoints.pick_accepted(self.work, roll, tried, takes_own))
                    .or_else(|| endpoints.pick_accepted(self.work, roll, tried, takes))
            }
        };
        let wait = permit.wait_for_endpoint_slot(matches!(eligible, Eligible::Only(_)), take);
        let left = self
            .deadline
            .map_or(Duration::MAX, |deadline| deadline.left());
        let waited = self
            .wait_unsent(&self.caller, pin!(timeout(left, wait)))
            .await?;
        if let Ok(Some(pool)) = waited {
            return Ok((permit, pool));
        }
        let decision = permit.version();
        permit.withdraw(RejectionReason::Limit);
        Err(Rejection::ErrorAt(
            AgentError::Limit,
            upstream.name.clone(),
            decision,
        ))
    }
}
