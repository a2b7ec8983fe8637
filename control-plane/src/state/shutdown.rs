//! Lets background tasks wait in a way that ends when the replica shuts down.

use std::time::Duration;

use tokio::sync::watch;

use super::StateContext;

/// Waits until a flag is set.
pub(crate) async fn until_set(flag: &watch::Sender<bool>) {
    // The result can be ignored: waiting fails only if the channel's sender is dropped, and `flag`
    // borrows that sender.
    let _ = flag.subscribe().wait_for(|set| *set).await;
}

/// Sleeps for `wait` and returns `true`. If the process starts shutting down, returns `false`
/// immediately instead.
pub(crate) async fn pause(ctx: &StateContext, wait: Duration) -> bool {
    tokio::select! {
        biased;
        () = until_set(&ctx.shutting_down) => false,
        () = tokio::time::sleep(wait) => true,
    }
}
