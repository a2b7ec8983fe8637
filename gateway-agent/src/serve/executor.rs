//! Executors that run hyper's tasks on the core that spawned them, so the tasks need not be `Send`.

use std::rc::Rc;

use hyper::rt::Executor;

/// An executor that spawns tasks on the current core's runtime.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalExecutor;

impl<F> Executor<F> for LocalExecutor
where
    F: Future + 'static,
    F::Output: 'static,
{
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

/// An executor that spawns tasks on the current core, and keeps the wrapped value alive until those
/// tasks finish.
#[derive(Debug)]
pub(crate) struct Holding<T>(pub(crate) Rc<T>);

impl<T> Clone for Holding<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T, F> Executor<F> for Holding<T>
where
    T: 'static,
    F: Future + 'static,
    F::Output: 'static,
{
    fn execute(&self, future: F) {
        let held = self.0.clone();
        tokio::task::spawn_local(async move {
            future.await;
            drop(held);
        });
    }
}
