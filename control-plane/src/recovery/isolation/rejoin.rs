//! Merges an isolated replica's decisions into the shared store.
//!
//! The side with more agents has the better evidence, so its breakers and plans win. Operators'
//! commands from both sides are kept, except those of revoked credentials. The result is written
//! before the isolation ends, so that agents never see the state from before the outage again.

use std::collections::BTreeMap;

use fleet_config::model::Service;
use fleet_rules::{Breaker, Steering, Version, ids::ServiceName, steering::FailoverMode};

use crate::{
    auth,
    decisions::commit::{BackendRecord, ServiceRecord},
    recovery::{RecoveryContext, approvals, overrides, presence, revoked_commands, startup},
    state::{StateContext, config, isolation::Isolation, journal, peers, store_calls},
    store::{Record, Store, StoreError, SyncRequest},
};

/// The number of services per call to the store, which keeps each call within its timeout.
const BATCH: usize = 32;

/// Ends the isolation, or fails if the shared store is still unusable.
pub(in crate::recovery) async fn attempt(
    ctx: &RecoveryContext,
    isolation: &Isolation,
) -> Result<(), StoreError> {
    // Merge the revocations before the heartbeat, from which the others conclude that they have
    // this replica's. A list that nobody can read must not keep the replica isolated.
    match auth::sync(&ctx.auth).await {
        Ok(()) | Err(StoreError::Corrupt(_)) => {}
        Err(error) => return Err(error),
    }
    if !revoked_commands::drop_revoked(ctx).await.is_empty() {
        // Let the coordinator plan without the dropped commands before the plans are merged.
        return Err(StoreError::Repairing);
    }
    let leads = has_more_agents(ctx).await?;
    config::refresh(ctx).await?;
    let is_caught_up = journal::catch_up_unchecked(ctx).await;
    let fleet = ctx
        .config()
        .filter(|_| is_caught_up)
        .ok_or(StoreError::Repairing)?;
    overrides::reconcile(ctx).await;
    let _no_decisions = isolation.merging.write().await;

    // Read everything before writing anything, so that a Redis Cluster with one failed node does
    // not get a new epoch from every attempt.
    let merge = Merge {
        ctx,
        isolation,
        epoch: isolation.store.epoch(),
        leads,
    };
    let services = Vec::from_iter(&fleet.file.services);
    let mut writes = Vec::new();
    for batch in services.chunks(BATCH) {
        writes.push(merge.prepare(batch).await?);
    }
    let mut merged = Vec::new();
    for request in writes {
        merged.push(store_calls::write(ctx, "sync", ctx.store.sync(request)).await?);
    }
    let now = ctx.clock.now();
    let heartbeat = ctx.store.heartbeat(presence::own(ctx, now));
    let replicas = store_calls::write(ctx, "heartbeat", heartbeat).await?;
    // A connecting agent may have raised the epoch, and agents would then ignore the store's.
    if isolation.store.epoch() != merge.epoch {
        return Err(StoreError::Repairing);
    }
    // Replace this replica's own breakers first, or it would plan for the whole fleet with them.
    for reply in merged {
        startup::announce(ctx, &fleet, reply);
    }
    store_calls::end_isolation(ctx, leads);
    ctx.peers.learn(replicas, now);
    Ok(())
}

/// Returns whether this replica has more agents than all replicas that use the shared store.
async fn has_more_agents(ctx: &RecoveryContext) -> Result<bool, StoreError> {
    // List no agents yet, so that two returning replicas do not both yield to the other.
    let mut presence = presence::own(ctx, ctx.clock.now());
    presence.agents = Vec::new();
    let replicas = store_calls::write(ctx, "heartbeat", ctx.store.heartbeat(presence)).await?;
    let listed = replicas.iter().flat_map(|(_, replica)| &replica.agents);
    Ok(ctx.sessions.connected().len() > listed.filter(|agent| peers::is_connected(agent)).count())
}

struct Merge<'a> {
    ctx: &'a StateContext,
    isolation: &'a Isolation,
    /// The epoch of the decisions that this replica's agents hold.
    epoch: u64,
    /// Whether this replica's breakers and plans replace the stored ones.
    leads: bool,
}

