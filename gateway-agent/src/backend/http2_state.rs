//! State of an HTTP/2 connection to a backend besides its streams: how many the backend allows,
//! and when data last arrived.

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

/// hyper's connection, which knows the backend's settings.
type Driver = http2::Connection<TokioIo<FrameLimited>, Upload, Holding<Open>>;

/// The shared state of one connection.
#[derive(Default)]
pub(crate) struct Http2State {
    /// `None`: not yet, or no more.
    driver: RefCell<Option<Driver>>,
    pub(crate) received: Rc<Received>,
}

/// Data received over a connection.
#[derive(Debug)]
pub(crate) struct Received {
    /// When anything did.
    last: Cell<Instant>,
    /// How often anything did.
    reads: Cell<u64>,
    /// The backend's settings have arrived or are not waited for.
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

    /// Changes whenever anything arrives.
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

    /// Waits for the settings.
    pub(crate) async fn settled(&self) {
        if !self.is_settled() {
            self.waiting.notified().await;
        }
    }

    /// Whether nothing has arrived for this time.
    pub(crate) fn is_silent_for(&self, time: Duration) -> bool {
        self.last.get().elapsed() >= time
    }
}

impl Http2State {
    /// Sets the connection to drive.
    pub(crate) fn drive(&self, driver: Driver) {
        *self.driver.borrow_mut() = Some(driver);
    }

    /// Drives the connection; ready at its end. Dropping the driver gives its requests the
    /// error.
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

    /// Streams that the backend allows at once.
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
