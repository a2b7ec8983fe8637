//! Overrides and drains of regions, as records of the journal.
//!
//! They are in force as parts of committed records. But those change all the time, so after a loss a fresh plan would
//! outrank the drain that somebody still knows. So each is also an order, which only a later order replaces.
//!
//! Within the epoch of an order's commit the store has lost nothing, and the order follows the committed record: an
//! older control plane may change that. In any other epoch the order is committed again.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use breaker_core::{
    BackendName, Breaker, Steering, Timestamp, Version,
    breaker::Input,
    ids::{RegionName, ServiceName},
    steering::SteeringInput,
};
use rampmeter_api::store::Order;

use crate::{
    backup::losses,
    config::{self, Fleet},
    decide::commit::{ATTEMPTS, Attempt, BackendRecord, KnownService},
    journal::{self, Record},
    plane::{Plane, pause},
    store::{self, Commit, SyncRequest, codec},
};

impl Record for Order {
    const KIND: &'static str = "order";
    const MOST: usize = 20_000;
    /// Longer than any lasts: a cleared one must outlive older copies of itself.
    const KEPT_FOR: Duration = Duration::from_hours(25);

    fn key(&self) -> String {
        key(&self.backend, self.is_drain)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

fn key(backend: &str, is_drain: bool) -> String {
    format!("{backend} {}", if is_drain { "drain" } else { "override" })
}

/// What a backend's record says of its override.
pub(crate) fn of_breaker(name: &BackendName, breaker: &Breaker) -> Order {
    let mut order = Order::default();
    (order.backend, order.over) = (name.to_string(), breaker.over.as_ref().map(codec::over));
    at_version(order, breaker.version)
}

/// What a service's record says of a region's drain.
pub(crate) fn of_steering(
    service: &ServiceName,
    region: &RegionName,
    steering: &Steering,
) -> Order {
    let mut order = Order::default();
    (order.backend, order.is_drain) = (format!("{service}/{region}"), true);
    order.drain = steering
        .drains
        .get(region)
        .map(|drain| codec::drain(region, drain));
    at_version(order, steering.version)
}

fn at_version(mut order: Order, version: Version) -> Order {
    (order.epoch, order.revision) = (version.epoch, version.revision);
    order
}

/// Notes what an operator has just committed.
pub(crate) fn note(plane: &Plane, mut order: Order) {
    let orders = &mut plane.journal.lock().orders;
    // Later than the one that it replaces, and than what others make of that, whatever the clocks say.
    let after = orders
        .get(&order.key())
        .map_or(0, |before| before.time_ms + 2);
    order.time_ms = plane.clock.now().as_millis().max(after);
    orders.put(order);
}

/// Runs an operator's call on records that have all orders, and shares those that it notes.
pub(crate) async fn around<T>(plane: &Plane, call: impl Future<Output = T>) -> T {
    reconcile(plane).await;
    let answer = call.await;
    // If this fails, the next exchange stores them.
    let _ = journal::exchange(plane).await;
    answer
}

/// Reconciles until the process ends.
pub(crate) async fn run(plane: Arc<Plane>) {
    while pause(&plane, journal::EVERY).await {
        reconcile(&plane).await;
    }
}

/// Makes orders and committed records agree, as far as the store allows now.
pub(crate) async fn reconcile(plane: &Plane) {
    for _ in 0..ATTEMPTS {
        if reconcile_once(plane).await.is_none() {
            return;
        }
    }
}

/// `None`: nothing was to do, or nothing can be done now.
async fn reconcile_once(plane: &Plane) -> Option<()> {
    let fleet = plane.fleet()?;
    let orders = Vec::from_iter(plane.journal.lock().orders.all().cloned());
    let is_due = |order| {
        let place = Place::of(order, &fleet)?;
        let agrees = |published| judge(order, &published, plane.clock.now()) == Verdict::Agrees;
        (!place.published(plane).is_some_and(agrees)).then(|| (order.key(), place))
    };
    let due = Vec::from_iter(orders.iter().filter_map(is_due));
    let mut records = Records::read(plane, &due).await?;
    // Between reading and committing: an order is shared before it is committed again, so a replica with an older one
    // either learns of it here, or loses its commit.
    journal::catch_up(plane).await.then_some(())?;
    for (key, place) in &due {
        let order = plane.journal.lock().orders.get(key).cloned()?;
        if let Some(mut next) = records.reconcile(plane, &fleet, place, &order).await {
            // Just after its own copy, so that it loses to any later order.
            next.time_ms = order.time_ms + 1;
            plane.journal.lock().orders.merge(next);
        }
    }
    Some(())
}

/// How an order stands to its committed record.
#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Agrees,
    /// The record was changed since.
    Follow,
    /// The record says the same in another epoch. A commit keeps older copies from replacing it.
    Confirm,
    /// The record has lost it.
    Restore,
}

fn judge(order: &Order, committed: &Order, now: Timestamp) -> Verdict {
    let is_unbroken = committed.epoch == order.epoch && committed.revision >= order.revision;
    let [order, committed] = [order, committed].map(|order| lasting(order, now));
    match (
        is_unbroken,
        (order.drain, order.over) == (committed.drain, committed.over),
    ) {
        (true, true) => Verdict::Agrees,
        (true, false) => Verdict::Follow,
        (false, true) => Verdict::Confirm,
        (false, false) => Verdict::Restore,
    }
}

/// One that has expired is as good as cleared.
fn lasting(order: &Order, now: Timestamp) -> Order {
    let mut order = order.clone();
    order
        .drain
        .take_if(|drain| drain.expires_ms <= now.as_millis());
    order
        .over
        .take_if(|over| over.expires_ms <= now.as_millis());
    order
}

/// The committed record that an order belongs in.
enum Place {
    Backend(BackendName),
    Service(ServiceName, RegionName),
}

impl Place {
    /// `None`: the backend is not configured.
    fn of(order: &Order, fleet: &Fleet) -> Option<Self> {
        let name = BackendName::parse(&order.backend).ok()?;
        fleet.config.backend(&name)?;
        Some(match order.is_drain {
            true => Self::Service(
                ServiceName::new(name.service()).ok()?,
                RegionName::new(name.region()).ok()?,
            ),
            false => Self::Backend(name),
        })
    }

