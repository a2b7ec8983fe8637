//! Checks whether this agent's regions are reachable, whenever the control plane stops responding
//! or loses its store. The same outage may have taken a region down. An agent with little traffic
//! would otherwise find that out only after several client requests had failed.
//!
//! A check opens a TCP connection without sending a request. A region that accepts no connection is
//! avoided, as long as another region accepts one.

use std::{sync::Arc, time::Duration};

use breaker_core::Timestamp;
use fleet_config::Endpoint;
use futures_util::future::{join_all, select_ok};
use tokio::time::{Instant, sleep, timeout};

use crate::{
    admit::backend::Backend,
    fleet::{control::Control, drive::Shared},
};

/// How often the agent checks whether it has lost the control plane, which triggers a round of
/// connection tests to its regions. `AGAIN_AFTER` is the minimum time between two such rounds.
const POLL_LINK_EVERY: Duration = Duration::from_millis(200);
const AGAIN_AFTER: Duration = Duration::from_secs(30);

/// How often the agent retries connecting to a region that has failed a connection test.
const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long after its last request a service still counts as in use. When the control plane is
/// lost, only the regions of services in use are tested for reachability.
const USED_FOR: Duration = Duration::from_secs(300);

/// The maximum number of services whose regions are tested for reachability when the control plane
/// is lost. The most recently used services are chosen. Per service, up to `ENDPOINTS` endpoints
/// are tried in the preferred region, and up to `ENDPOINTS` more across all other regions.
const SERVICES: usize = 16;
const ENDPOINTS: usize = 8;

/// The endpoints that the agent connects to in order to test whether one service's regions are
/// reachable. `own` belongs to the preferred region, and `others` to the remaining regions.
struct Check {
    backend: Arc<Backend>,
    own: Vec<Endpoint>,
    others: Vec<Endpoint>,
    within: Duration,
}

/// Tests whether this agent's regions accept connections each time the control plane is lost,
/// because the same outage may have taken a region down. Runs until the future is dropped.
pub(super) async fn run(control: &Shared) -> std::convert::Infallible {
    let mut was_guided = false;
    let mut checked = None::<Instant>;
    let mut failing = Vec::new();
    loop {
        sleep(if failing.is_empty() {
            POLL_LINK_EVERY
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
        // Keep retesting only the regions that are still unreachable, and stop altogether once the
        // control plane makes decisions again.
        failing.retain(|_| failed.next() == Some(true) && !is_guided);
    }
}

impl Check {
    async fn fails(&self, control: &Shared, has_failed: bool) -> bool {
        let avoid = &self.backend.shared.avoid;
        let own = connects(&self.own, self.within).await;
        // If no region is reachable, this agent's own network is down, and avoiding one region
        // would not help.
        let other = !own && connects(&self.others, self.within).await;
        let now = control.lock().clock.now();
        if own && has_failed {
            avoid.end_resets(now);
        } else if other && avoid.resets(now) {
            tracing::warn!(backend = %self.backend.name, "backend accepts no connections; trying other regions first");
        }
        !own
    }
}

/// Returns whether any of the endpoints accepts a connection within the given time.
async fn connects(endpoints: &[Endpoint], within: Duration) -> bool {
    // The check sends nothing, so it may use remembered addresses as soon as DNS is slow.
    let attempts = endpoints.iter().map(|e| {
        let no_handshake = |_| std::future::ready(Ok(()));
        Box::pin(network::connect_verified(&e.host, e.port, no_handshake))
    });
    !endpoints.is_empty() && matches!(timeout(within, select_ok(attempts)).await, Ok(Ok(_)))
}

impl Control {
    /// Returns whether a control plane is responding and able to make decisions.
    pub(super) fn is_guided(&self) -> bool {
        !self.is_silent() && self.replica_decides()
    }

    fn checks(&self) -> Vec<Check> {
        if crate::simulation::network().is_some() {
            return Vec::new();
        }
        let table = self.table.load();
        let now = self.clock.now();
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
