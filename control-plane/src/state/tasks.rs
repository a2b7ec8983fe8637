//! Spawns a replica's short-lived tasks. A simulation takes them over, so that it can freeze and kill them
//! together with the rest of the replica.

use std::sync::Arc;

use futures_util::future::BoxFuture;

/// A function that runs a task in a simulated process.
pub(crate) type Spawner = Arc<dyn Fn(BoxFuture<'static, ()>) + Send + Sync>;

tokio::task_local! {
    /// The spawner of the simulated process to which the current task belongs.
    pub(crate) static SPAWNER: Spawner;
}

pub(crate) fn spawn(task: impl Future<Output = ()> + Send + 'static) {
    match SPAWNER.try_with(Arc::clone) {
        Ok(spawn) => spawn(Box::pin(task)),
        Err(_) => drop(tokio::spawn(task)),
    }
}
