//! Runs the agent's background task, which ticks every 20 ms, and also immediately after a request
//! fails.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fleet_rules::window::SLOT;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep_until},
};

use crate::fleet::control::Control;

/// The minimum time between two runs of the background task. Each failed request wakes the task, so
/// without this minimum many failures would cause a busy loop.
const MIN_TURN: Duration = Duration::from_millis(2);

/// A handle to the background state, shared by the tasks on its thread. The lock is never held
/// across an await, and requests never take it.
#[derive(Debug, Clone)]
pub struct Shared(Arc<Mutex<Control>>);

impl Shared {
    /// Wraps `control` so that several tasks can share it.
    pub fn new(control: Control) -> Self {
        Self(Arc::new(Mutex::new(control)))
    }

    /// Locks the state, even if another task panicked while holding the lock.
    pub fn lock(&self) -> MutexGuard<'_, Control> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until `stop` is true or its sender is gone.
pub async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Runs the agent's background work every 20 ms, and also when a request wakes it, until `stop`
/// becomes true.
pub async fn run(control: Shared, mut stop: watch::Receiver<bool>) {
    let wake = control.lock().wake.clone();
    let mut tick = interval(SLOT);
    tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
    let mut last = Instant::now();
    loop {
        tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            _ = tick.tick() => {}
            () = wake.notified() => sleep_until(last + MIN_TURN).await,
        }
        last = Instant::now();
        let mut control = control.lock();
        let now = control.clock.now();
        control.turn(now);
    }
}
