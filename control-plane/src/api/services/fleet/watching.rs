//! Implements the `WatchBackends` and `WatchEvents` streams. Each stream compares the current state
//! with what it has sent, so a slow reader skips intermediate states and nothing queues up.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use fleet_rules::BackendName;
use rampmeter_api::v1::{self, watch_backends_response::Change};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::sleep,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Streamed, decode, render};
use crate::{
    grpc_errors,
    plane::Plane,
    state::{events, shutdown::until_set},
    store::{EventQuery, StoreError},
};

/// The maximum number of concurrent watch streams. They are meant for people and dashboards, not
/// for large numbers of machines.
const WATCHERS: usize = 256;

/// The number of messages that a watch stream buffers while its client has not read them yet.
const WAITING: usize = 16;

/// The number of recent events that a `WatchEvents` stream fetches each time it checks for new
/// ones. If more events occur between two checks, clients must use `ListEvents` to see the rest.
const EVENTS: usize = 200;

/// The minimum delay before a state change is sent to watch streams and dashboards, so that agents
/// get the change first.
pub(in crate::api) const AGENTS_FIRST: Duration = Duration::from_millis(20);

/// The delay per open watch stream before the streams are told of a state change. The delay grows
/// with the number of streams because each stream scans every backend.
const FOR_EACH_READER: Duration = Duration::from_millis(5);

/// The interval at which a `WatchBackends` stream checks for changes without being notified. This
/// is needed because a backend's learned capacity can change without a new decision, and only
/// decisions cause notifications.
const CAPACITIES: Duration = Duration::from_secs(30);

/// The interval at which a `WatchEvents` stream polls the store for new events, in case the
/// notification about an event was lost.
const CHECK_EVERY: Duration = Duration::from_secs(2);

/// The limit on concurrent watch streams.
#[derive(Clone)]
pub(super) struct Watchers(Arc<Semaphore>);

impl Default for Watchers {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WATCHERS)))
    }
}

impl Watchers {
    pub(super) fn enter(&self) -> Result<OwnedSemaphorePermit, Status> {
        self.0.clone().try_acquire_owned().map_err(|_| {
            let message = format!("the limit of {WATCHERS} open watch streams is reached");
            grpc_errors::try_later(message, Duration::from_secs(5))
        })
    }
}

/// Returns how long a watch stream waits before it sends a state change to its client, so that
/// agents get the change first.
fn pause(watcher: &OwnedSemaphorePermit) -> Duration {
    let readers = WATCHERS.saturating_sub(watcher.semaphore().available_permits());
    let readers = u32::try_from(readers).unwrap_or(u32::MAX);
    AGENTS_FIRST.max(FOR_EACH_READER * readers)
}

/// Streams the current state of every backend, and then each change.
pub(super) fn backends(
    plane: Arc<Plane>,
    service: String,
    watcher: OwnedSemaphorePermit,
) -> Streamed<v1::WatchBackendsResponse> {
    let (sender, receiver) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        let mut table = plane.published.watch();
        let mut sent = BTreeMap::new();
        loop {
            table.mark_unchanged();
            for change in changed(&plane, &service, &mut sent) {
                let message = v1::WatchBackendsResponse {
                    change: Some(change),
                };
                if sender.send(Ok(message)).await.is_err() {
                    return;
                }
            }
            tokio::select! {
                _ = table.changed() => sleep(pause(&watcher)).await,
                () = sleep(CAPACITIES) => {}
                () = sender.closed() => return,
                () = until_set(&plane.shutting_down) => return,
            }
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Returns the backends that changed or were removed since they were last sent to the client, and
/// records their new state in `sent`. New statistics alone do not count as a change.
fn changed(
    plane: &Plane,
    service: &str,
    sent: &mut BTreeMap<BackendName, v1::Backend>,
) -> Vec<Change> {
    let Some(fleet) = plane.config() else {
        return Vec::new();
    };
    let names = fleet.backends().map(|(name, ..)| name.clone());
    let names: BTreeSet<_> = names
        .filter(|n| service.is_empty() || n.service() == service)
        .collect();
    let mut changes = Vec::new();
    for gone in sent.keys().filter(|n| !names.contains(*n)) {
        changes.push(Change::Removed(gone.as_str().to_owned()));
    }
    sent.retain(|name, _| names.contains(name));
    for name in names {
        let Some(backend) = render::backend(plane, &fleet, &name) else {
            continue;
        };
        let state = v1::Backend {
            traffic: None,
            admission: None,
            trial_leases: Vec::new(),
            pop_traffic: Vec::new(),
            // Leave `last_change` out of the comparison, because during an outage it contains
            // request counts that change constantly.
            last_change: String::new(),
            ..backend.clone()
        };
        if sent.get(&name) != Some(&state) {
            sent.insert(name, state);
            changes.push(Change::Backend(backend));
        }
    }
    changes
}

/// Streams new events as they occur.
pub(super) async fn events(
    plane: Arc<Plane>,
    query: EventQuery,
    watcher: OwnedSemaphorePermit,
) -> Result<Streamed<v1::WatchEventsResponse>, StoreError> {
    let mut news = plane.new_events.subscribe();
    let mut sent = Sent::default();
    sent.new_of(latest(&plane, &query).await?);
    let (sender, receiver) = mpsc::channel(WAITING);
    tokio::spawn(async move {
        loop {
            tokio::select! {
                _ = news.changed() => sleep(pause(&watcher)).await,
                () = sleep(CHECK_EVERY) => {}
                () = sender.closed() => return,
                () = until_set(&plane.shutting_down) => return,
            }
            // Treat a slow or unreachable store as having no new events, because the next poll
            // tries again.
            let found = latest(&plane, &query).await.unwrap_or_default();
            for event in sent.new_of(found) {
                let message = v1::WatchEventsResponse { event: Some(event) };
                if sender.send(Ok(message)).await.is_err() {
                    return;
                }
            }
        }
    });
    Ok(Box::pin(ReceiverStream::new(receiver)))
}

/// Returns the most recent events, oldest first.
async fn latest(plane: &Plane, query: &EventQuery) -> Result<Vec<v1::Event>, StoreError> {
    let query = EventQuery {
        limit: EVENTS,
        ..query.clone()
    };
    let page = events::read_page(plane, query).await?;
    let mut events = decode(&page.events);
    events.reverse();
    Ok(events)
}

/// The IDs of the events that a watch stream has already sent, so that no event is sent twice. The
/// number of IDs kept is twice the number of events that one poll can return.
#[derive(Default)]
struct Sent {
    ids: BTreeSet<String>,
    order: VecDeque<String>,
}

impl Sent {
    fn new_of(&mut self, found: Vec<v1::Event>) -> Vec<v1::Event> {
        let new: Vec<_> = found
            .into_iter()
            .filter(|e| self.ids.insert(e.id.clone()))
            .collect();
        self.order.extend(new.iter().map(|e| e.id.clone()));
        while self.order.len() > 2 * EVENTS {
            if let Some(oldest) = self.order.pop_front() {
                self.ids.remove(&oldest);
            }
        }
        new
    }
}
