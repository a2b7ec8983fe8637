//! Passes the reports of this replica's agents on to the other replicas, and takes in theirs, so that every
//! replica learns from the whole fleet.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::{store::ReportsUpdate, v1};

use crate::{
    decisions::DecisionContext,
    state::{config::ActiveConfig, feed::Feed},
    store::{DiversionView, REPLICA_TTL, ReplicaId, codec},
};

/// The least interval between two lists of diversions. It is a little below that of the slowest exchanges.
const DIVERSIONS_EVERY: Duration = Duration::from_millis(900);

pub(super) struct Forwarding {
    feed: Feed,
    diversions_sent: Timestamp,
    others: BTreeMap<ReplicaId, Latest>,
}

/// The parts of another replica's updates that replace the earlier ones.
#[derive(Default)]
struct Latest {
    written: Timestamp,
    diversions: Vec<DiversionView>,
    connections: Vec<u8>,
}

impl Forwarding {
    pub(super) fn new() -> Self {
        Self {
            feed: Feed::new("reports"),
            diversions_sent: Timestamp::default(),
            others: BTreeMap::new(),
        }
    }

    /// Runs one exchange. A replica without others only discards what it has collected for them.
    pub(super) async fn exchange(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        has_others: bool,
    ) {
        let own = self.take_own(ctx, fleet, has_others);
        let updates = if has_others {
            self.feed.exchange(ctx, &own.encode_to_vec()).await
        } else {
            Ok(Vec::new())
        };
        let now = ctx.clock.now();
        if let Ok(updates) = updates {
            let updates = updates.into_iter().filter_map(|update| {
                let reports = ReportsUpdate::decode(&update.bytes[..]).ok()?;
                Some((update.replica, now - update.age, reports))
            });
            self.learn(ctx, fleet, updates.collect(), now);
        }
        self.others
            .retain(|_, latest| now.since(latest.written) <= REPLICA_TTL);
        let others = self.others.values();
        let diversions = others.clone().flat_map(|one| &one.diversions).cloned();
        ctx.statistics.diversions.set_others(diversions.collect());
        let results = others.flat_map(|one| v1::ConnectionResults::decode(&one.connections[..]));
        ctx.standbys.set_others(results.collect());
    }

    fn take_own(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        has_others: bool,
    ) -> ReportsUpdate {
        let now = ctx.clock.now();
        let attempts = ctx.traffic.take_unforwarded(has_others, now);
        ctx.metrics.reports_not_forwarded.add(attempts.dropped);
        let baselines = &ctx.shared_resources.baselines;
        let latency = baselines.lock().take_unforwarded(&fleet.file, now);
        let mut own = ReportsUpdate {
            attempts: attempts.reports,
            limits: ctx.concurrency_limits.take_unforwarded(ctx, has_others),
            latency,
            ..ReportsUpdate::default()
        };
        if now.since(self.diversions_sent) >= DIVERSIONS_EVERY {
            self.diversions_sent = now;
            let diversions = ctx.statistics.diversions.own(now);
            own.diversions = Some(codec::encode_diversions(&diversions));
        }
        if has_others {
            own.connections = ctx.standbys.snapshot(now);
        }
        own
    }

    fn learn(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        updates: Vec<(ReplicaId, Timestamp, ReportsUpdate)>,
        now: Timestamp,
    ) {
        let limits = updates.iter();
        let limits = limits.map(|(replica, _, reports)| (replica, &reports.limits[..]));
        ctx.concurrency_limits.learn(ctx, fleet, limits);
        for (replica, written, reports) in updates {
            let baselines = &ctx.shared_resources.baselines;
            baselines.lock().learn(&fleet.file, &reports.latency, now);
            ctx.traffic.learn(fleet, &reports.attempts, now);
            let latest = self.others.entry(replica).or_default();
            (latest.written, latest.connections) = (written, reports.connections);
            if let Some(bytes) = reports.diversions {
                // Diversions are only shown, so a list that cannot be read does no harm.
                latest.diversions = codec::decode_diversions(&bytes).unwrap_or_default();
            }
        }
    }
}
