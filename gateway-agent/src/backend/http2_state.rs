//! Tracks connection-level state of an HTTP/2 backend connection: the backend's stream limit, and
//! when data last arrived.

use std::{
    cell::{Cell, RefCell},
    fmt,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::Duration,
};

use hyper::client::conn::http2;
use hyper_util::rt::TokioIo;
use tokio::{sync::Notify, time::Instant};

use crate::{
    backend::{frame_limited::FrameLimited, pool::Open, upload::Upload},
    serve::executor::Holding,
};

/// hyper's HTTP/2 connection future, which also exposes the backend's settings.
type Driver = http2::Connection<TokioIo<FrameLimited>, Upload, Holding<Open>>;

/// The state of one HTTP/2 connection, shared by its task and its streams.
#[derive(Default)]
pub(crate) struct Http2State {
    /// hyper's connection, or `None` before the handshake and after the connection has ended.
    driver: RefCell<Option<Driver>>,
    pub(crate) received: Rc<Received>,
}

/// A record of the read activity on a connection.
#[derive(Debug)]
pub(crate) struct Received {
    /// The time at which data last arrived.
    last: Cell<Instant>,
    /// The number of reads that returned data.
    reads: Cell<u64>,
    /// Whether the backend's HTTP/2 settings have arrived, or the agent has stopped waiting for
    /// them.
    settled: Cell<bool>,
    waiting: Notify,
}

impl Default for Received {
    fn default() -> Self {
        Self {
            last: Cell::new(Instant::now()),
            reads: Cell::new(0),
            settled: Cell::new(false),
            waiting: Notify::new(),
        }
    }
}

impl Received {
    pub(crate) fn at(&self, now: Instant) {
        self.last.set(now);
        self.reads.update(|n| n + 1);
    }

    /// Returns a counter that increases whenever data arrives.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.get()
    }

    /// Marks the settings as known and wakes requests that wait for them.
    pub(crate) fn settle(&self) {
        if !self.settled.replace(true) {
            self.waiting.notify_waiters();
        }
    }

    pub(crate) fn is_settled(&self) -> bool {
        self.settled.get()
    }

    /// Waits until the backend's HTTP/2 settings have arrived or the wait is abandoned.
    pub(crate) async fn settled(&self) {
        if !self.is_settled() {
            self.waiting.notified().await;
        }
    }

    /// Returns whether no data has arrived for at least `time`.
    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        self.last.get().elapsed() >= time
    }
}

impl Http2State {
    /// Stores the hyper connection that `poll` drives.
    pub(crate) fn drive(&self, driver: Driver) {
        *self.driver.borrow_mut() = Some(driver);
    }

    /// Drives the connection, and returns `Ready` when it has ended. The driver is then dropped,
    /// which delivers the error to any pending requests.
    pub(crate) fn poll(&self, cx: &mut Context<'_>) -> Poll<()> {
        let mut driver = self.driver.borrow_mut();
        let ended = match &mut *driver {
            Some(driver) => Pin::new(driver).poll(cx).is_ready(),
            None => true,
        };
        if !ended {
            return Poll::Pending;
        }
        let over = driver.take();
        drop(driver);
        drop(over);
        Poll::Ready(())
    }

    /// Returns the number of concurrent streams that the backend allows.
    pub(crate) fn allows(&self) -> usize {
        let driver = self.driver.try_borrow().ok();
        let driver = driver.as_ref().and_then(|driver| driver.as_ref());
        driver.map_or(0, Driver::current_max_send_streams)
    }
}

impl fmt::Debug for Http2State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Http2State").field(&self.received).finish()
    }
}
