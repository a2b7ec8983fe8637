//! One evaluation of a service and of those of its backends that are due. It owns the service's memory, so the
//! evaluations of different services can wait for the store at the same time.

use std::{sync::Arc, time::Duration};

use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use tokio::time::Instant;

use super::{CALM, HOT, SPACING, circumstances::Circumstances, memory::ServiceMemory};
use crate::{
    decisions::{DecisionContext, candidate, commit::wait_after},
    state::config::ActiveConfig,
    store::{About, ReplicaId, ReplicaView, ServiceView, StoreError},
};

pub(super) struct Evaluation {
    pub(super) ctx: Arc<DecisionContext>,
    pub(super) fleet: Arc<ActiveConfig>,
    pub(super) circumstances: Circumstances,
    /// When the round began.
    pub(super) start: Instant,
    pub(super) memory: Box<ServiceMemory>,
    pub(super) backends: Vec<Views<BackendName, ReplicaView>>,
    pub(super) service: Views<ServiceName, ServiceView>,
    /// Whether the service is due. Otherwise it is evaluated only if one of its breakers changes.
    pub(super) has_service: bool,
    pub(super) next: Vec<Next>,
}

/// The replicas' statistics for one backend or service.
pub(super) struct Views<Name, View> {
    pub(super) name: Name,
    /// This replica's statistics, or `None` if there has been no activity.
    pub(super) own: Option<View>,
    pub(super) others: Vec<(ReplicaId, View)>,
}

/// A later evaluation that this one asks for.
pub(super) enum Next {
    /// The time from the start of the round until the next evaluation, and whether there is a problem.
    Regular(About, Duration, bool),
    /// An additional evaluation of a backend, after this time.
    Extra(BackendName, Duration),
    /// The backend's next evaluation need not keep the usual distance from this one.
    Hurried(BackendName),
}

/// When a backend or service needs its next evaluation.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    /// The time until then in a fleet with few problems. [`HOT`] or less means that it has one.
    pub(super) time: Duration,
    /// A deadline in its record, such as the end of an open period.
    pub(super) deadline: Option<Timestamp>,
}

impl From<Duration> for Wait {
    fn from(time: Duration) -> Self {
        Self {
            time,
            deadline: None,
        }
    }
}

impl<Name, View> From<Name> for Views<Name, View> {
    fn from(name: Name) -> Self {
        Self {
            name,
            own: None,
            others: Vec::new(),
        }
    }
}

impl Evaluation {
    /// Summarises the reports of this replica's agents.
    pub(super) fn measure(&mut self) {
        let (ctx, fleet) = (&self.ctx, &self.fleet);
        let now = ctx.clock.now();
        let (known, reporting) = ctx.peers.coverage(now);
        for Views { name, own, .. } in &mut self.backends {
            let policy = &fleet.file.service(name.service()).breaker;
            let memory = self.memory.backends.entry(name.clone()).or_default();
            let seen = ctx.snapshots.get(name);
            let since = seen.map_or_else(Timestamp::default, |s| s.breaker.evidence_since());
            let kept = candidate::widened(fleet, name, policy).window;
            let baseline = memory.controller.baseline();
            let figures = &ctx.statistics;
            let view = figures.view(name, policy, kept, baseline, since, now);
            *own = figures.probes.join(view, name, now);
            if let Some(view) = own {
                view.fleet.agents_known = known;
                view.fleet.agents_reporting = reporting;
            }
        }
        if self.has_service {
            self.service.own = self.own_service_view();
        }
    }

    /// Skips the evaluation, and asks for another one `wait` after the start of the round.
    pub(super) fn postpone(&mut self, wait: Duration) {
        let backends = self.backends.iter().map(|one| one.name.clone().into());
        let service = self.has_service.then(|| self.service.name.clone().into());
        let all = backends.chain(service);
        self.next = Vec::from_iter(all.map(|about| Next::Regular(about, wait, false)));
    }

    pub(super) async fn run(mut self) -> Self {
        let mut is_service_due = self.has_service;
        for views in std::mem::take(&mut self.backends) {
            let name = views.name.clone();
            let wait = match self.ctx.records.backend(&name) {
                Some(record) => self.decide(record, views).await,
                None => Ok(self.await_record(name.clone().into())),
            };
            self.schedule(name.clone().into(), wait);
            // Agents need new routes as soon as a breaker opens, so the plan does not wait for the
            // next backend.
            if self.is_unsettled_by(&name) {
                is_service_due = false;
                self.run_service().await;
            }
        }
        if is_service_due {
            self.run_service().await;
        }
        self
    }

    async fn run_service(&mut self) {
        let wait = self.steer().await;
        self.schedule(self.service.name.clone().into(), wait);
    }

    /// Has a missing record read, which leads to another evaluation unless only a later version can read it.
    pub(super) fn await_record(&self, about: About) -> Wait {
        self.ctx.records.request([about]);
        CALM.into()
    }

    fn schedule(&mut self, about: About, wait: Result<Wait, StoreError>) {
        let Wait { mut time, deadline } = wait.unwrap_or_else(|error| {
            // The call has already logged that the store is unreachable.
            tracing::debug!(name = %about, %error, "could not commit a decision");
            // The commit may have happened, or the store may need the record, so the retry reads it first.
            self.ctx.records.forget(&about);
            (self.start.elapsed() + wait_after(&error)).into()
        });
        let is_hot = time <= HOT;
        if time == HOT {
            time = self.circumstances.hot;
        }
        if let Some(deadline) = deadline {
            time = time.min(self.ctx.clock.now().until(deadline) + Duration::from_millis(1));
        }
        let next = Next::Regular(about, time.max(SPACING), is_hot);
        self.next.push(next);
    }
}
