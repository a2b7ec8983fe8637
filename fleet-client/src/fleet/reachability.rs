//! Checks the regions that this agent uses when its control plane falls silent or loses its store: they may have
//! died together. An agent with few requests would otherwise learn that from a handful of callers.
//!
//! A check is a TCP connection without a request. A region that takes none is avoided while another one does.

use std::{sync::Arc, time::Duration};

use breaker_core::Timestamp;
use fleet_config::Endpoint;
use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    admit::backend::Backend,
    fleet::{control::Control, drive::Shared},
};

/// Interval of looks at the control plane, and the least time between two losses that cause checks.
const LOOK_EVERY: Duration = Duration::from_millis(200);
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// Pause between two checks of a region that takes no connection.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// A service counts as used for this long after a request.
const USED_FOR: Duration = Duration::from_secs(300);

/// Most services that are checked, those used last; and endpoints of their first region and of the others.
const SERVICES: usize = 16;
const ENDPOINTS: usize = 8;

/// One service's first region, and its others.
struct Check {
    backend: Arc<Backend>,
    own: Vec<Endpoint>,
    others: Vec<Endpoint>,
    within: Duration,
}

/// Runs until it is dropped.
pub(super) async fn run(control: &Shared) -> std::convert::Infallible {
    let (mut was_guided, mut checked) = (false, None::<Instant>);
    let mut failing = Vec::new();
    loop {
        sleep(if failing.is_empty() {
            LOOK_EVERY
        } else {
            CHECK_EVERY
        })
        .await;
        let is_guided = control.lock().is_guided();
        let is_lost = std::mem::replace(&mut was_guided, is_guided) && !is_guided;
        let has_failed = !failing.is_empty();
        if is_lost && !has_failed && checked.is_none_or(|at| at.elapsed() >= AGAIN_AFTER) {
            checked = Some(Instant::now());
            failing = control.lock().checks();
        }
        let mut failed = join_all(failing.iter().map(|check| check.fails(control, has_failed)))
            .await
            .into_iter();
        // Once the fleet decides again, this check was the last.
        failing.retain(|_| failed.next() == Some(true) && !is_guided);
    }
}

impl Check {
    async fn fails(&self, control: &Shared, has_failed: bool) -> bool {
        let avoid = &self.backend.shared.avoid;
        let own = connects(&self.own, self.within).await;
        // If no region answers, this agent's own uplink is down.
        let other = !own && connects(&self.others, self.within).await;
        let now = control.lock().clock.now();
        if own && has_failed {
            avoid.end_resets(now);
        } else if other && avoid.resets(now) {
            tracing::warn!(backend = %self.backend.name, "it takes no connection: other regions are asked first");
        }
        !own
    }
}

/// Whether any of them takes a connection in time.
async fn connects(endpoints: &[Endpoint], within: Duration) -> bool {
    let attempts = endpoints
        .iter()
        .map(|e| Box::pin(network::connect(&e.host, e.port)));
    !endpoints.is_empty() && matches!(timeout(within, select_ok(attempts)).await, Ok(Ok(_)))
}

impl Control {
    /// Whether a control plane answers and can decide.
    pub(super) fn is_guided(&self) -> bool {
        !self.is_silent() && !self.status.store_unavailable
    }

    fn checks(&self) -> Vec<Check> {
        #[cfg(feature = "simulation")]
        if crate::simulation::network().is_some() {
            return Vec::new();
        }
        let (table, now) = (self.table.load(), self.clock.now());
        let check = |regions: &[Arc<Backend>]| -> Option<(Timestamp, Check)> {
            let (first, others) = regions
                .split_first()
                .filter(|(_, others)| !others.is_empty())?;
            let used = self.backends.get(&first.name)?.last_wanted()?;
            let configured = |backend: &Backend| table.config.as_ref()?.backend(&backend.name);
            let (service, own) = configured(first)?;
            let discovered = self
                .discovery
                .get(&first.name)
                .and_then(|found| found.list.as_ref());
            let others = others
                .iter()
                .filter_map(|other| configured(other)?.1.endpoints.first());
            let check = Check {
                backend: first.clone(),
                own: discovered
                    .unwrap_or(&own.endpoints)
                    .iter()
                    .take(ENDPOINTS)
                    .cloned()
                    .collect(),
                others: others.take(ENDPOINTS).cloned().collect(),
                within: service.timeouts.connect,
            };
            (now.since(used) < USED_FOR).then_some((used, check))
        };
        let mut checks: Vec<_> = table
            .services
            .values()
            .filter_map(|s| check(&s.regions))
            .collect();
        checks.sort_by_key(|(used, _)| std::cmp::Reverse(*used));
        checks
            .into_iter()
            .take(SERVICES)
            .map(|(_, check)| check)
            .collect()
    }
}
