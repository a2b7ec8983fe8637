//! Tracks which traffic splits have been rolled back. A split sends a share of one service's
//! traffic to another service, such as a canary. A rollback lasts until an operator resumes the
//! split or the split is removed from the fleet file. Agents receive the whole list of rolled-back
//! splits. The evidence for automatic rollbacks is collected in `shared_resources/splits.rs`.

use std::time::Duration;

use fleet_rules::ids::ServiceName;
use prost::Message;
use rampmeter_api::{convert::timestamp, v1};

use super::DecisionContext;
use crate::state::{
    StateContext, commands, config,
    events::{self, Caller},
    journal::{self, Journal, Record},
};

/// Identifies a split by the service whose traffic is split and the target service that receives a
/// share.
pub(crate) type SplitName = (ServiceName, ServiceName);

/// For this long after a traffic split is rolled back or resumed, the change is also sent with the
/// replica's usage data, because that data reaches other replicas sooner than the journal does.
const URGENT_FOR: Duration = Duration::from_secs(3);

/// The minimum age of a traffic split's rollback before it may be cleared for naming a split that
/// is not in this replica's fleet file. The delay is needed because another replica may already
/// have a newer file that defines the split.
const CONFIG_LAG: Duration = Duration::from_secs(5);

/// Returns the stored record of a traffic split's rollback state, or a blank record if the split
/// was never rolled back.
pub(crate) fn get(journal: &Journal, (service, target): &SplitName) -> v1::Split {
    let blank = v1::Split {
        service: service.to_string(),
        target: target.to_string(),
        ..Default::default()
    };
    let stored = journal.lock().splits.get(&blank.key()).cloned();
    stored.unwrap_or(blank)
}

/// Returns all splits in the fleet file, with their configured shares.
pub(crate) fn all(ctx: &StateContext) -> Vec<(SplitName, v1::Split)> {
    let configured = ctx.config().map(|fleet| fleet.file.splits());
    let with_share = |(name, share)| {
        let mut split = get(&ctx.journal, &name);
        split.share = share;
        (name, split)
    };
    configured.into_iter().flatten().map(with_share).collect()
}

/// Returns all traffic splits in the fleet file, each with the recent request outcomes of the
/// original service and of the target service that receives a share of its traffic.
pub(crate) fn with_outcomes(ctx: &DecisionContext) -> Vec<v1::Split> {
    let mut splits = Vec::new();
    for (name, mut split) in all(ctx) {
        let outcomes = ctx.shared_resources.split_outcomes(&name, ctx.clock.now());
        [split.service_outcomes, split.target_outcomes] = outcomes.map(|outcomes| {
            let wire = v1::SplitOutcomes {
                requests: outcomes.requests.round(),
                failed: outcomes.failed.round(),
                slow: outcomes.slow.round(),
            };
            (!split.rolled_back).then_some(wire)
        });
        splits.push(split);
    }
    splits
}

/// Builds the message that lists the rolled-back splits for agents.
pub(crate) fn for_agents(journal: &Journal) -> v1::RolledBackSplits {
    let mut message = v1::RolledBackSplits::default();
    for stored in journal
        .lock()
        .splits
        .all()
        .filter(|split| split.rolled_back)
    {
        let split = v1::Split {
            service: stored.service.clone(),
            target: stored.target.clone(),
            ..Default::default()
        };
        message.splits.push(split);
    }
    message
}

/// Describes each rolled-back split in one sentence. If `about` is given, only splits that involve
/// that service are included.
pub(crate) fn sentences(journal: &Journal, about: Option<&str>) -> Vec<String> {
    let tables = journal.lock();
    let involves =
        |split: &v1::Split| about.is_none_or(|name| name == split.service || name == split.target);
    let rolled_back = tables
        .splits
        .all()
        .filter(|split| split.rolled_back && involves(split));
    let sentence = |v1::Split {
                        service,
                        target,
                        reason,
                        ..
                    }: &v1::Split| {
        format!(
            "the split of {service} to {target} is rolled back ({reason}): to resume it, run \
             `rampctl split resume {target}`"
        )
    };
    rolled_back.map(sentence).collect()
}

