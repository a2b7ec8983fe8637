//! Shared by the tests of several crates: waiting for conditions, free ports, and a real Redis.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod port;
mod redis_cluster;
mod redis_server;
mod sentinel_server;

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout};

pub use self::{
    port::free_port, redis_cluster::RedisCluster, redis_server::RedisServer,
    sentinel_server::Sentinels,
};

/// The time to wait for a condition. This deadline only ends a test that hangs, so it is far longer
/// than a slow machine needs.
pub const SOON: Duration = Duration::from_secs(60);

/// The shortest and the longest interval between two checks of a condition. Between these limits,
/// the interval is 2% of the time waited so far, so that a long wait uses little CPU.
const MIN_POLL: Duration = Duration::from_millis(5);
const MAX_POLL: Duration = Duration::from_millis(50);

/// Calls `probe` repeatedly until it returns `Some`, and returns that value.
///
/// The deadline is never shorter than [`SOON`], so a test cannot use it to check how fast something
/// happens.
///
/// # Panics
/// Panics if that does not happen `within` the given time or [`SOON`], whichever is longer. The
/// message includes `what`.
pub async fn eventually<T>(
    what: &str,
    within: Duration,
    mut probe: impl AsyncFnMut() -> Option<T>,
) -> T {
    let within = within.max(SOON);
    let start = Instant::now();
    loop {
        if let Some(found) = probe().await {
            return found;
        }
        let waited = start.elapsed();
        assert!(waited < within, "not within {within:?}: {what}");
        sleep((waited / 50).clamp(MIN_POLL, MAX_POLL)).await;
    }
}

/// Calls [`eventually`] with a deadline of [`SOON`].
///
/// # Panics
/// Panics if `probe` returns nothing in time.
pub async fn soon<T>(what: &str, probe: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(what, SOON, probe).await
}

/// Waits until `holds` returns true, for at most [`SOON`].
///
/// # Panics
/// Panics if the condition does not hold in time.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    soon(what, async || settled(holds())).await;
}

/// Waits for `work` to finish, for at most [`SOON`].
///
/// # Panics
/// Panics if `work` does not finish in time.
pub async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    match timeout(SOON, work).await {
        Ok(done) => done,
        Err(_) => panic!("not within {SOON:?}: {what}"),
    }
}

/// Returns `Some(())` if the condition holds, which is the form that [`eventually`] expects.
pub fn settled(condition: bool) -> Option<()> {
    condition.then_some(())
}
