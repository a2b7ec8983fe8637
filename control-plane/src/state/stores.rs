//! Detects that a fleet uses two stores, which happens when its first store returns after a rescue.
//!
//! Each store has an identity in its journal. Replicas of different stores never communicate, so
//! agents carry the identities between them.

use std::time::Duration;

use fleet_rules::text::escape;
use rampmeter_api::{store::OtherStore, v1};

use super::{StateContext, journal::Record};

/// How long another store counts as in use after the last report. The agents of a store together
/// survey all replicas about twenty times in this period.
const REPORTED_FOR: Duration = Duration::from_mins(1);
/// The minimum interval at which a repeated report is written to the journal.
const REWRITE_AFTER: Duration = Duration::from_secs(5);
/// The maximum length of an ID or address that an agent reports, in characters.
const TEXT_LIMIT: usize = 300;

/// Returns the identity of this replica's store, and creates one if the store has none. Replicas
/// that start together may each create one, in which case the oldest counts.
pub(crate) fn own(ctx: &StateContext) -> Option<v1::StoreIdentity> {
    let fleet = ctx.fleet_identity.borrow().clone();
    let mut tables = ctx.journal.lock();
    if tables.is_read && tables.store_identities.all().next().is_none() {
        let new = v1::StoreIdentity {
            id: uuid::Uuid::new_v4().simple().to_string(),
            create_ms: ctx.clock.now().as_millis(),
            ..Default::default()
        };
        tables.store_identities.put(new);
    }
    let mut own = tables
        .store_identities
        .all()
        .min_by_key(|one| one.create_ms)?
        .clone();
    own.address = ctx.store_name.to_owned();
    own.fleet = fleet.map(|known| known.fleet.clone()).unwrap_or_default();
    Some(own)
}

/// Records an agent's report that the store `seen` is in use.
pub(crate) fn record(ctx: &StateContext, seen: &v1::StoreIdentity) {
    let Some(own) = own(ctx).filter(|own| own.id != seen.id) else {
        return;
    };
    let kept = |text: &str| escape(&String::from_iter(text.chars().take(TEXT_LIMIT))).into_owned();
    let now = ctx.clock.now();
    let other = OtherStore {
        id: kept(&seen.id),
        address: kept(&seen.address),
        is_successor: seen.supersedes(&own),
        time_ms: now.as_millis(),
    };

    let table = &mut ctx.journal.lock().other_stores;
    let is_due = match table.get(&other.id) {
        Some(known) => now.since(known.time()) >= REWRITE_AFTER,
        None => table.all().count() < OtherStore::MOST,
    };
    if is_due {
        table.put(other);
    }
}

/// Returns the other stores that agents have recently seen in use.
pub(crate) fn others(ctx: &StateContext) -> Vec<OtherStore> {
    let now = ctx.clock.now();
    let tables = ctx.journal.lock();
    let others = tables.other_stores.all().filter(|other| {
        now.since(other.time()) < REPORTED_FOR && tables.store_identities.get(&other.id).is_none()
    });
    others.cloned().collect()
}

/// Returns the warning that operators see while another store is in use.
pub(crate) fn warning(ctx: &StateContext) -> Option<String> {
    let other = others(ctx)
        .into_iter()
        .max_by_key(|other| other.is_successor)?;
    let effect = if other.is_successor {
        "agents move to that newer store, so changes made here do not reach them"
    } else {
        "changes made at the other store do not reach this replica's agents"
    };
    Some(format!(
        "the fleet has two stores: this replica uses {}, and another uses {}; {effect} (see \
         \"Rescue the control plane\" in the runbook)",
        ctx.store_name, other.address
    ))
}
