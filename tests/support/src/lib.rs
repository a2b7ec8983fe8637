//! Shared by the tests of several crates: waiting for conditions, free ports, and a real Redis.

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

/// Longer than any condition takes that a test waits for: a test that reaches it has failed.
pub const SOON: Duration = Duration::from_secs(15);

/// Between two looks at a condition: well below anything a test measures.
const POLL: Duration = Duration::from_millis(5);

/// Waits until `look` finds something.
///
/// # Panics
/// It finds nothing `within` this time; the message names the condition.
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

/// [`eventually`], within [`SOON`].
///
/// # Panics
/// It finds nothing.
pub async fn soon<T>(what: &str, look: impl AsyncFnMut() -> Option<T>) -> T {
    eventually(what, SOON, look).await
}

/// Waits until something holds, for [`SOON`] at most.
///
/// # Panics
/// It does not.
pub async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    soon(what, async || settled(holds())).await;
}

/// Waits for a result, for [`SOON`] at most.
///
/// # Panics
/// It does not come.
pub async fn within<T>(what: &str, work: impl Future<Output = T>) -> T {
    match timeout(SOON, work).await {
        Ok(done) => done,
        Err(_) => panic!("not within {SOON:?}: {what}"),
    }
}

/// `Some(())` if the condition holds: for [`eventually`].
pub fn settled(condition: bool) -> Option<()> {
    condition.then_some(())
}
