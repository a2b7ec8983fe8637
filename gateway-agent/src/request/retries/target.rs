//! Chooses the endpoint or the region for a retry.

use std::{rc::Rc, time::Duration};

use agent_core::admit::{
    backend::BackendIndex,
    permit::{PendingOutcome, Permit},
};
use fleet_rules::rules::Mechanism;

use super::{Attempts, NextTry, cause::Cause};
use crate::{backend::pool::Pool, request::agent_error::AgentError};

/// The number of endpoints that a request tries in one region before its retries prefer another
/// region. If this many endpoints have failed, the whole region is probably at fault.
const ENDPOINTS_FIRST: u32 = 2;

/// Takes the place of [`ENDPOINTS_FIRST`] if the endpoints refuse connections. Such attempts cost
/// almost nothing, and several endpoints can stop before discovery removes them.
const REFUSING_ENDPOINTS_FIRST: u32 = 8;

/// A region that has responded within this time can be reached, however many endpoints cannot.
const REACHABLE_FOR: Duration = Duration::from_secs(1);

impl Attempts<'_> {
    /// Returns whether so many endpoints have failed that the whole region is probably at fault.
    pub(super) fn has_tried_many(&self, error: AgentError) -> bool {
        self.here
            >= match error {
                AgentError::ConnectTimeout => ENDPOINTS_FIRST,
                _ => REFUSING_ENDPOINTS_FIRST,
            }
    }

    /// Returns whether the request cannot reach its region, which makes a write region down for it.
    /// That is the case if every endpoint refuses it, or if all or many have failed and none responds
    /// to anybody. A timeout alone may be one lost packet.
    fn is_unreachable(&self, cause: Cause) -> bool {
        let Cause::Unsent(error) = cause else {
            return cause == Cause::DrilledDead;
        };
        let since = self.trip.core.gate.now() - REACHABLE_FOR;
        let is_silent = !self.upstream.state().has_responded_since(since);
        let has_tried_all = !self.upstream.endpoints.has_other(&self.tried, true);
        !self.has_responded
            && ((has_tried_all && error != AgentError::ConnectTimeout)
                || (is_silent && (has_tried_all || self.has_tried_many(error))))
    }

    /// Picks an endpoint of the same backend for a retry. An endpoint that has rejected this
    /// request is never picked.
    ///
    /// After a rejection, picks an untried endpoint that is not repeatedly rejecting other
    /// requests. After a failure, picks any untried endpoint. If none is left and the service has
    /// `retry:`, an endpoint that failed may be tried again. So may one whose connection broke, by a
    /// repeatable write that cannot leave its region.
    pub(super) fn endpoint(&self, cause: Cause) -> Option<Rc<Pool>> {
        let endpoints = &self.upstream.endpoints;
        let not = |these: &[Rc<Pool>]| {
            let pick = || endpoints.pick_other(self.trip.core.dice.roll(), these);
            endpoints.has_other(these, false).then(pick)?
        };
        match cause {
            Cause::OverQuota => None,
            Cause::Busy => endpoints.pick_serving(self.trip.core.dice.roll(), &self.tried),
            // The request was never sent, so retry only at an untried endpoint. If all have been
            // tried, the request waits for a connection instead, because that reconnects to them
            // sooner than a retry with backoff would.
            Cause::Unsent(error) if self.trip.may_wait(error).is_some() => not(&self.tried),
            Cause::Unsent(_) | Cause::Reset | Cause::DrilledDead | Cause::Failed => {
                let is_confined =
                    !self.trip.info.is_read() && self.trip.service().write_region().is_some();
                let may_return = self.has_retries_left()
                    && (self.is_configured() || (cause == Cause::Reset && is_confined));
                let once_more = || may_return.then(|| not(&self.busy))?;
                not(&self.tried).or_else(once_more)
            }
        }
    }

    /// Chooses the target of a retry. The order of preference is a second endpoint of the same
    /// backend, another region, and then any other [endpoint](Self::endpoint). A request that was not
    /// sent prefers its region for as long as that may be reachable.
    pub(super) fn choose_target(&self, cause: Cause, owed: &PendingOutcome) -> Option<NextTry> {
        let core = &self.trip.core;
        let service = self.trip.service();
        let info = &self.trip.info;
        let here = || {
            let pool = self.endpoint(cause)?;
            let goes_on = core.gate.may_go_on(service, owed.permit()?);
            goes_on.then_some(NextTry::Here(pool))
        };
        let is_unreachable = self.is_unreachable(cause);
        let elsewhere = || {
            if service.regions.len() > 1 && !Mechanism::RetryElsewhere.is_on() {
                return None;
            }
            let (from, shunned) = (self.upstream.index(), self.shunned(cause));
            let permit = (core.gate).readmit(service, info, (from, is_unreachable), &shunned);
            permit
                .inspect(|_| Mechanism::RetryElsewhere.count())
                .map(NextTry::Elsewhere)
        };
        let prefers_here = match cause {
            Cause::Unsent(_) | Cause::DrilledDead => !is_unreachable,
            // There may be only one resend, which must not be spent on a region that is failing.
            Cause::Reset if self.upstream.endpoints.break_elsewhere(&self.tried) => false,
            Cause::Failed | Cause::Reset if owed.permit().is_some_and(Permit::is_trial) => false,
            _ => self.here < ENDPOINTS_FIRST,
        };
        if prefers_here && self.upstream.endpoints.has_other(&self.tried, true) {
            here().or_else(elsewhere)
        } else {
            elsewhere().or_else(here)
        }
    }

    /// Returns the backends that this request's retry must avoid, such as those that already
    /// rejected it. If the last attempt was rejected, backends that keep rejecting other requests
    /// are avoided too.
    fn shunned(&self, cause: Cause) -> Vec<BackendIndex> {
        let keeps_refusing = |index: &BackendIndex| {
            let upstream = self.trip.table.upstream(*index);
            cause.is_refusal() && upstream.is_some_and(|other| other.endpoints.keep_refusing())
        };
        let regions = self
            .trip
            .service()
            .regions
            .iter()
            .map(|region| region.index);
        let full = regions.filter(keeps_refusing);
        let tried = if self.has_retries_left() {
            &self.refused
        } else {
            &self.left
        };
        full.chain(tried.iter().copied()).collect()
    }
}
