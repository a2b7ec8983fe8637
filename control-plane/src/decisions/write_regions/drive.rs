//! The loop that publishes write regions, follows role checks and the fleet file, and ends
//! switches.
//!
//! A switch and its end are stored before agents hear of them, so that another replica can take over
//! without guessing. For the same reason, an isolated replica ends only the switches that it has
//! begun in isolation. Switches that follow the role are exempt, because every replica decides them
//! alike and none is cancelled.

use std::{sync::Arc, time::Duration};

use fleet_rules::ids::ServiceName;
use rampmeter_api::v1::{self, WriteMoveCause};

use super::{
    Change, Published, Request,
    checkers::Checkers,
    confirmations::unconfirmed,
    moves, placement,
    publish::{publish, publish_with},
    roles, service_of,
    switch::{self, Progress, Stage},
    with_write_region,
};
use crate::{
    decisions::{DecisionContext, config_changes::undo::rolled_back_by},
    state::{
        config::ActiveConfig,
        isolation::is_isolated,
        journal::{self, time},
        shutdown::{pause, until_set},
    },
    store::StoreError,
};

/// The intervals between passes while a switch runs, and otherwise. News also starts a pass.
const QUICK: Duration = Duration::from_millis(50);
const CALM: Duration = Duration::from_millis(500);

/// The least time between two passes, so that a large fleet's confirmations share one.
const SPACING: Duration = Duration::from_millis(5);

/// How long after a switch's timeout another replica ends it.
const OVERDUE_AFTER: Duration = Duration::from_secs(3);

/// Runs until the process shuts down.
pub(crate) async fn run(ctx: Arc<DecisionContext>) {
    let ctx = ctx.as_ref();
    let mut configs = ctx.active_config.subscribe();
    let mut decisions = ctx.journal.decisions_changed.subscribe();
    let mut checkers = Checkers::default();
    until_set(&ctx.settled).await;
    loop {
        let mut is_switching = false;
        if let Some(fleet) = ctx.config() {
            let _deciding = ctx.write_regions.deciding.lock().await;
            is_switching = pass(ctx, &fleet, &mut checkers).await;
        }
        let news = async {
            tokio::time::sleep(SPACING).await;
            tokio::select! {
                biased;
                () = ctx.write_regions.wake.notified() => {}
                _ = configs.changed() => {}
                _ = decisions.changed() => {}
            }
        };
        tokio::select! {
            biased;
            goes_on = pause(ctx, if is_switching { QUICK } else { CALM }) => if !goes_on { return },
            () = news => {}
        }
    }
}

/// Makes every decision that is due. Returns whether a switch is running.
async fn pass(ctx: &DecisionContext, fleet: &ActiveConfig, checkers: &mut Checkers) -> bool {
    if !ctx.journal.lock().is_read {
        if with_write_region(fleet).next().is_none() {
            let nothing = |known: &mut Option<_>| known.replace(Arc::default()).is_none();
            ctx.write_regions.changed.send_if_modified(nothing);
            return false;
        }
        if !journal::catch_up(ctx).await {
            return false;
        }
    }
    let others = ctx.write_regions.state.lock().others.clone();
    for change in others.into_iter().flat_map(|(_, other)| other.changes) {
        ctx.journal.lock().write_regions.merge(change);
    }
    for (name, _) in with_write_region(fleet) {
        if (ctx.journal.lock().write_regions.get(name.as_str())).is_none() {
            let first = record_of(ctx, fleet, name);
            ctx.journal.lock().write_regions.merge(first);
        }
    }
    publish_with(ctx, fleet, checkers.follow(ctx, fleet)).await;

    let (mut at_once, mut stored_first) = (Vec::new(), Vec::new());
    let published = ctx.write_regions.published();
    for record in published.decisions.values() {
        let claims = published.claims.get(&record.service);
        if let Some(next) = follow_role(ctx, fleet, record, claims) {
            at_once.push(next);
        } else if let Some(running) = record.running_switch() {
            let to = if switch::follows_role(running) {
                &mut at_once
            } else {
                &mut stored_first
            };
            to.extend(end(ctx, fleet, record));
        } else {
            stored_first.extend(follow_file(ctx, fleet, record));
        }
    }
    if !(at_once.is_empty() && stored_first.is_empty()) {
        for record in at_once {
            ctx.journal.lock().write_regions.merge(record);
        }
        publish(ctx, fleet).await;
        // A failure is logged, and the next pass decides again.
        let _ = store_unless_changed(ctx, &published, stored_first).await;
        publish(ctx, fleet).await;
    }
    !ctx.write_regions.state.lock().own.switches.is_empty()
}