    /// What this replica's agents are told.
    fn published(&self, plane: &Plane) -> Option<Order> {
        match self {
            Self::Backend(name) => plane
                .table
                .read(name, |breaker, _| of_breaker(name, breaker)),
            Self::Service(name, region) => {
                Some(of_steering(name, region, &plane.table.steering(name)?))
            }
        }
    }
}

/// Committed records, all read at one moment. Each is good for one commit.
struct Records {
    backends: BTreeMap<BackendName, BackendRecord>,
    services: BTreeMap<ServiceName, KnownService>,
}

impl Records {
    async fn read(plane: &Plane, due: &[(String, Place)]) -> Option<Self> {
        let mut request = SyncRequest::default();
        for (_, place) in due {
            match place {
                Place::Backend(name) => request.read.push(name.clone()),
                Place::Service(name, _) => request.services.push((name.clone(), None)),
            }
        }
        if request.is_empty() {
            return None;
        }
        let reply = plane.sync(request).await.ok()?;
        let (backends, services) = (reply.backends.into_iter(), reply.services.into_iter());
        Some(Self {
            backends: backends
                .map(|state| (state.name.clone(), BackendRecord::of(state)))
                .collect(),
            services: services
                .map(|state| (state.name.clone(), KnownService::of(state)))
                .collect(),
        })
    }