impl Merge<'_> {
    /// Compares some services and their backends in both stores, and returns the request that
    /// updates the shared store and reads the result.
    async fn prepare(
        &self,
        services: &[(&ServiceName, &Service)],
    ) -> Result<SyncRequest, StoreError> {
        let mut read = SyncRequest::default();
        for (name, service) in services {
            read.services.push((*name).clone());
            read.read.extend(
                service
                    .backends
                    .values()
                    .map(|backend| backend.name.clone()),
            );
        }
        let stored = store_calls::read(self.ctx, "sync", self.ctx.store.sync(read.clone())).await?;
        let own = self.isolation.store.sync(read.clone()).await?;

        let mut write = read;
        let held = Version {
            epoch: self.epoch,
            revision: 1,
        };
        let mut backends = BTreeMap::from_iter(
            stored
                .backends
                .into_iter()
                .map(|state| (state.name.clone(), state)),
        );
        for own in own.backends.into_iter().map(BackendRecord::of) {
            let name = own.name.clone();
            write.outdo.push((name.clone().into(), held));
            let stored = backends.remove(&name).map(BackendRecord::of);
            let merged = stored.and_then(|stored| self.backend(own, stored));
            write.held.extend(merged.map(|record| (name, record)));
        }
        let mut states = BTreeMap::from_iter(
            stored
                .services
                .into_iter()
                .map(|state| (state.name.clone(), state)),
        );
        for (own, (_, service)) in own
            .services
            .into_iter()
            .map(ServiceRecord::of)
            .zip(services)
        {
            let name = own.name.clone();
            write.outdo.push((name.clone().into(), held));
            let stored = states.remove(&name).map(ServiceRecord::of);
            let merged = stored.and_then(|stored| self.service(service, own, stored.steering));
            write
                .held_services
                .extend(merged.map(|steering| (name, steering)));
        }
        Ok(write)
    }

    /// Returns a backend's merged record, or `None` if the stored record stands.
    fn backend(&self, own: BackendRecord, stored: BackendRecord) -> Option<Record> {
        let committed = overrides::of_breaker(&stored.name, &stored.breaker);
        let commanded = if overrides::is_outdated(self.ctx, &committed) {
            &own
        } else {
            &stored
        };
        let winner = if self.leads { &own } else { &stored };
        let mut breaker = Breaker {
            version: stored.breaker.version,
            over: commanded.breaker.over.clone(),
            ..winner.breaker.clone()
        };
        (breaker != stored.breaker).then(|| {
            breaker.version = self.replacing(breaker.version);
            Record {
                breaker,
                last_transition: winner.last_transition.clone(),
            }
        })
    }

    /// Returns a service's merged record, or `None` if the stored record stands.
    fn service(&self, service: &Service, own: ServiceRecord, stored: Steering) -> Option<Steering> {
        let mut merged = stored.clone();
        for region in service.backends.keys() {
            if overrides::is_outdated(
                self.ctx,
                &overrides::of_steering(&own.name, region, &stored),
            ) {
                match own.steering.drains.get(region) {
                    Some(drain) => merged.drains.insert(region.clone(), drain.clone()),
                    None => merged.drains.remove(region),
                };
            }
        }
        let keeps_own_plan = match config::settings(service).mode {
            FailoverMode::Automatic => self.leads || merged.drains != stored.drains,
            FailoverMode::Manual => approvals::is_pending_in(self.ctx, &own),
        };
        if keeps_own_plan {
            merged.plan = own.steering.plan;
            merged.proposed = own.steering.proposed;
        }
        // The later drill wins, and a drill that either side has ended stays ended.
        let drills = own.steering.drill.into_iter().chain(merged.drill);
        merged.drill = drills.max_by_key(|drill| (drill.started, std::cmp::Reverse(drill.ends)));
        (merged != stored).then(|| Steering {
            version: self.replacing(stored.version),
            ..merged
        })
    }

    /// Returns a version with which the store accepts a record in place of the `stored` one.
    fn replacing(&self, stored: Version) -> Version {
        Version {
            epoch: self.epoch.max(stored.epoch + 1),
            revision: stored.revision + 1,
        }
    }
}
