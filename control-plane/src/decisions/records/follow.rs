//! Reads the records that have changed, and sends them to agents without waiting for an evaluation.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use fleet_rules::{BackendName, controller::CALM};
use tokio::time::{Instant, sleep_until};

use crate::{
    decisions::{
        DecisionContext,
        commit::{BackendRecord, ServiceRecord, wait_after},
    },
    state::{
        config::{self, ActiveConfig},
        events, isolation,
        shutdown::{pause, until_set},
        store_calls,
    },
    store::{About, Hint, StoreError, SyncRequest},
};

/// The most records in one call to the store, so that it does not time out.
const READ_AT_ONCE: usize = 3000;

/// Each second, this many records are read without an announcement, and more if a rotation would otherwise
/// take over `ROTATION_SECONDS`. The same reads find out whether the store has lost data.
const CHECKED_EACH_SECOND: usize = 16;
const ROTATION_SECONDS: usize = 60;

/// Follows the store until the process shuts down.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let mut hints = ctx.store.hints();
    let listen = async {
        loop {
            take_hint(&ctx, hints.next().await).await;
        }
    };
    tokio::select! {
        biased;
        () = until_set(&ctx.shutting_down) => {}
        () = listen => {}
        () = follow(&ctx) => {}
    }
}

/// Acts on a change that a store has announced.
pub(crate) async fn take_hint(ctx: &DecisionContext, hint: Hint) {
    ctx.new_events.send_modify(|news| *news += 1);
    match hint {
        Hint::Backend(name) => ctx.records.request([name.into()]),
        Hint::Service(name) => ctx.records.request([name.into()]),
        Hint::Events => {}
        // After an error, the configuration watcher tries again.
        Hint::Config => drop(config::refresh(ctx).await),
        Hint::Everything => {
            if let Some(fleet) = ctx.config() {
                ctx.records.request(all(&fleet));
            }
        }
    }
}

fn all(fleet: &ActiveConfig) -> impl Iterator<Item = About> {
    fleet.file.services.iter().flat_map(|(name, service)| {
        let backends = service.backends.values().map(|one| one.name.clone().into());
        backends.chain([name.clone().into()])
    })
}

async fn follow(ctx: &DecisionContext) {
    let (mut rotation, mut check_at) = (0, Instant::now());
    let mut epochs = Epochs::default();
    loop {
        tokio::select! {
            biased;
            () = ctx.records.requested.notified() => {}
            () = sleep_until(check_at) => {}
        }
        let requested = take_requested(ctx);
        let Some(fleet) = ctx.config() else {
            check_at = Instant::now() + CALM;
            continue;
        };
        let mut names = requested.clone();
        if Instant::now() >= check_at {
            check_at = Instant::now() + CALM;
            names.extend(next_to_check(&fleet, &mut rotation));
        }
        match read_and_urge(ctx, &fleet, names, &requested).await {
            Ok(read) => epochs.notice(ctx, &fleet, read).await,
            Err(error) => {
                ctx.records.request(requested);
                pause(ctx, wait_after(&error)).await;
            }
        }
    }
}

fn take_requested(ctx: &DecisionContext) -> BTreeSet<About> {
    let mut unread = ctx.records.unread.lock();
    let names = std::iter::from_fn(|| unread.names.pop_first());
    let names = names.take(READ_AT_ONCE).collect();
    if unread.names.is_empty() {
        unread.since = None;
    } else {
        ctx.records.requested.notify_one();
    }
    names
}

fn next_to_check(fleet: &ActiveConfig, rotation: &mut usize) -> Vec<About> {
    let records = all(fleet).count();
    let count = CHECKED_EACH_SECOND.max(records.div_ceil(ROTATION_SECONDS));
    let first = if *rotation < records { *rotation } else { 0 };
    *rotation = first + count;
    all(fleet).skip(first).take(count).collect()
}

/// Reads records, publishes them, and has those evaluated that are new to this replica.
pub(crate) async fn read(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    names: BTreeSet<About>,
) -> Result<(), StoreError> {
    let none = BTreeSet::new();
    read_and_urge(ctx, fleet, names, &none).await.map(drop)
}

/// Reads like [`read`], and also has the `requested` records evaluated. Returns each backend's epoch.
async fn read_and_urge(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    mut names: BTreeSet<About>,
    requested: &BTreeSet<About>,
) -> Result<Vec<(BackendName, u64)>, StoreError> {
    // A replica with another revision of the fleet file can announce names that this one lacks.
    let mut request = SyncRequest::default();
    for about in names.iter().cloned() {
        match about {
            About::Backend(name) if fleet.backend(&name).is_some() => request.read.push(name),
            About::Service(name) if fleet.file.services.contains_key(&name) => {
                request.services.push(name);
            }
            _ => {}
        }
    }
    let reply = store_calls::sync(ctx, request).await?;
    let fleet = ctx.config().ok_or(StoreError::Repairing)?;
    let (mut epochs, mut backends, mut services) = (Vec::new(), Vec::new(), Vec::new());
    for state in reply.backends {
        let Some(configured) = fleet.policy(&state.name) else {
            continue;
        };
        epochs.push((state.name.clone(), state.epoch));
        let record = BackendRecord::of(state);
        let about = About::Backend(record.name.clone());
        names.remove(&about);
        let is_new = ctx.records.keep_backend(&record);
        if is_new {
            // The policy depends on the other regions, so it stays until the next evaluation.
            let active = ctx.published.read(&record.name, |_, policy| policy.clone());
            record.announce(ctx, active.as_ref().unwrap_or(configured));
        }
        backends.extend((is_new || requested.contains(&about)).then_some(record.name));
    }
    for state in reply.services {
        if !fleet.file.services.contains_key(&state.name) {
            continue;
        }
        let record = ServiceRecord::of(state);
        let about = About::Service(record.name.clone());
        names.remove(&about);
        let is_new = ctx.records.keep_service(&record);
        if is_new {
            record.announce(ctx);
        }
        services.extend((is_new || requested.contains(&about)).then_some(record.name));
    }
    // The store leaves out the records that only a later version can read.
    names.iter().for_each(|about| ctx.records.forget(about));
    ctx.evaluation_queue.urge(backends);
    ctx.evaluation_queue.urge_services(services);
    Ok(epochs)
}

/// Notices that the store has lost data, by a rise of the epoch in which a backend's record is read.
#[derive(Default)]
struct Epochs {
    backends: HashMap<BackendName, u64>,
    /// The revision of the fleet file for which `backends` was cleaned up.
    revision: u64,
    /// The newest epoch that has been reported.
    reported: u64,
}

impl Epochs {
    async fn notice(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        read: Vec<(BackendName, u64)>,
    ) {
        // An isolation reports its own start and end.
        if isolation::is_isolated(ctx) {
            return self.backends.clear();
        }
        if std::mem::replace(&mut self.revision, fleet.revision) != fleet.revision {
            self.backends
                .retain(|name, _| fleet.backend(name).is_some());
        }
        let risen = read.into_iter().filter_map(|(name, epoch)| {
            let known = self.backends.entry(name).or_insert(epoch);
            (std::mem::replace(known, epoch.max(*known)) < epoch).then_some(epoch)
        });
        let Some(epoch) = risen.max().filter(|epoch| *epoch > self.reported) else {
            return;
        };
        self.reported = epoch;
        tracing::warn!(
            epoch,
            "the store lost or changed its history, so a new history (epoch) began"
        );
        if ctx.peers.is_first(&ctx.name) {
            events::append(ctx, About::Fleet, vec![events::of_epoch(ctx, epoch)]).await;
        }
    }
}
