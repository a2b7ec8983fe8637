//! The `split` filter, which sends a share of a route's users to other services (the targets) and
//! counts the outcomes at each service.
//!
//! Each user is hashed to a position between 0 and 1, and each target covers a range of positions.
//! The hash depends only on the user's key and the service's name. All agents therefore choose the
//! same target for a user, and a target keeps its existing users when its share is raised. If the
//! target does not admit a request, the request goes to the route's own service.

use std::{cell::Cell, pin::pin, rc::Rc, sync::Arc};

use agent_core::{
    admit::{
        counts::split::{Count, SplitState, SplitStates, UserGroup, Version},
        ranking::{field, hashed},
        rejection::{Denied, RejectionReason},
        shed_order::ShedPositions,
    },
    classify, clock,
};
use fleet_config::{RequestKey, model::RouteEntry};
use fleet_rules::{OutcomeClass, shed::ShedKey, split::BaselineLatency};
use http::{HeaderMap, HeaderName};
use tokio::time::{Instant, timeout};

use crate::{
    request::{
        attempts,
        body::{BoxedResponse, CallEnd},
        client_request::ClientRequest,
        context::Context,
        deadline::Deadline,
        destination::Destination,
        outage::is_outage,
        rejection::Rejection,
        trip::Trip,
    },
    telemetry::request_record::RequestRecord,
};

type Answered = Result<BoxedResponse, Rejection>;

/// A response extension that marks a response served by the route's own service because the chosen
/// split target did not admit the request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FellBack;

/// One core's state for a route's traffic split, which sends a share of the route's users to other
/// services.
#[derive(Debug)]
pub(crate) struct Split {
    targets: Rc<[Target]>,
    /// The request header that identifies a user, so that each user stays on one side of the
    /// traffic split. Without this header, the user is identified by the service's session affinity
    /// key.
    key: Option<HeaderName>,
    /// The salt for hashing users to split targets. It keeps the choice of target independent of
    /// which users are rejected first under overload.
    salt: ShedKey,
    /// Generates a position between 0 and 1 for each request that identifies no user, in place of
    /// the user's hash. The position selects the split target.
    positions: ShedPositions,
    usual: Cell<BaselineLatency>,
}

#[derive(Debug)]
struct Target {
    destination: Rc<Destination>,
    /// The upper end of this target's range of user hashes, between 0 and 1. The range starts at
    /// the previous target's `end`, and users whose hash falls into it go to this target.
    end: f64,
    state: Arc<SplitState>,
}

/// Records the outcome of one request on a route with a traffic split. If a split target served the
/// request, the outcome counts for that target. If the route's own service did, the outcome counts
/// towards the baseline that each target is compared with.
struct Counter {
    all: Rc<[Target]>,
    target: Option<(usize, UserGroup)>,
    core: usize,
}

impl Counter {
    fn count(&self, count: Count) {
        match self.target {
            Some((at, user)) => self.all[at].state.count_at_target(self.core, user, count),
            None => self
                .all
                .iter()
                .for_each(|each| each.state.count(self.core, Version::Own, count)),
        }
    }

    fn end(self, has_failed: bool) {
        if let Some((at, user)) = self.target {
            self.all[at].state.answered(user, has_failed);
        }
        if has_failed {
            self.count(Count::Failed);
        }
    }
}

impl Split {
    pub(crate) fn new(
        entry: RouteEntry<'_>,
        targets: Vec<(Rc<Destination>, f64)>,
        states: &SplitStates,
    ) -> Option<Self> {
        let mut end = 0.0;
        let targets = targets
            .into_iter()
            .filter(|(_, share)| *share > 0.0)
            .filter_map(|(destination, share)| {
                end += share;
                let state = states
                    .get(&(entry.name.clone(), destination.service.name.clone()))?
                    .clone();
                Some(Target {
                    destination,
                    end,
                    state,
                })
            });
        let targets = Rc::<[Target]>::from_iter(targets);
        let key = entry.service.priority.shed_key.as_ref();
        (!targets.is_empty()).then(|| Self {
            targets,
            key: key.and_then(|RequestKey::Header(name)| field(name)),
            salt: ShedKey::of(format!("split of {}", entry.name).as_bytes()),
            positions: ShedPositions::default(),
            usual: Cell::default(),
        })
    }

    fn user(&self, own: &Context, headers: &HeaderMap) -> Option<ShedKey> {
        let by_affinity = || own.destination.affinity.as_ref()?.key(&own.client, headers);
        hashed(self.key.as_ref(), headers).or_else(by_affinity)
    }

    pub(super) fn choose(
        &self,
        context: &Context,
        asked: &ClientRequest,
    ) -> Option<&Rc<Destination>> {
        let user = self.user(context, &asked.parts.headers);
        let position =
            user.map_or_else(|| self.positions.next(), |user| user.position(self.salt, 0));
        let target = self.targets.iter().find(|target| position < target.end)?;
        (!target.state.is_rolled_back()).then_some(&target.destination)
    }

