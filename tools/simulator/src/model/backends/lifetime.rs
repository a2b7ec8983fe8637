//! Stops and crashes endpoints, as the scenario schedules or as their requests cause.

use std::rc::Rc;

use tokio::task::spawn_local;

use super::{Backends, Job};
use crate::{model::process::Watch, world::Place};

/// The seconds for which an endpoint works on the request that crashes it.
const POISON_TAKES: f64 = 0.3;

impl Backends {
    /// Spawns the tasks that stop endpoints at the scenario's times.
    pub(crate) fn schedule_downtimes(self: &Rc<Self>) {
        let world = &self.stage.world;
        for place in world.all_places() {
            for downtime in world.downtimes(place).filter(|one| !one.period.is_empty()) {
                let this = self.clone();
                spawn_local(async move {
                    this.clock.get().reach(downtime.period.start).await;
                    this.stop(place, downtime.period.end, downtime.is_crash);
                });
            }
        }
    }

    /// Returns whether an endpoint refuses connections.
    pub(crate) fn is_down(&self, place: Place) -> bool {
        self.endpoint(place).process.is_down(self.now())
    }

    /// Watches for an endpoint to close its idle connections, and for it to break all connections.
    pub(crate) fn watch(&self, place: Place) -> [Watch; 2] {
        self.endpoint(place).process.watch()
    }

    /// Returns whether the endpoint has crashed since the request was sent.
    pub(super) fn is_lost(&self, place: Place, job: &Job) -> bool {
        self.endpoint(place).process.crashes() != job.crashes
    }

    pub(super) fn crash_if_too_full(&self, place: Place) {
        let held = {
            let endpoint = self.endpoint(place);
            endpoint.busy as usize + endpoint.waiting.len()
        };
        let holds = self.stage.world.holds;
        if holds > 0 && held > holds {
            self.crash(place);
        }
    }

    pub(super) async fn run_poison(&self, place: Place, job: Job) {
        self.clock.get().reach(self.now() + POISON_TAKES).await;
        if !self.is_lost(place, &job) {
            self.crash(place);
        }
    }

    fn crash(&self, place: Place) {
        let world = &self.stage.world;
        let luck = world.luck_of(place, self.endpoint(place).process.crashes() + 1);
        self.stop(place, self.now() + world.restart * (0.6 + 0.8 * luck), true);
    }

    fn stop(&self, place: Place, until: f64, is_crash: bool) {
        let endpoint = &mut *self.endpoint(place);
        endpoint.process.stop(until, is_crash);
        if is_crash {
            endpoint.waiting.clear();
            (endpoint.busy, endpoint.owed, endpoint.event_loop) = Default::default();
        }
    }
}
