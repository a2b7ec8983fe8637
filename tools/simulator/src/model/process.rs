//! Models the process of one endpoint: whether it runs, and how warm it is.

use std::{cell::Cell, rc::Rc};

use tokio::sync::Notify;

use crate::scenario::{Instance, Scenario};

/// Counts events, and wakes the tasks that wait for the next one. Unlike tokio's `watch` channel, it
/// wakes them in the same order in every run.
#[derive(Default)]
struct Events {
    count: Cell<u32>,
    happened: Notify,
}

impl Events {
    fn add(&self) {
        self.count.update(|count| count + 1);
        self.happened.notify_waiters();
    }
}

/// Watches for the next event of one kind.
pub(crate) struct Watch {
    events: Rc<Events>,
    /// The number of events before the watch began.
    pub(crate) earlier: u32,
}

impl Watch {
    pub(crate) async fn happened(&self) {
        if self.events.count.get() == self.earlier {
            self.events.happened.notified().await;
        }
    }
}

pub(super) struct Process {
    /// The end of the latest downtime.
    down_until: f64,
    /// Every stop of the process, including its crashes.
    stops: Rc<Events>,
    crashes: Rc<Events>,
    /// The start from which `served` counts requests.
    started_at: f64,
    served: u32,
}

impl Default for Process {
    fn default() -> Self {
        Self {
            down_until: f64::NEG_INFINITY,
            stops: Rc::default(),
            crashes: Rc::default(),
            started_at: f64::NEG_INFINITY,
            served: 0,
        }
    }
}

impl Process {
    pub(super) fn is_down(&self, now: f64) -> bool {
        now < self.down_until
    }

    pub(super) fn crashes(&self) -> u32 {
        self.crashes.count.get()
    }

    /// Watches for the next stop of any kind, and for the next crash.
    pub(super) fn watch(&self) -> [Watch; 2] {
        [&self.stops, &self.crashes].map(|events| Watch {
            events: events.clone(),
            earlier: events.count.get(),
        })
    }

    /// Takes the process down until the given time.
    pub(super) fn stop(&mut self, until: f64, is_crash: bool) {
        self.down_until = self.down_until.max(until);
        self.stops.add();
        if is_crash {
            self.crashes.add();
        }
    }

    /// Counts a request that starts at `now`, and returns the factor by which it is slower because the
    /// process is cold.
    pub(super) fn coldness(&mut self, scenario: &Scenario, instance: Instance, now: f64) -> f64 {
        let returned_at = Some(self.down_until).filter(|at| *at <= now);
        let started_at = scenario
            .started_at(instance, now)
            .max(returned_at.unwrap_or(self.started_at));
        if started_at > self.started_at {
            (self.started_at, self.served) = (started_at, 0);
        }
        if self.started_at == f64::NEG_INFINITY {
            return 1.0;
        }
        let left = scenario.warms.saturating_sub(self.served);
        self.served += 1;
        1.0 + (scenario.cold - 1.0) * f64::from(left) / f64::from(scenario.warms)
    }
}
