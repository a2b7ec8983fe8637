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

/// The default time to wait for a condition. Every condition normally holds much sooner, so a test
/// that reaches this deadline has failed.
pub const SOON: Duration = Duration::from_secs(15);

/// The interval between two checks of a condition. It is much shorter than anything that a test
/// measures.
const POLL: Duration = Duration::from_millis(5);

/// Calls `look` repeatedly until it returns `Some`, and returns that value.
///
/// # Panics
/// Panics if that does not happen `within` the given time. The message includes `what`.
pub async fn eventually<T>(
    what: &str,
    within: Duration,
    mut look: impl AsyncFnMut() -> Option<T>,
) -> T {
    let deadline = Instant::now() + within;
    loop {
        if let Some(found) = look().await {
            return found;
        }
        assert!(Instant::now() < deadline, "not within {within:?}: {what}");
        sleep(POLL).await;
    }
}

/// Calls [`eventually`] with a deadline of [`SOON`].
///
/// # Panics
/// Panics if `look` returns nothing in time.
pub async fn soon<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(what, SOON, look).await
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
