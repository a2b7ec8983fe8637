//! Streams the fleet's state to all open dashboards: first a full snapshot, then the changes.
//!
//! Each update is computed and serialised once for all readers, and not at all while there are
//! none.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::{
    sync::{Mutex, Notify, Semaphore, broadcast},
    time::{Instant, sleep, sleep_until},
};
use tokio_stream::wrappers::BroadcastStream;
use tonic::{Status, body::Body};

use super::picture::DashboardState;
use crate::{
    api::{http::Lease, services::fleet::AGENTS_FIRST},
    auth::{Known, until_ended},
    grpc_errors,
    plane::Plane,
    state::shutdown::until_set,
};

/// The maximum number of dashboards that can be open at once.
pub const READERS: usize = 100;

/// The interval at which updated statistics are sent to open dashboards.
const EVERY: Duration = Duration::from_secs(1);

/// The minimum time between two dashboard updates. It limits the update rate when breaker states
/// change in quick succession.
const PAUSE: Duration = Duration::from_millis(100);

/// The number of updates by which a slow dashboard may fall behind. A dashboard that falls further
/// behind is disconnected, and gets the fleet's full state when it reconnects.
const BEHIND: usize = 16;

/// The time within which a dashboard must read each update to keep its connection open.
const READ_WITHIN: Duration = Duration::from_secs(20);

pub(super) struct Feed {
    plane: Arc<Plane>,
    /// The state of the fleet as it was last sent to dashboards, and the time at which that state
    /// was collected.
    picture: Mutex<(DashboardState, Instant)>,
    changes: broadcast::Sender<Bytes>,
    opened: Notify,
    room: Arc<Semaphore>,
}

impl Feed {
    /// Starts the task that sends updates to open dashboards until the process shuts down.
    /// `version` is a hash of the dashboard's static files, from which an open page can tell that
    /// it is out of date.
    pub(super) fn start(plane: Arc<Plane>, version: String) -> Arc<Self> {
        let feed = Arc::new(Self {
            picture: Mutex::new((DashboardState::new(&plane, version), Instant::now())),
            plane,
            changes: broadcast::Sender::new(BEHIND),
            opened: Notify::new(),
            room: Arc::new(Semaphore::new(READERS)),
        });
        let running = feed.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = running.run() => {}
                () = until_set(&running.plane.shutting_down) => {}
            }
        });
        feed
    }

    async fn run(&self) {
        let mut states = self.plane.published.watch();
        loop {
            if self.changes.receiver_count() == 0 {
                self.opened.notified().await;
            }
            let next = Instant::now() + EVERY;
            states.mark_unchanged();
            let mut picture = self.picture.lock().await;
            let changes = picture.0.refresh(&self.plane).await;
            picture.1 = Instant::now();
            // Ignore the error, because sending fails only if no dashboard is open.
            let _ = self.changes.send(changes);
            drop(picture);
            sleep(PAUSE).await;
            tokio::select! {
                () = sleep_until(next) => {}
                _ = states.changed() => sleep(AGENTS_FIRST).await,
            }
        }
    }

    /// Returns a response body that streams the fleet's full state to a dashboard, followed by the
    /// changes. The stream ends when the client disconnects or its credential (`who`) becomes
    /// invalid.
    pub(super) async fn open(&self, who: Vec<Known>, lease: Arc<Lease>) -> Result<Body, Status> {
        let permit = self.room.clone().try_acquire_owned().map_err(|_| {
            let message = format!("the limit of {READERS} open dashboards is reached");
            grpc_errors::try_later(message, Duration::from_secs(5))
        })?;
        let mut picture = self.picture.lock().await;
        if picture.1.elapsed() > EVERY || picture.0.is_empty() {
            let changes = picture.0.refresh(&self.plane).await;
            picture.1 = Instant::now();
            let _ = self.changes.send(changes);
        }
        let whole = picture.0.whole(&self.plane);
        let changes = BroadcastStream::new(self.changes.subscribe());
        // End the stream if the dashboard has fallen so far behind that it missed updates. The
        // dashboard then reconnects and gets the fleet's full state.
        let changes = tokio_stream::StreamExt::map_while(changes, Result::ok);
        drop(picture);
        self.opened.notify_one();
        let plane = self.plane.clone();
        let end = async move {
            tokio::select! {
                () = until_set(&plane.shutting_down) => {}
                _ = until_ended(&plane.auth.access, &who) => {}
            }
        };
        let all = stream::once(async move { whole }).chain(changes);
        let all = all.take_until(Box::pin(end)).map(move |message| {
            // Extend the connection's deadline. This closure runs only after the previous update
            // was sent, which shows that the client is still reading.
            lease.extend(READ_WITHIN);
            let _ = &permit;
            Ok::<_, !>(Frame::data(message))
        });
        Ok(Body::new(StreamBody::new(all)))
    }
}
