//! Exchanges the statistics of backends and services with the other replicas, and keeps theirs.

use std::collections::{BTreeMap, HashMap};

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::{
    precision::fine,
    store::{NamedSnapshot, StatisticsUpdate},
};

use super::{CALM, evaluation::Evaluation};
use crate::{
    state::{StateContext, feed::Feed, isolation, store_calls},
    store::{
        REPLICA_TTL, ReplicaId, StoreError,
        codec::{self, Unreadable},
    },
};

pub(super) struct SharedViews {
    feed: Feed,
    /// For each backend and service, the other replicas' encoded snapshots, with the times at which they were
    /// written.
    others: HashMap<String, BTreeMap<ReplicaId, (Timestamp, Vec<u8>)>>,
    swept: Timestamp,
}

impl SharedViews {
    pub(super) fn new() -> Self {
        Self {
            feed: Feed::new("statistics"),
            others: HashMap::new(),
            swept: Timestamp::default(),
        }
    }

    /// Returns this replica's update for a round, or `None` if it decides alone. Rounds the rates first.
    pub(super) fn encode(ctx: &StateContext, evaluations: &mut [Evaluation]) -> Option<Vec<u8>> {
        if !ctx.store.is_shared() || isolation::is_isolated(ctx) {
            return None;
        }
        evaluations.iter_mut().for_each(round);
        let mut update = StatisticsUpdate::default();
        let mut add = |name: &str, snapshot: Option<Vec<u8>>| {
            let name = name.to_owned();
            let named = snapshot.map(|snapshot| NamedSnapshot { name, snapshot });
            update.snapshots.extend(named);
        };
        for Evaluation {
            backends, service, ..
        } in evaluations
        {
            for backend in backends {
                let snapshot = backend.own.as_ref().map(codec::encode_view);
                add(backend.name.as_str(), snapshot);
            }
            let snapshot = service.own.as_ref().map(codec::encode_service_view);
            add(service.name.as_str(), snapshot);
        }
        Some(update.encode_to_vec())
    }

    /// Sends the update from [`encode`](Self::encode), and takes in those of the other replicas.
    pub(super) async fn exchange(
        &mut self,
        ctx: &StateContext,
        own: Option<Vec<u8>>,
    ) -> Result<(), StoreError> {
        let Some(own) = own else {
            self.others.clear();
            return Ok(());
        };
        let updates = self.feed.exchange(ctx, &own).await?;
        let now = ctx.clock.now();
        for update in updates {
            let read = StatisticsUpdate::decode(&update.bytes[..]).unwrap_or_default();
            for NamedSnapshot { name, snapshot } in read.snapshots {
                let replicas = self.others.entry(name).or_default();
                replicas.insert(update.replica.clone(), (now - update.age, snapshot));
            }
        }
        if now.since(self.swept) >= CALM {
            self.swept = now;
            self.others.retain(|_, replicas| {
                replicas.retain(|_, (written, _)| now.since(*written) <= REPLICA_TTL);
                !replicas.is_empty()
            });
        }
        Ok(())
    }

    /// Gives an evaluation the other replicas' statistics.
    pub(super) fn hand_to(&self, evaluation: &mut Evaluation) {
        let Evaluation {
            ctx,
            backends,
            service,
            ..
        } = evaluation;
        for backend in backends {
            backend.others = self.of(ctx, backend.name.as_str(), codec::decode_view);
        }
        service.others = self.of(ctx, service.name.as_str(), codec::decode_service_view);
    }

    fn of<View>(
        &self,
        ctx: &StateContext,
        name: &str,
        decode: fn(&[u8]) -> Result<View, Unreadable>,
    ) -> Vec<(ReplicaId, View)> {
        let Some(replicas) = self.others.get(name) else {
            return Vec::new();
        };
        let oldest = ctx.clock.now() - REPLICA_TTL;
        let valid = replicas.iter().filter(|(_, (at, _))| *at >= oldest);
        let views = valid.filter_map(|(replica, (_, bytes))| {
            let view = decode(bytes).inspect_err(|reason| {
                let key = format!("statistics for {name} from replica {replica}");
                store_calls::report_unreadable(ctx, key, reason);
            });
            Some((replica.clone(), view.ok()?))
        });
        views.collect()
    }
}

fn round(evaluation: &mut Evaluation) {
    for view in evaluation.backends.iter_mut().flat_map(|one| &mut one.own) {
        (view.directed.0, view.accepted) = (view.directed.0.map(fine), fine(view.accepted));
        for one in &mut view.candidates {
            (one.demand, one.idempotent) = (fine(one.demand), fine(one.idempotent));
        }
    }
    let own = evaluation.service.own.iter_mut();
    for demand in own.flat_map(|view| view.origins.values_mut()) {
        demand.0 = demand.0.map(fine);
    }
}
