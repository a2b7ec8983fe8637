//! `split`: sends a share of a route's users to other services, and counts how both versions do.
//!
//! A user's place depends only on their key and the service's name, so it is the same at every agent, and a larger
//! share keeps the users of a smaller one. A request that the target does not admit goes to the route's own service.

use std::{cell::Cell, pin::pin, rc::Rc, sync::Arc};

use breaker_core::{OutcomeClass, shed::ShedKey, split::UsualLatency};
use fleet_client::{
    admit::{
        counts::split::{Count, SplitState, SplitStates, UserGroup, Version},
        ranking::{field, hashed},
        refusal::{Denied, RefusalReason},
        shed_order::Places,
    },
    classify, clock,
};
use fleet_config::{RequestKey, model::RouteEntry};
use http::{HeaderMap, HeaderName};
use tokio::time::{Instant, timeout};

use crate::{
    request::{
        attempts, body::BoxedResponse, call_end::CallEnd, client_request::ClientRequest,
        context::Context, deadline::Deadline, destination::Destination, outage::is_outage,
        rejection::Rejection, trip::Trip,
    },
    telemetry::request_record::RequestRecord,
};

type Answered = Result<BoxedResponse, Rejection>;

/// Extension of an answer that the route's own service gave in place of the chosen target.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FellBack;

/// One route's split, at one core.
#[derive(Debug)]
pub(crate) struct Split {
    targets: Rc<[Target]>,
    /// The field that tells users apart; without it, the service's affinity does.
    key: Option<HeaderName>,
    /// Makes it independent of shedding.
    salt: ShedKey,
    /// For requests of no known user.
    places: Places,
    usual: Cell<UsualLatency>,
}

#[derive(Debug)]
struct Target {
    destination: Rc<Destination>,
    /// It has the places from those of the target before it up to this.
    end: f64,
    state: Arc<SplitState>,
}

/// Counts a request: for its target, or without one for the route's own version beside each target.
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
        let (targets, key) = (
            Rc::<[Target]>::from_iter(targets),
            entry.service.priority.shed_key.as_ref(),
        );
        (!targets.is_empty()).then(|| Self {
            targets,
            key: key.and_then(|RequestKey::Header(name)| field(name)),
            salt: ShedKey::of(format!("split of {}", entry.name).as_bytes()),
            places: Places::default(),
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
        let place = user.map_or_else(|| self.places.next(), |user| user.place(self.salt, 0));
        let target = self.targets.iter().find(|target| place < target.end)?;
        (!target.state.is_rolled_back()).then_some(&target.destination)
    }

    /// Waits for an answer, and counts it. `target`: its place in `targets`, and who asks it.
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
        let (started, mut answer) = (Instant::now(), pin!(answer));
        let in_time = timeout(self.usual.get().slow_from(), &mut answer).await;
        counter.count(Count::Request);
        let mut answered = match in_time {
            Ok(answered) => answered,
            // Counted now, as a request that hangs may never end.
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

/// Gets the answer to a request of a route with a split, from the version that was chosen if that admits it.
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
    let (gate, grpc) = (&context.core.gate, own_trip.grpc);
    // The route's quota is for all its users.
    gate.pay_quota(own.service(), &own_trip.info, clock::instant())?;
    let chosen = |target: &Target| Rc::ptr_eq(&target.destination, &context.destination);
    if let Some(at) = split.targets.iter().position(chosen) {
        let target = &split.targets[at];
        let user = UserGroup::of(split.user(&own, &asked.parts.headers));
        let trip = Trip::new(context, &asked, deadline.as_deref());
        let paid = gate.pay_quota(context.service(), &trip.info, clock::instant());
        match paid.and_then(|()| trip.admit(clock::instant())) {
            Ok(permit) => {
                let answer = attempts::forward(&trip, permit, asked, record);
                return split.watch(context, Some((at, user)), grpc, answer).await;
            }
            Err(denied) if is_by_breaker(&denied) => target.state.count_refusal(gate.core(), user),
            // That says nothing of the version that runs now: after a resume its breaker still ramps up.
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
    use RefusalReason::{HalfOpen, Local, Open};
    matches!(denied, Denied::Refused(refusal) if matches!(refusal.reason, Open | HalfOpen | Local))
}

/// By its header. A caller's own fault or quota is no failure of either version.
fn has_failed(answered: &Answered, grpc: bool) -> bool {
    let response = match answered {
        Ok(response) => response,
        Err(rejection) => return is_outage(rejection),
    };
    let (status, fields) = (response.status(), response.headers());
    let verdict = classify::at_header(grpc, status, fields);
    verdict.is_some_and(|verdict| verdict.class != OutcomeClass::Success)
        && !classify::is_over_quota(grpc, status, fields)
}
