//! Retries: when and where. [`retry`] decides which failures are retried.

use std::{rc::Rc, time::Duration};

use breaker_core::Version;
use fleet_config::HostLimits;
use tokio::time::sleep;

use crate::{
    admit::{
        backend::BackendIndex,
        diversion::DiversionReason,
        permit::{Owed, Permit},
        recorder::Tally,
        service::{Service, Wish},
    },
    backend::{
        classify,
        forward::{Again, Attempt, Call},
        pool::Pool,
        retry,
        tied::Tie,
    },
    core::{Core, Table, Upstream},
    dice::unit,
    request::{
        agent_error::AgentError,
        attempts::{conclude, patience, send},
        body::Answer,
        deadline::Deadline,
        naming::Renamed,
        rejection::Rejection,
    },
    telemetry::request_record::RequestRecord,
};

/// Context of all attempts of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Trip<'a> {
    pub(crate) core: &'a Core,
    pub(crate) table: &'a Table,
    pub(crate) service: &'a Service,
    pub(crate) wish: Wish,
    pub(crate) grpc: bool,
    pub(crate) limits: &'a HostLimits,
    pub(crate) deadline: Option<&'a Deadline>,
    pub(crate) renamed: Option<&'a Renamed>,
    pub(crate) tie: Option<Tie<'a>>,
}

