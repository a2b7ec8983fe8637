//! Processes one agent's reports: adds them to the statistics, and wakes the coordinator when a
//! backend needs evaluating. All kinds of agent, including Envoy and HAProxy, share this path.

mod demand;

use std::{collections::BTreeSet, sync::Arc};

use fleet_rules::{BackendName, breaker::StateName, ids::ServiceName};
use rampmeter_api::v1;

use crate::{
    agent_streams::StreamContext,
    aggregation::{
        report_requests,
        statistics::{Noted, Reporter},
    },
    decisions::{DecisionContext, rollouts::Rollouts},
    state::{config::ActiveConfig, metrics::Metrics, sessions::Session},
};

/// The maximum number of unknown backend or service names that are logged for one agent.
const NAMED_IN_LOG: usize = 16;

#[derive(Debug, Default)]
pub(crate) struct Ingest {
    /// The sequence number of the last report, used to drop duplicates.
    sequence: u64,
    /// The unknown backend and service names that have already been logged.
    logged: BTreeSet<String>,
    cut_logged: bool,
}

impl Ingest {
    /// Adds one report from an agent to the statistics, and wakes the coordinator for the backends
    /// that need evaluating. `waits` holds how long requests waited for each backend, and is `None`
    /// for an agent that does not time its requests.
    pub(crate) fn report(
        &mut self,
        ctx: &Arc<StreamContext>,
        session: &Session,
        report: &v1::Report,
        waits: Option<&[v1::WaitsReport]>,
    ) {
        let metrics = &ctx.metrics;
        if report.sequence != 0 && report.sequence <= self.sequence {
            metrics.reports_repeated.add(1);
            return;
        }
        self.sequence = report.sequence;
        metrics.reports.add(1);
        let Some(fleet) = ctx.config() else {
            return;
        };
        let identity = &session.who;
        let known = |name: &BackendName| fleet.backend(name).is_some();
        let now = ctx.clock.now();
        ctx.concurrency_limits
            .record(&fleet, session, report, waits.unwrap_or_default(), now);
        let figures = &ctx.statistics;
        let reporter = Reporter {
            agent: &identity.agent,
            pop: &identity.pop,
            round_trip: session.round_trip(),
        };
        let mut intake = figures.record(reporter, report, waits, known, now);
        let has_quota = |name: &ServiceName| {
            let service = fleet.file.services.get(name);
            service.is_some_and(|s| s.quota.is_some())
        };
        let quotas = figures
            .quotas
            .record(&identity.agent, report, has_quota, now);
        let known = |name: &ServiceName| fleet.file.services.contains_key(name);
        let services = &figures.services;
        let demand_of = |name: &ServiceName| demand::known(ctx.as_ref(), &fleet, name, now);
        let taken = services.record(
            &identity.agent,
            &identity.pop,
            report,
            known,
            demand_of,
            now,
        );
        Self::ask_others(ctx, &intake.overloaded, &fleet);
        if !intake.woken.is_empty() {
            ctx.evaluation_queue.urge(std::mem::take(&mut intake.woken));
        }
        if !taken.woken.is_empty() {
            ctx.evaluation_queue.urge_services(taken.woken);
        }
        if !intake.urgent.is_empty() {
            metrics.reports_urgent.add(1);
            // Evaluate a backend urgently only if its breaker is closed. An open or half-open
            // breaker changes state on the results of trial requests, which reach the coordinator
            // separately.
            let board = &ctx.snapshots;
            intake.urgent.retain(|name| {
                let seen = board.get(name);
                seen.is_none_or(|seen| seen.breaker.fleet.state() == StateName::Closed)
            });
            ctx.evaluation_queue.urge(intake.urgent);
        }
        if let Some(assignment) = session.probes.borrow().clone() {
            let probes = &figures.probes;
            let news = probes.add_reports(identity, &report.probes, &assignment, &fleet.file, now);
            ctx.evaluation_queue.urge(news);
        }
        for (unknown, cut) in [(intake.unknown, intake.cut), (taken.unknown, taken.cut)] {
            metrics.unknown_backends.add(unknown.count);
            self.log_unknown(&ctx.rollouts, session, unknown.first);
            self.count_cuts(&ctx.metrics, session, &cut);
        }
        self.count_cuts(&ctx.metrics, session, &quotas);
    }

    /// Asks the other agents that use the `overloaded` backends to report immediately, because
    /// setting a throttle requires their reports. Backends whose policy does not allow throttling
    /// are skipped.
    fn ask_others(ctx: &Arc<StreamContext>, overloaded: &[BackendName], fleet: &ActiveConfig) {
        let throttled = |name: &&BackendName| {
            let policy = fleet.policy(name);
            policy.is_some_and(|policy| policy.overload_throttle)
        };
        let throttled: Vec<_> = overloaded.iter().filter(throttled).cloned().collect();
        if !throttled.is_empty() {
            report_requests::for_throttle(Arc::clone(ctx), &throttled);
        }
    }

    pub(crate) fn diversions(
        &mut self,
        ctx: &DecisionContext,
        session: &Session,
        report: &v1::DiversionsReport,
    ) {
        let Some(fleet) = ctx.config() else {
            return;
        };
        let who = &session.who;
        let now = ctx.clock.now();
        let known = |name: &BackendName| fleet.backend(name).is_some();
        let diversions = &ctx.statistics.diversions;
        let intake = diversions.record(&who.agent, &who.pop, report, known, now);
        self.log_unknown(&ctx.rollouts, session, intake.unknown.first);
        self.count_cuts(&ctx.metrics, session, &intake.cut);
    }

    fn count_cuts(&mut self, metrics: &Metrics, session: &Session, cut: &Noted) {
        metrics.figures_cut.add(cut.count);
        if cut.count > 0 && !std::mem::replace(&mut self.cut_logged, true) {
            tracing::warn!(
                agent = %session.who.agent, count = cut.count, first = %cut.first,
                "an agent reported implausible values, which were capped; further cases from \
                 this agent are counted but not logged"
            );
        }
    }

    fn log_unknown(&mut self, rollouts: &Rollouts, session: &Session, name: String) {
        // Do not warn about unknown names during a rollout, because agents that already run the new
        // fleet file may report services that exist only in that file.
        if name.is_empty()
            || self.logged.len() >= NAMED_IN_LOG
            || self.logged.contains(&name)
            || rollouts.has_stage()
        {
            return;
        }
        tracing::warn!(
            agent = %session.who.agent, %name,
            "a report names a backend or service that is not in the configuration; the rest of \
             the report is still used"
        );
        self.logged.insert(name);
    }
}
