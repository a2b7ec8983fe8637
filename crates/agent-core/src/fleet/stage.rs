//! Tries out a new fleet file at this agent during one stage of a gradual rollout. This staged file
//! is never saved to disk. It is also dropped when the stream to the control plane closes, because
//! nothing could roll it back then.

use std::{collections::BTreeSet, time::Duration};

use fleet_config::model::Fleet;
use fleet_rules::{Timestamp, ids::ServiceName, rollout};
use prost::Message;
use rampmeter_api::v1;

use super::{control::Control, traffic};
use crate::config::configuration::cut;

/// How long failures are still attributed to a rollout's new fleet file after this agent has
/// stopped using the file. Requests that the file routed may still be in flight during this time.
const LINGERS: Duration = Duration::from_secs(3);

/// The maximum number of services in one report on a rollout's progress. The limit keeps the report
/// below 256 KiB. The busiest services are included.
const MOST_SERVICES: usize = 700;

/// The outcomes by route may add `MAX_ROUTE_BYTES` to that report, up to a total of `MAX_REPORT_BYTES`.
const MAX_ROUTE_BYTES: usize = 64 * 1024;
const MAX_REPORT_BYTES: usize = 240 * 1024;

#[derive(Debug, Default)]
pub(super) struct Stage {
    /// The control plane's last `Stage` message, which tells this agent its part in a gradual
    /// rollout. The fleet file has been removed from the message.
    told: v1::Stage,
    refusal: String,
    /// The services that are affected by the fleet file that a rollout is testing. After the agent
    /// stops using that file, the services stay listed until the time in `until`.
    affected: BTreeSet<ServiceName>,
    until: Option<Timestamp>,
    is_isolated: bool,
}

impl Stage {
    /// Returns whether the outcomes of this service's requests must be left out of backend reports.
    /// That is the case while a rollout is testing a change to the service, so that a bad change
    /// cannot open breakers for the whole fleet.
    pub(super) fn isolates(&self, service: &str) -> bool {
        self.is_isolated && self.affected.contains(service)
    }
}

impl Control {
    /// Returns the ID of the rollout whose new fleet file this agent is testing, or `None` if the
    /// agent runs the fleet's active file.
    pub fn rollout(&self) -> Option<&str> {
        self.table
            .load()
            .is_staged()
            .then_some(&self.stage.told.rollout)
    }

    /// Handles a `Stage` message, with which the control plane tells this agent to start or stop
    /// testing a rollout's new fleet file. `file` is the result of parsing that file, if the
    /// message contained one.
    pub(super) fn enter_stage(
        &mut self,
        told: v1::Stage,
        file: Option<Result<Fleet, String>>,
        now: Timestamp,
    ) {
        self.read_traffic(now);
        if !told.has_file || file.is_some() {
            self.withdraw(now);
            self.stage.refusal = file
                .and_then(|file| file.and_then(|file| self.try_file(file, now)).err())
                .unwrap_or_default();
        }
        if told.has_file {
            self.stage.is_isolated = told.is_isolated;
        }
        self.traffic
            .trackers
            .values_mut()
            .for_each(|meter| meter.begin_stage());
        if told.rollout.is_empty() {
            self.traffic.by_route.tracker.end_stage();
        } else {
            // Switching to a large file takes a while.
            let switched = self.clock.now().max(now);
            self.traffic.by_route.tracker.begin_stage(switched);
        }
        self.stage.told = told;
    }

    fn try_file(&mut self, file: Fleet, now: Timestamp) -> Result<(), String> {
        let known = self.problems();
        self.switch_to(file.into(), self.config_revision(), true, now)?;
        let table = self.table.load_full();
        self.stage.affected = table
            .answers
            .fleet
            .affected_services(table.fleet())
            .into_iter()
            .cloned()
            .collect();
        self.stage.until = None;
        tracing::info!("switching to the staged fleet file of a rollout");
        let Some(problem) = self
            .problems()
            .into_iter()
            .find(|problem| !known.contains(problem))
        else {
            return Ok(());
        };
        self.withdraw(now);
        Err(cut(problem))
    }

    /// Stops testing a rollout's new fleet file, and switches back to the fleet's active file.
    fn withdraw(&mut self, now: Timestamp) {
        let table = self.table.load_full();
        if !table.is_staged() {
            return;
        }
        // Switching back to the active fleet file cannot fail, because the agent has already used
        // that file.
        let _ = self.switch_to(table.answers.fleet.clone(), table.revision, false, now);
        for (_, backend) in self
            .backends
            .iter_mut()
            .filter(|(name, _)| self.stage.affected.contains(name.service()))
        {
            backend.drain(now);
            backend.forget_evidence(now);
        }
        self.refresh_all(now);
        self.stage.until = Some(now + LINGERS);
        tracing::info!(
            revision = table.revision,
            "switching from the staged fleet file back to the active one"
        );
    }

    fn collect_responses(&mut self, now: Timestamp) {
        let is_staged = !self.stage.affected.is_empty();
        self.traffic.by_route.collect(is_staged, &self.clock, now);
    }

    pub(super) fn read_traffic(&mut self, now: Timestamp) {
        self.collect_responses(now);
        self.traffic.read(!self.stage.affected.is_empty(), now);
    }

    /// When a report is due, reads the counters of responses to clients and sends them to the
    /// control plane: per route, and also per service during a rollout.
    pub(super) fn watch_traffic(&mut self, now: Timestamp) {
        let has_part = !self.stage.told.rollout.is_empty();
        let interval = if has_part && !self.stage.told.is_background {
            rollout::EVERY
        } else {
            traffic::EVERY
        };
        if now.since(self.traffic.read_at) < interval {
            return self.collect_responses(now);
        }
        self.read_traffic(now);
        if self.stage.until.take_if(|until| *until <= now).is_some() {
            self.stage.affected.clear();
        }
        let Some(link) = &self.link else {
            return self.traffic.by_route.forget_rows();
        };
        let [mut of_routes, mut of_stage] = <[v1::UsageReport; 2]>::default();
        let traffic = self.traffic.report(link.hot, now);
        if link.has_room() {
            let routes = &mut self.traffic.by_route;
            link.rows(routes.report_rows(traffic.as_ref(), link.hot, now));
        }
        of_routes.traffic.extend(traffic);
        of_stage
            .stages
            .extend(has_part.then(|| self.stage_report()));
        for report in [of_routes, of_stage] {
            if report != v1::UsageReport::default() {
                link.usage(report);
            }
        }
    }

    fn stage_report(&self) -> v1::StageReport {
        let mut report = v1::StageReport::default();
        let told = &self.stage.told;
        report.rollout = told.rollout.clone();
        report.stage = told.stage;
        report.refusal = self.stage.refusal.clone();
        let mut all = Vec::from_iter(
            self.traffic
                .trackers
                .iter()
                .map(|(name, meter)| (name, meter.windows())),
        );
        all.sort_by_key(|(_, of)| {
            std::cmp::Reverse((of.before.requests + of.stage.requests) as u64)
        });
        report.services.extend(
            all.iter()
                .take(MOST_SERVICES)
                .map(|(name, of)| v1::StageAnswers::new(name.as_str(), *of)),
        );
        let room = MAX_ROUTE_BYTES.min(MAX_REPORT_BYTES.saturating_sub(report.encoded_len()));
        report.routes = (self.traffic.by_route).report_stage(&told.compared_services, room);
        report
    }
}