    /// Returns what replaces the order, if anything does.
    async fn reconcile(
        &mut self,
        plane: &Plane,
        fleet: &Fleet,
        place: &Place,
        order: &Order,
    ) -> Option<Order> {
        match place {
            Place::Backend(name) => {
                let next =
                    reconcile_override(plane, fleet, self.backends.remove(name)?, order).await;
                plane.mailbox.urge([name.clone()]);
                next
            }
            Place::Service(name, region) => {
                let next =
                    reconcile_drain(plane, fleet, self.services.remove(name)?, region, order).await;
                plane.mailbox.urge_services([name.clone()]);
                next
            }
        }
    }
}

async fn reconcile_override(
    plane: &Plane,
    fleet: &Fleet,
    mut known: BackendRecord,
    order: &Order,
) -> Option<Order> {
    let (committed, now) = (of_breaker(&known.name, &known.breaker), plane.clock.now());
    match judge(order, &committed, now) {
        Verdict::Agrees => None,
        Verdict::Follow => Some(committed),
        Verdict::Confirm => {
            let same = store::Record {
                breaker: known.breaker,
                last_transition: known.last_transition,
            };
            let commit = plane
                .store
                .commit(known.name, known.version, same, Vec::new());
            confirmed(committed, plane.ask("commit", commit).await.ok()?)
        }
        Verdict::Restore => {
            let over = lasting(order, now)
                .over
                .map(codec::read_over)
                .transpose()
                .ok()?;
            let policy = fleet.config.policy(&known.name)?;
            let attempt = known
                .attempt(plane, policy, Input::Override(over), now)
                .await;
            matches!(attempt, Ok(Attempt::Done(_))).then(|| of_breaker(&known.name, &known.breaker))
        }
    }
}

async fn reconcile_drain(
    plane: &Plane,
    fleet: &Fleet,
    mut known: KnownService,
    region: &RegionName,
    order: &Order,
) -> Option<Order> {
    let (committed, now) = (
        of_steering(&known.name, region, &known.steering),
        plane.clock.now(),
    );
    let service = fleet.config.services.get(&known.name)?;
    match judge(order, &committed, now) {
        Verdict::Agrees => None,
        Verdict::Follow => Some(committed),
        Verdict::Confirm => {
            let commit =
                plane
                    .store
                    .commit_service(known.name, known.version, known.steering, Vec::new());
            confirmed(committed, plane.ask("commit_service", commit).await.ok()?)
        }
        Verdict::Restore
            if committed.drain.is_none() && is_one_too_many(plane, order, &known.name, service) =>
        {
            let text = format!(
                "the drain of {} is not restored, as all other regions were drained since",
                order.backend
            );
            losses::report(plane, &order.key(), text).await;
            Some(committed)
        }
        Verdict::Restore => {
            let drain = lasting(order, now)
                .drain
                .map(codec::read_drain)
                .transpose()
                .ok()?;
            let input = SteeringInput::Drain(region.clone(), drain.map(|(_, drain)| drain));
            let attempt = known
                .attempt(plane, &config::settings(service), input, now, None)
                .await;
            matches!(attempt, Ok(Attempt::Done(_)))
                .then(|| of_steering(&known.name, region, &known.steering))
        }
    }
}

fn confirmed<R>(order: Order, commit: Commit<R>) -> Option<Order> {
    match commit {
        Commit::Done(version) => Some(at_version(order, version)),
        Commit::Lost(_) => None,
    }
}

/// Whether this is the oldest of drains that together turn a service off, which nobody has agreed to.
fn is_one_too_many(
    plane: &Plane,
    order: &Order,
    name: &ServiceName,
    service: &fleet_config::Service,
) -> bool {
    let (orders, now) = (&plane.journal.lock().orders, plane.clock.now());
    service.backends.keys().all(|region| {
        let other = orders.get(&key(&format!("{name}/{region}"), true));
        let later = other.filter(|other| other.time_ms >= order.time_ms);
        later
            .and_then(|later| lasting(later, now).drain)
            .is_some_and(|drain| !drain.break_glass)
    })
}