/// Returns a service's record, or the first one if the journal has none.
pub(super) fn record_of(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    name: &ServiceName,
) -> v1::WriteRegion {
    let known = ctx.journal.lock().write_regions.get(name.as_str()).cloned();
    known.unwrap_or_else(|| {
        let (service, now) = (fleet.file.service(name.as_str()), ctx.clock.now());
        let seen = ctx.snapshots.services.get(name.as_str());
        let steering = &seen.unwrap_or_default().steering;
        let first = placement::first(service, &fleet.orders(name), steering, now);
        let cause = WriteMoveCause::FleetFile;
        v1::WriteRegion {
            service: name.to_string(),
            placement: Some(moves::stamped(first, fleet, service, cause, now)),
            switch: None,
        }
    })
}

fn age(ctx: &DecisionContext, switch: &v1::WriteSwitch) -> Duration {
    let begun = switch.target.as_ref().and_then(|target| target.create_time);
    ctx.clock.now().since(time(begun))
}

/// Begins a switch to the only region that has the role. A running switch is left to finish, unless
/// it is overdue or waits for another region.
fn follow_role(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    record: &v1::WriteRegion,
    claims: Option<&v1::RoleClaims>,
) -> Option<v1::WriteRegion> {
    let claims =
        claims.filter(|all| roles::agree(all, &ctx.write_regions.state.lock().own.claims))?;
    let (name, service) = service_of(fleet, record)?;
    let orders = fleet.orders(name);
    let to = moves::following_role(service, record.placement.as_ref()?, &orders, claims)?;
    let is_on_its_way = record.running_switch().is_some_and(|switch| {
        let is_same = |target| placement::are_same(target, &to, &orders);
        let is_overdue = age(ctx, switch) > switch.longest() + OVERDUE_AFTER;
        switch::follows_role(switch) || (switch.target.as_ref().is_some_and(is_same) && !is_overdue)
    });
    let request = automatic(WriteMoveCause::RoleCheck, true);
    let change = Change {
        service: name.clone(),
        to,
    };
    (!is_on_its_way && !service.moves_only_by_approval())
        .then(|| moves::switched(ctx, fleet, record, change, &request))
}

/// Begins a switch if `failover.primary` has changed, or the write region has left the fleet file.
/// A rollback or a role check overrules the key, so its new value is then only noted.
fn follow_file(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    record: &v1::WriteRegion,
) -> Option<v1::WriteRegion> {
    let (name, service) = service_of(fleet, record)?;
    let placed = record.placement.as_ref()?;
    // A cancelled switch is not repeated, because each attempt holds the writes.
    let tried = record.switch.as_ref().and_then(|one| one.target.as_ref());
    let tried =
        tried.filter(|one| one.term > placed.term && one.cause() == WriteMoveCause::FleetFile);
    let seen = tried.unwrap_or(placed);
    // Only a newer file counts, or replicas with different revisions would move the writes in turn.
    if fleet.applied <= time(seen.config_time) || !ctx.peers.is_first(&ctx.name) {
        return None;
    }
    let declared = placement::at(service.primary.as_ref());
    let named = placed.moves.iter().map(|moved| &moved.region);
    let is_gone = std::iter::once(&placed.region)
        .chain(named)
        .any(|region| !region.is_empty() && !service.backends.contains_key(region.as_str()));
    let is_overruled =
        service.role_check.is_some() || rolled_back_by(fleet, fleet.revision).is_some();
    let to = match () {
        () if is_gone => declared,
        () if seen.declared_region == declared.region => return None,
        () if is_overruled => placed.clone(),
        () => declared,
    };
    let change = Change {
        service: name.clone(),
        to,
    };
    let request = automatic(WriteMoveCause::FleetFile, is_gone);
    Some(moves::switched(ctx, fleet, record, change, &request))
}

