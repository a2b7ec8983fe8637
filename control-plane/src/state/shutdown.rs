//! Lets background tasks wait in a way that ends when the replica shuts down.

use std::time::Duration;

use tokio::sync::watch;

use crate::plane::Plane;

/// Waits until a flag is set.
pub async fn until_set(flag: &watch::Sender<bool>) {
    // The result can be ignored: waiting fails only if the channel's sender is dropped, and `flag`
    // borrows that sender.
    let _ = flag.subscribe().wait_for(|set| *set).await;
}

/// Sleeps for `wait` and returns `true`. If the process starts shutting down, returns `false`
/// immediately instead.
pub async fn pause(plane: &Plane, wait: Duration) -> bool {
    tokio::select! {
        () = tokio::time::sleep(wait) => true,
        () = until_set(&plane.ending) => false,
    }
}