impl<'a> Trip<'a> {
    /// Retries until an attempt succeeds or no further one is allowed. Then the last attempt's
    /// answer is passed on, since a backend's own error says more than ours.
    pub(crate) async fn again(
        self,
        mut last: Attempt,
        mut again: Box<Again>,
        (mut upstream, pool): (&'a Upstream, Rc<Pool>),
        mut decision: Version,
        record: &mut RequestRecord,
    ) -> Result<Answer, Rejection> {
        let mut tried = vec![pool];
        // Backends that refused the request, and without `retry:` those that failed: they are not
        // tried again.
        let mut refused = Vec::new();
        let mut spent = last.waited;
        let mut nth = 0;
        loop {
            let is_refused = self.is_refusal(&last.answer);
            if is_refused {
                refused.push(upstream.index());
            }
            if !self.has_place(upstream, &tried) {
                break;
            }
            let Some((wait, paid)) = self.wait(upstream, nth, spent, is_refused) else {
                break;
            };
            nth += 1;
            if is_refused || !self.stays(upstream, &tried) {
                again.owed.count_for_backend();
            }
            if !wait.is_zero() {
                sleep(wait).await;
            }
            let Some(place) = self.place(upstream, &tried, &refused, &again.owed) else {
                upstream.count(self.core, Tally::RetryRefused);
                if let Some(retries) = &upstream.retries {
                    retries.give_back(paid);
                }
                break;
            };
            let Again { mut request, owed } = *again;
            let (mut permit, next) = match place {
                NextTry::Here => match owed.go_on() {
                    Some(permit) => (permit, upstream),
                    // It was there a moment ago.
                    None => return conclude(last.answer, upstream, decision),
                },
                NextTry::Elsewhere(permit, next) => {
                    owed.forget();
                    if !upstream.retries.as_ref().is_some_and(|r| r.configured) {
                        refused.push(upstream.index());
                    }
                    (*permit, next)
                }
            };
            let pool = next.endpoints.pick_other(self.core.dice.roll(), &tried);
            let Some(pool) = pool else {
                return conclude(last.answer, upstream, decision);
            };
            request.body().restart();
            if let Some(renamed) = self.renamed
                && let Err(fault) = renamed.ask(&mut request, (next, &pool))
            {
                return conclude(Err(fault), next, permit.version());
            }
            next.count(self.core, Tally::Retry);
            if next.index() != upstream.index() {
                let reason = match is_refused {
                    true => DiversionReason::AfterRefusal,
                    false => DiversionReason::AfterFailure,
                };
                upstream.count_moved(self.core, reason, &mut permit);
                record.moved(&upstream.name, reason);
            }
            (upstream, decision) = (next, permit.version());
            tried.push(pool.clone());
            let timeouts = upstream.timeouts.within(spent + wait);
            let mut timeouts = patience(timeouts, self.grpc, &permit);
            if let Some(deadline) = self.deadline {
                timeouts = deadline.bound(timeouts);
                deadline.pass_on(request.headers_mut());
            }
            let (at, call) = ((upstream, pool.clone()), self.call(upstream, nth));
            last = send(permit, at, timeouts, (request, None), call, record).await;
            if let Some(renamed) = self.renamed {
                renamed.answered(&mut last.answer, (upstream, &pool));
            }
            record.attempted(&last.answer);
            upstream.note_answer((self.core, self.service), self.grpc, &last.answer);
            spent += wait + last.waited;
            again = match last.again.take() {
                Some(again) => again,
                None => return conclude(last.answer, upstream, decision),
            };
        }
        drop(again);
        conclude(last.answer, upstream, decision)
    }

    /// Whether the backend refused because of load.
    fn is_refusal(self, answer: &Result<Answer, AgentError>) -> bool {
        let refusal = |answer: &Answer| {
            classify::refusal(self.grpc, answer.status(), answer.headers()).is_some()
        };
        answer.as_ref().is_ok_and(refusal)
    }

    /// Whether another endpoint of the same backend is next.
    fn stays(self, upstream: &Upstream, tried: &[Rc<Pool>]) -> bool {
        let only = self.service.regions.len() < 2;
        upstream.endpoints.has_other(tried, true)
            || (only && upstream.endpoints.has_other(tried, false))
    }

    /// Whether there is another place than the failed endpoint. With `retry:` it may be tried again.
    fn has_place(self, upstream: &Upstream, tried: &[Rc<Pool>]) -> bool {
        let retries = upstream.retries.as_ref();
        retries.is_some_and(|retries| retries.configured || retries.regions)
            || upstream.endpoints.has_other(tried, false)
    }

    fn call(self, upstream: &'a Upstream, nth: u32) -> Call<'a> {
        let retries = upstream.retries.as_deref();
        Call {
            grpc: self.grpc,
            limits: self.limits,
            deadline: self.deadline,
            tie: self.tie,
            retry: retries.and_then(|retries| retries.settings(nth)),
            may_move: retries.is_some_and(|retries| retries.may_move(nth)),
            may_resend: retries.is_some_and(|retries| retries.may_resend(nth)),
        }
    }

    /// The wait before the retry after `nth` others, and the second of the budget that it uses;
    /// `None`: no retry. After a refusal, another region is tried without a wait.
    fn wait(
        self,
        upstream: &Upstream,
        nth: u32,
        spent: Duration,
        is_refused: bool,
    ) -> Option<(Duration, u64)> {
        let retries = upstream.retries.as_ref()?;
        let wait = match is_refused {
            true => Duration::ZERO,
            false => retry::backoff(&retries.settings, nth + 1, unit(self.core.dice.roll())),
        };
        let given_up = self
            .deadline
            .is_some_and(|deadline| deadline.left() <= wait);
        if given_up || spent + wait >= upstream.timeouts.total {
            return None;
        }
        let second = self.core.second();
        let affordable = retries.take(second);
        if !affordable {
            upstream.count(self.core, Tally::RetryBudget);
        }
        affordable.then_some((wait, second))
    }

    /// The next target: another endpoint of the same backend, another region, or the same
    /// endpoint, in this order, and never a backend that refused. Without `retry:`, never the
    /// same endpoint.
    fn place(
        self,
        failed: &Upstream,
        tried: &[Rc<Pool>],
        refused: &[BackendIndex],
        owed: &Owed,
    ) -> Option<NextTry<'a>> {
        let gate = &self.core.gate;
        let here = || {
            let goes_on = |permit| gate.may_go_on(self.service, permit);
            let may = !refused.contains(&failed.index()) && owed.permit().is_some_and(goes_on);
            may.then_some(NextTry::Here)
        };
        let elsewhere = || {
            let permit = gate.readmit(self.service, &self.wish, failed.index(), refused)?;
            let next = self.table.upstream(permit.backend())?;
            Some(NextTry::Elsewhere(Box::new(permit), next))
        };
        let retries = failed.retries.as_ref();
        let configured = retries.is_some_and(|retries| retries.configured);
        match failed.endpoints.has_other(tried, true) {
            true => here().or_else(elsewhere),
            false if configured || failed.endpoints.has_other(tried, false) => {
                elsewhere().or_else(here)
            }
            false => elsewhere(),
        }
    }
}

/// Where a request goes next.
enum NextTry<'a> {
    /// The same backend.
    Here,
    /// Another region.
    Elsewhere(Box<Permit>, &'a Upstream),
}