const fn automatic(cause: WriteMoveCause, force: bool) -> Request<'static> {
    Request {
        cause,
        caller: None,
        force,
        wait: Duration::ZERO,
    }
}

/// Returns how far a record's running switch has come.
pub(super) fn stage(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    record: &v1::WriteRegion,
    unconfirmed: &[String],
) -> Option<Stage> {
    let switch = record.running_switch()?;
    let checked = service_of(fleet, record).filter(|(_, service)| service.role_check.is_some());
    let has_role = checked.zip(switch.target.as_ref()).map(|((name, _), to)| {
        let published = ctx.write_regions.published();
        let (claims, orders) = (published.claims.get(&record.service), fleet.orders(name));
        let mut regions = placement::regions(to, &orders).into_iter();
        regions.all(|region| claims.is_some_and(|claims| claims.has(region)))
    });
    let progress = Progress {
        age: age(ctx, switch),
        unconfirmed,
        has_role,
    };
    Some(switch::stage(switch, &progress))
}

/// Returns the record after its switch has ended, if it has and this replica may say so.
fn end(
    ctx: &DecisionContext,
    fleet: &ActiveConfig,
    record: &v1::WriteRegion,
) -> Option<v1::WriteRegion> {
    let running = record.running_switch()?;
    let is_overdue = age(ctx, running) > running.longest() + OVERDUE_AFTER;
    let key = (record.service.clone(), running.term());
    let may_end = if switch::follows_role(running) {
        true
    } else if is_isolated(ctx) {
        (ctx.write_regions.state.lock().begun_isolated).contains(&key)
    } else {
        let is_gone = !(ctx.peers.names().iter()).any(|one| one.as_str() == running.replica);
        let takes_over = is_overdue || (is_gone && ctx.peers.is_first(&ctx.name));
        running.replica == ctx.name.as_str() || takes_over
    };
    may_end.then_some(())?;
    let unconfirmed = unconfirmed(ctx, record)?;
    let stage = stage(ctx, fleet, record, &unconfirmed)?;
    let orders = service_of(fleet, record).map(|(name, _)| fleet.orders(name));
    let orders = orders.unwrap_or_default();
    let regions = moves::list(placement::regions(running.target.as_ref()?, &orders));
    let mut ended = switch::ended(record, stage, &unconfirmed, &regions)?;
    // The named replica records the event, and all replicas end a switch that follows the role.
    if let Some(switch) = ended
        .switch
        .as_mut()
        .filter(|_| !switch::follows_role(running))
    {
        switch.replica = ctx.name.to_string();
    }
    Some(ended)
}

/// Stores `records`, except those whose service another replica has decided on since `seen`.
async fn store_unless_changed(
    ctx: &DecisionContext,
    seen: &Published,
    mut records: Vec<v1::WriteRegion>,
) -> Result<(), StoreError> {
    if !records.is_empty() {
        journal::catch_up(ctx).await;
        let table = &ctx.journal.lock().write_regions;
        records.retain(|one| table.get(&one.service) == seen.decisions.get(&one.service));
    }
    store(ctx, records).await
}

/// Writes `records` to the store, and takes them back if that fails.
pub(super) async fn store(
    ctx: &DecisionContext,
    records: Vec<v1::WriteRegion>,
) -> Result<(), StoreError> {
    if records.is_empty() {
        return Ok(());
    }
    let mut before = Vec::new();
    for record in records {
        let table = &mut ctx.journal.lock().write_regions;
        let (service, old) = (record.service.clone(), table.get(&record.service).cloned());
        table.merge(record);
        before.extend(old.zip(table.get(&service).cloned()));
    }
    if is_isolated(ctx) || journal::catch_up(ctx).await {
        return Ok(());
    }
    let table = &mut ctx.journal.lock().write_regions;
    for (old, new) in before {
        if table.get(&new.service) == Some(&new) {
            table.put_here(old);
        }
    }
    let why = "the store has not confirmed the switch, so its outcome is unknown";
    Err(StoreError::Unavailable(why.to_owned()))
}
