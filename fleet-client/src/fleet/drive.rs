//! Runs the control side's turns: one every slot, and at once after a failure.

use std::{
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::window::SLOT;
use tokio::{
    sync::watch,
    time::{Instant, MissedTickBehavior, interval, sleep_until},
};

use crate::fleet::control::Control;

/// Least time between two turns, so that many failures do not cause a busy loop.
const MIN_TURN: Duration = Duration::from_millis(2);

/// The control side, shared by the tasks of its thread. Its lock is never held across an await
/// and never taken by requests.
#[derive(Debug, Clone)]
pub struct Shared(Arc<Mutex<Control>>);

impl Shared {
    /// Shares it.
    pub fn new(control: Control) -> Self {
        Self(Arc::new(Mutex::new(control)))
    }

    /// Locks it, also after another task has panicked.
    pub fn lock(&self) -> MutexGuard<'_, Control> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Waits until `stop` is true or its sender is gone.
pub async fn stopped(stop: &mut watch::Receiver<bool>) {
    let _ = stop.wait_for(|stop| *stop).await;
}

/// Turns until stopped.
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
