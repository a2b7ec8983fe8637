//! Runs a simulated replica's tasks as one process, which can be frozen and killed.
//!
//! Tasks that are ready run in the order of their creation. tokio wakes the receivers of a `watch` channel
//! in a random order, so its own scheduler would not give the same result twice.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    sync::{Arc, Weak},
    task::{Context, Poll, Wake, Waker},
};

use futures_util::{future::BoxFuture, task::AtomicWaker};
use parking_lot::Mutex;
use tokio::task::unconstrained;

use crate::state::tasks::{SPAWNER, Spawner};

#[derive(Default)]
pub(super) struct Process {
    state: Mutex<State>,
    scheduler: AtomicWaker,
}

#[derive(Default)]
struct State {
    spawned: Vec<BoxFuture<'static, ()>>,
    ready: BTreeSet<u64>,
    is_frozen: bool,
}

struct TaskWaker {
    process: Weak<Process>,
    task: u64,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        if let Some(process) = self.process.upgrade() {
            process.state.lock().ready.insert(self.task);
            process.scheduler.wake();
        }
    }
}

impl Process {
    pub(super) fn spawn(&self, task: BoxFuture<'static, ()>) {
        self.state.lock().spawned.push(task);
        self.scheduler.wake();
    }

    pub(super) fn set_frozen(&self, is_frozen: bool) {
        self.state.lock().is_frozen = is_frozen;
        self.scheduler.wake();
    }

    /// Runs the tasks forever. Dropping the future kills them.
    pub(super) async fn run(self: Arc<Self>) {
        let process = self.clone();
        let spawner: Spawner = Arc::new(move |task| process.spawn(task));
        let mut tasks = BTreeMap::new();
        let mut count = 0;
        let schedule = poll_fn(|context| {
            self.scheduler.register(context.waker());
            let mut state = self.state.lock();
            if state.is_frozen {
                return Poll::Pending;
            }
            let mut ready = std::mem::take(&mut state.ready);
            for task in state.spawned.drain(..) {
                count += 1;
                let waker = Waker::from(Arc::new(TaskWaker {
                    process: Arc::downgrade(&self),
                    task: count,
                }));
                tasks.insert(count, (task, waker));
                ready.insert(count);
            }
            drop(state);
            for number in ready {
                if let Some((task, waker)) = tasks.get_mut(&number)
                    && task
                        .as_mut()
                        .poll(&mut Context::from_waker(waker))
                        .is_ready()
                {
                    tasks.remove(&number);
                }
            }
            Poll::<()>::Pending
        });
        SPAWNER.scope(spawner, unconstrained(schedule)).await;
    }
}