    /// Awaits a response and records whether it failed or was slow, so that split targets can be
    /// compared with the route's own service.
    ///
    /// `target` is `None` for a request sent to the route's own service. Otherwise it holds the
    /// split target's index in `targets` and the group that the user is counted in.
    async fn watch(
        &self,
        context: &Context,
        target: Option<(usize, UserGroup)>,
        grpc: bool,
        answer: impl Future<Output = Answered>,
    ) -> Answered {
        let counter = Counter {
            all: self.targets.clone(),
            target,
            core: context.core.gate.core(),
        };
        let started = Instant::now();
        let mut answer = pin!(answer);
        let in_time = timeout(self.usual.get().slow_from(), &mut answer).await;
        counter.count(Count::Request);
        let mut answered = match in_time {
            Ok(answered) => answered,
            // Count the request as slow right away, because a hung request may never finish.
            Err(_) => {
                counter.count(Count::Slow);
                answer.await
            }
        };
        let has_failed = has_failed(&answered, grpc);
        match &mut answered {
            Ok(call)
                if grpc && classify::at_header(grpc, call.status(), call.headers()).is_none() =>
            {
                CallEnd::watch(call.body_mut(), move |has_failed| counter.end(has_failed));
            }
            _ => counter.end(has_failed),
        }
        if !has_failed && target.is_none() && answered.is_ok() {
            self.usual.set(self.usual.get().with(started.elapsed()));
        }
        answered
    }
}

/// Forwards a request on a route that splits its traffic between services. The request goes to the
/// split target that was chosen for it. If no target was chosen, or the target rejects the request,
/// it goes to the route's own service.
pub(crate) async fn run(
    context: &Context,
    asked: Box<ClientRequest>,
    record: &mut RequestRecord,
) -> Answered {
    let own = context.towards(context.split_from.as_ref().unwrap_or(&context.destination));
    let split = own
        .destination
        .filters
        .as_ref()
        .and_then(super::Filters::split);
    let split = split.ok_or(crate::request::agent_error::AgentError::Internal)?;
    let deadline = Deadline::of_request(&asked);
    let own_trip = Trip::new(&own, &asked, deadline.as_deref());
    let gate = &context.core.gate;
    let grpc = own_trip.grpc;
    // Charge the request to the quota of the route's own service, even if a split target will serve
    // the request, because that quota applies to all users of the route.
    gate.pay_quota(own.service(), &own_trip.info, clock::instant())?;
    let chosen = |target: &Target| Rc::ptr_eq(&target.destination, &context.destination);
    if let Some(at) = split.targets.iter().position(chosen) {
        let target = &split.targets[at];
        let user = UserGroup::of(split.user(&own, &asked.parts.headers));
        let trip = Trip::new(context, &asked, deadline.as_deref());
        let lent = (own.service()).lend(gate.core(), &own_trip.info, context.service());
        let paid = (lent.as_ref().ok_or(Denied::NoRegion))
            .and_then(|_| gate.pay_quota(context.service(), &trip.info, clock::instant()));
        match paid.and_then(|()| trip.admit(clock::instant())) {
            Ok(permit) => {
                let answer = attempts::forward(&trip, permit, asked, record);
                return split.watch(context, Some((at, user)), grpc, answer).await;
            }
            Err(denied) if is_by_breaker(&denied) => target.state.count_refusal(gate.core(), user),
            // Other rejections do not count against the split target, because only a rejection by
            // its breaker shows that its current version is faulty. For example, a healthy target
            // also rejects requests while its traffic is ramped up after a split is resumed.
            Err(_) => {}
        }
        record.routed(&own.service().name, &own.destination.route);
    }
    let answer = async {
        let permit = match own_trip.admit(clock::instant()) {
            Ok(permit) => permit,
            Err(denied) => own_trip.wait_or_refuse(denied, &asked).await?,
        };
        attempts::forward(&own_trip, permit, asked, record).await
    };
    let mut answer = split.watch(context, None, grpc, answer).await?;
    if context.split_from.is_some() {
        answer.extensions_mut().insert(FellBack);
    }
    Ok(answer)
}

fn is_by_breaker(denied: &Denied) -> bool {
    use RejectionReason::{HalfOpen, Local, Open};
    matches!(denied, Denied::Refused(refusal) if matches!(refusal.reason, Open | HalfOpen | Local))
}

/// Returns whether a request counts as failed when a split target is compared with the route's own
/// service, judging by the response headers. Client errors and exceeded quotas are not failures.
fn has_failed(answered: &Answered, grpc: bool) -> bool {
    let response = match answered {
        Ok(response) => response,
        Err(rejection) => return is_outage(rejection),
    };
    let status = response.status();
    let fields = response.headers();
    let verdict = classify::at_header(grpc, status, fields);
    verdict.is_some_and(|verdict| verdict.class != OutcomeClass::Success)
        && !classify::is_over_quota(grpc, status, fields)
}