/// Rolls back or resumes a split, and notifies this replica's agents. `caller` is `None` if the
/// replica made the decision automatically.
pub(crate) fn change(
    ctx: &DecisionContext,
    name: &SplitName,
    rolled_back: bool,
    reason: String,
    caller: Option<&Caller>,
) -> v1::Split {
    let mut split = get(&ctx.journal, name);
    // Make the update time later than the split's previous one, even if the replicas' clocks
    // disagree, because the newer copy wins when replicas merge their copies of the record.
    let at = ctx.clock.now().max(split.time() + Duration::from_millis(1));
    split.rolled_back = rolled_back;
    split.reason = reason;
    split.update_time = Some(timestamp(at));
    split.actor = caller.map_or_else(|| ctx.name.to_string(), |caller| caller.actor.clone());
    commands::put(ctx, &mut ctx.journal.lock(), split.clone());
    journal::announce(ctx);
    ctx.shared_resources.hurry();
    split
}

/// Sets the timestamp of a traffic split's rollback to the present, so that the split stays rolled
/// back. An agent's backup may still hold a record that resumes the split, even though the store
/// has lost that record. When the two records are merged, the later timestamp wins.
pub(crate) fn repeat(ctx: &StateContext, name: &SplitName) {
    let mut split = get(&ctx.journal, name);
    let now = ctx.clock.now();
    if now > split.time() {
        split.update_time = Some(timestamp(now));
        commands::put(ctx, &mut ctx.journal.lock(), split);
    }
}

/// Logs and stores the event for a traffic split that was rolled back or resumed. The API documents
/// the kinds `DrainSet` and `DrainCleared` for it.
pub(crate) async fn report(
    ctx: &StateContext,
    name: &SplitName,
    split: &v1::Split,
    caller: Option<&Caller>,
) {
    let (service, target) = name;
    let reason = &split.reason;
    let by = caller
        .map(|caller| format!(" by {}", caller.actor))
        .unwrap_or_default();
    let (kind, what) = if split.rolled_back {
        (v1::EventKind::DrainSet, "rolled back")
    } else {
        (v1::EventKind::DrainCleared, "resumed")
    };
    let summary = format!("the split of {service} to {target} was {what}{by}: {reason}");
    tracing::warn!(%service, %target, "{summary}");
    let mut event = events::stamp(ctx, None, None).event(kind, summary);
    event.service = service.to_string();
    if let Some(caller) = caller {
        caller.sign(&mut event);
    }
    events::append(ctx, service.clone(), vec![event.encode_to_vec().into()]).await;
}

/// Returns the records of the traffic splits that were rolled back or resumed in the last few
/// seconds, encoded for sending to other replicas.
pub(crate) fn urgent_changes(ctx: &StateContext) -> Vec<Vec<u8>> {
    let now = ctx.clock.now();
    let tables = ctx.journal.lock();
    let recent = tables
        .splits
        .all()
        .filter(|split| now.since(split.time()) < URGENT_FOR);
    recent.map(Message::encode_to_vec).collect()
}

/// Merges the records of traffic splits that another replica has just rolled back or resumed into
/// this replica's records.
pub(crate) fn learn(ctx: &StateContext, changes: &[Vec<u8>]) {
    for split in changes
        .iter()
        .filter_map(|bytes| v1::Split::decode(&bytes[..]).ok())
    {
        ctx.journal.lock().splits.merge(split);
    }
    journal::announce(ctx);
}

/// Clears the rollbacks of traffic splits that have been removed from the fleet file, because a
/// later canary may reuse the split's name. Only the replica whose name sorts first does this.
pub(crate) async fn forget_removed(ctx: &DecisionContext) {
    // Reload the configuration from the store before clearing any rollback, because this replica's
    // fleet file may be outdated. It may even have written that outdated file to a store that lost
    // its data.
    if removed(ctx).is_empty() || config::refresh(ctx).await.is_err() {
        return;
    }
    for name in &removed(ctx) {
        change(
            ctx,
            name,
            false,
            "it was removed from the fleet file".to_owned(),
            None,
        );
    }
}

fn removed(ctx: &StateContext) -> Vec<SplitName> {
    let now = ctx.clock.now();
    let is_due = |split: &&v1::Split| split.rolled_back && now.since(split.time()) > CONFIG_LAG;
    let name = |split: &v1::Split| {
        ServiceName::new(&split.service)
            .ok()
            .zip(ServiceName::new(&split.target).ok())
    };
    let mut names = Vec::from_iter(
        ctx.journal
            .lock()
            .splits
            .all()
            .filter(is_due)
            .filter_map(name),
    );
    let Some(fleet) = ctx
        .config()
        .filter(|_| !names.is_empty() && ctx.peers.is_first(&ctx.name))
    else {
        return Vec::new();
    };
    let configured = fleet.file.splits();
    names.retain(|name| !configured.contains_key(name));
    names
}
