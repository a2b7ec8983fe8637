//! One feed for all open dashboards: the whole picture first, then what changed.
//!
//! It is worked out and written down once, however many read it, and not at all while nobody does.

use std::{convert::Infallible, sync::Arc, time::Duration};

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

use super::picture::Picture;
use crate::{
    access::{Known, until_ended},
    api::{http::Lease, services::fleet::AGENTS_FIRST},
    plane::{Plane, until_set},
    status,
};

/// Open dashboards at a time.
pub const READERS: usize = 100;

/// How often figures are sent.
const EVERY: Duration = Duration::from_secs(1);

/// Least time between two messages, when states change one after the other.
const PAUSE: Duration = Duration::from_millis(100);

/// Messages that a slow reader may be behind. Then it is dropped, and asks for the whole picture.
const BEHIND: usize = 16;

/// How long a reader may take for a message.
const READ_WITHIN: Duration = Duration::from_secs(20);

pub(super) struct Feed {
    plane: Arc<Plane>,
    /// With the time at which it was right.
    picture: Mutex<(Picture, Instant)>,
    changes: broadcast::Sender<Bytes>,
    opened: Notify,
    room: Arc<Semaphore>,
}

impl Feed {
    /// Works until the process ends. `version` is that of the page.
    pub(super) fn start(plane: Arc<Plane>, version: String) -> Arc<Self> {
        let feed = Arc::new(Self {
            picture: Mutex::new((Picture::new(&plane, version), Instant::now())),
            plane,
            changes: broadcast::Sender::new(BEHIND),
            opened: Notify::new(),
            room: Arc::new(Semaphore::new(READERS)),
        });
        let running = feed.clone();
        tokio::spawn(async move {
            tokio::select! {
                () = running.run() => {}
                () = until_set(&running.plane.ending) => {}
            }
        });
        feed
    }

    async fn run(&self) {
        let mut states = self.plane.table.watch();
        loop {
            if self.changes.receiver_count() == 0 {
                self.opened.notified().await;
            }
            let next = Instant::now() + EVERY;
            states.mark_unchanged();
            let mut picture = self.picture.lock().await;
            let changes = picture.0.look(&self.plane).await;
            picture.1 = Instant::now();
            // Without readers it goes nowhere.
            let _ = self.changes.send(changes);
            drop(picture);
            sleep(PAUSE).await;
            tokio::select! {
                () = sleep_until(next) => {}
                _ = states.changed() => sleep(AGENTS_FIRST).await,
            }
        }
    }

    /// The whole picture, then its changes, for as long as `who` may read them and does.
    pub(super) async fn open(&self, who: Vec<Known>, lease: Arc<Lease>) -> Result<Body, Status> {
        let place = self.room.clone().try_acquire_owned().map_err(|_| {
            let message = format!("{READERS} dashboards are open already");
            status::try_later(message, Duration::from_secs(5))
        })?;
        let mut picture = self.picture.lock().await;
        if picture.1.elapsed() > EVERY || picture.0.is_empty() {
            let changes = picture.0.look(&self.plane).await;
            picture.1 = Instant::now();
            let _ = self.changes.send(changes);
        }
        let whole = picture.0.whole(&self.plane);
        let changes = BroadcastStream::new(self.changes.subscribe());
        // Whoever is too far behind gets the whole picture with a new connection.
        let changes = tokio_stream::StreamExt::map_while(changes, Result::ok);
        drop(picture);
        self.opened.notify_one();
        let plane = self.plane.clone();
        let end = async move {
            tokio::select! {
                () = until_set(&plane.ending) => {}
                _ = until_ended(&plane, &who) => {}
            }
        };
        let all = stream::once(async move { whole }).chain(changes);
        let all = all.take_until(Box::pin(end)).map(move |message| {
            // A message is taken when the one before it is on its way.
            lease.extend(READ_WITHIN);
            let _ = &place;
            Ok::<_, Infallible>(Frame::data(message))
        });
        Ok(Body::new(StreamBody::new(all)))
    }
}
