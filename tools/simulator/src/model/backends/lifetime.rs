//! Stops and crashes endpoints, as the scenario schedules or as their requests cause.

use std::rc::Rc;

use tokio::task::spawn_local;

use super::{Backends, Job};
use crate::{model::process::Watch, scenario::Instance};

/// The seconds for which an endpoint works on the request that crashes it.
const POISON_TAKES: f64 = 0.3;

impl Backends {
    /// Spawns the tasks that stop endpoints at the scenario's times.
    pub(crate) fn schedule_downtimes(self: &Rc<Self>) {
        let scenario = &self.stage.scenario;
        for instance in scenario.all_instances() {
            for downtime in scenario
                .downtimes(instance)
                .filter(|one| !one.period.is_empty())
            {
                let this = self.clone();
                spawn_local(async move {
                    this.clock.get().reach(downtime.period.start).await;
                    this.stop(instance, downtime.period.end, downtime.is_crash);
                });
            }
        }
    }

    /// Returns whether an endpoint refuses connections.
    pub(crate) fn is_down(&self, instance: Instance) -> bool {
        self.endpoint(instance).process.is_down(self.now())
    }

    /// Watches for an endpoint to close its idle connections, and for it to break all connections.
    pub(crate) fn watch(&self, instance: Instance) -> [Watch; 2] {
        self.endpoint(instance).process.watch()
    }

    /// Returns whether the endpoint has crashed since the request was sent.
    pub(super) fn is_lost(&self, instance: Instance, job: &Job) -> bool {
        self.endpoint(instance).process.crashes() != job.crashes
    }

    pub(super) fn crash_if_too_full(&self, instance: Instance) {
        let held = {
            let endpoint = self.endpoint(instance);
            endpoint.busy as usize + endpoint.waiting.len()
        };
        let holds = self.stage.scenario.holds;
        if holds > 0 && held > holds {
            self.crash(instance);
        }
    }

    pub(super) async fn run_poison(&self, instance: Instance, job: Job) {
        self.clock.get().reach(self.now() + POISON_TAKES).await;
        if !self.is_lost(instance, &job) {
            self.crash(instance);
        }
    }

    fn crash(&self, instance: Instance) {
        let scenario = &self.stage.scenario;
        let luck = scenario.luck_of(instance, self.endpoint(instance).process.crashes() + 1);
        self.stop(
            instance,
            self.now() + scenario.restart * (0.6 + 0.8 * luck),
            true,
        );
    }

    fn stop(&self, instance: Instance, until: f64, is_crash: bool) {
        let endpoint = &mut *self.endpoint(instance);
        endpoint.process.stop(until, is_crash);
        if is_crash {
            endpoint.waiting.clear();
            (endpoint.busy, endpoint.owed, endpoint.event_loop) = Default::default();
        }
    }
}
