//! Runs connection checks, which connect to an endpoint, complete any TLS handshake, and close the
//! connection without sending a request.

mod attempt;

use std::{collections::BTreeMap, rc::Rc, time::Duration};

use agent_core::fleet::drive::Shared;
use tokio::{
    sync::Semaphore,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use self::attempt::Attempt;
use super::prober::AT_A_TIME;

/// The average time between two checks of an endpoint that accepts connections.
const INTERVAL: Duration = Duration::from_secs(15);

/// The time between two checks of a failing endpoint, which is short so that its return is noticed
/// soon. The first checks of new assignments are spread over the same time.
const RETRY: Duration = Duration::from_secs(2);

/// The number of checks in a row that must fail before the failure is reported.
const FALL: u32 = 2;

/// The tasks that run this agent's connection checks. Dropping this value stops them.
pub(super) struct Checks {
    tasks: JoinSet<()>,
    running: BTreeMap<u64, AbortHandle>,
    /// The limits on concurrent checks: one for connection checks, and one that includes health
    /// checks. Standbys that do not respond can therefore not delay the health checks.
    limits: [Rc<Semaphore>; 2],
}

impl Checks {
    pub(super) fn new(all_checks: Rc<Semaphore>) -> Self {
        Self {
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            limits: [Rc::new(Semaphore::new(AT_A_TIME / 2)), all_checks],
        }
    }

    /// Starts and stops tasks to match the control plane's assignment.
    pub(super) fn follow(&mut self, control: &Shared) {
        while self.tasks.try_join_next().is_some() {}
        let locked = control.lock();
        let assigned = locked.probing.connections.assigned();
        self.running.retain(|id, task| {
            if !assigned.contains_key(id) {
                task.abort();
            }
            assigned.contains_key(id) && !task.is_finished()
        });
        for id in assigned.keys() {
            self.running.entry(*id).or_insert_with(|| {
                let task = repeat(control.clone(), *id, self.limits.clone());
                self.tasks.spawn_local(task)
            });
        }
    }
}

/// Runs one check regularly, for as long as it is assigned.
async fn repeat(control: Shared, id: u64, [own, all]: [Rc<Semaphore>; 2]) {
    // The ID is a hash, so it spreads the checks over time as well as a random number would.
    let spread = f64::from(id as u16) / f64::from(u16::MAX);
    let set_result = |result| control.lock().probing.connections.set_result(id, result);
    let mut wait = RETRY.mul_f64(spread);
    let mut failures = 0_u32;
    for round in 0.. {
        sleep(wait).await;
        let mut turn = std::pin::pin!(async { (own.acquire().await, all.acquire().await) });
        let _permits = match timeout(INTERVAL, &mut turn).await {
            Ok(permits) => permits,
            // Withdraw a result that cannot be renewed in time.
            Err(_) => {
                set_result(None);
                turn.await
            }
        };
        let Some(attempt) = Attempt::prepare(&control, id) else {
            return;
        };
        let result = attempt.run(round).await;
        let has_passed = result == Some(Ok(()));
        (failures, wait) = if has_passed {
            (0, INTERVAL.mul_f64(0.9 + 0.2 * spread))
        } else {
            (failures.saturating_add(1), RETRY)
        };
        if has_passed || failures >= FALL {
            set_result(result);
        }
    }
}
