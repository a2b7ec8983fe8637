//! Limits the requests that this agent has in flight to each endpoint
//! (`limits.endpoint_concurrency`).
//!
//! A backend admits as many requests as its usable endpoints have slots, so the excess waits in the
//! backend's ordinary queue. An admitted request then takes the slot of one endpoint. That request
//! has to wait again only if it cannot use the free endpoint, as with session affinity or a retry.
//!
//! Under `limits.fleet_concurrency`, the control plane also numbers the fleet's slots. Each number
//! stands for one endpoint, and an agent prefers the endpoints of the numbers that it holds.

use std::{
    sync::{
        Arc,
        atomic::{
            AtomicU32,
            Ordering::{Relaxed, SeqCst},
        },
    },
    time::Instant,
};

use arc_swap::{ArcSwap, ArcSwapOption};
use fleet_rules::{endpoints::choice::Usable, rules::Mechanism};
use rampmeter_api::v1;
use tokio::{sync::Notify, time::timeout};

use crate::{
    addresses::{Addresses, TargetAddress},
    admit::{backend::SharedState, permit::Permit},
    clock,
};

/// One backend's limit per endpoint.
#[derive(Debug, Default)]
pub(crate) struct EndpointSlots {
    /// The number of slots of each endpoint, or 0 if there is no limit.
    each: AtomicU32,
    /// The number of slots that requests hold, including those of endpoints that have been removed.
    taken: AtomicU32,
    /// The number of admitted requests that wait for one particular endpoint.
    pinned: AtomicU32,
    freed: Notify,
    usable: ArcSwapOption<UsableTargets>,
    /// The sorted hashes of the endpoints that this agent's slot numbers stand for.
    own: ArcSwap<Vec<u64>>,
}

/// The addresses that may get requests, cached until they change or an ejection ends.
#[derive(Debug)]
struct UsableTargets {
    changes: u64,
    until: Option<Instant>,
    targets: Vec<Arc<TargetAddress>>,
}

impl EndpointSlots {
    pub(crate) fn configure(&self, each: Option<u32>) {
        self.each.store(each.unwrap_or(0), Relaxed);
    }

    fn each(&self) -> Option<u32> {
        Some(self.each.load(Relaxed)).filter(|each| *each > 0)
    }

    /// Returns how many admitted requests the backend may have. Requests that hang at an unusable
    /// endpoint, or wait for a busy one, are added so that they leave no other endpoint idle.
    #[inline]
    pub(crate) fn backend_limit(&self, addresses: &Addresses) -> u32 {
        let Some(each) = self.each() else {
            return u32::MAX;
        };
        let busy = self.taken.load(SeqCst) + self.pinned.load(SeqCst);
        let free = |target: &Arc<TargetAddress>| each.saturating_sub(target.requests.load(SeqCst));
        let usable = self.usable(addresses);
        usable
            .targets
            .iter()
            .map(free)
            .fold(busy, u32::saturating_add)
    }

    /// Ties the slot numbers of `grant` to endpoints, after removing surplus numbers that no request is
    /// using. Returns whether the backend has a limit per endpoint.
    pub(crate) fn hold(&self, addresses: &Addresses, grant: &mut v1::SlotGrant) -> bool {
        if self.each().is_none() || addresses.is_empty() {
            grant.numbers.clear();
            return false;
        }
        let targets = addresses.undrained();
        let mut endpoints = Vec::from_iter(
            targets
                .iter()
                .map(|target| (target.salt().bits(), target.requests.load(SeqCst))),
        );
        endpoints.sort_unstable();
        let mut surplus = grant.numbers.len().saturating_sub(grant.slots as usize);
        let mut own = Vec::new();
        grant.numbers.retain(|number| {
            let Some(at) = (*number as usize).checked_rem(endpoints.len()) else {
                return false;
            };
            let (hash, requests) = &mut endpoints[at];
            let is_kept = *requests > 0 || surplus == 0;
            *requests = requests.saturating_sub(1);
            surplus -= usize::from(!is_kept);
            own.extend(is_kept.then_some(*hash));
            is_kept
        });
        own.sort_unstable();
        self.own.store(Arc::new(own));
        true
    }

    fn usable(&self, addresses: &Addresses) -> Arc<UsableTargets> {
        let changes = addresses.changes();
        let now = clock::instant();
        if let Some(known) = self.usable.load_full()
            && known.changes == changes
            && known.until.is_none_or(|until| now < until)
        {
            return known;
        }
        let all = addresses.undrained();
        let usable = Usable::of(
            &all,
            |target| addresses.is_healthy(target),
            |target| target.is_unchecked(),
            |target| addresses.ejected_for(target, now),
        );
        let usable = Arc::new(UsableTargets {
            changes,
            until: usable.holds_for.map(|left| now + left),
            targets: usable.indexes.iter().map(|at| all[*at].clone()).collect(),
        });
        self.usable.store(Some(usable.clone()));
        usable
    }
}

/// A guard that holds one slot of an endpoint.
#[derive(Debug)]
pub(crate) struct EndpointSlot {
    shared: Arc<SharedState>,
    target: Arc<TargetAddress>,
}

impl Drop for EndpointSlot {
    fn drop(&mut self) {
        let slots = &self.shared.endpoint_slots;
        self.target.requests.fetch_sub(1, SeqCst);
        slots.taken.fetch_sub(1, SeqCst);
        slots.freed.notify_waiters();
    }
}

/// A guard that counts a request as waiting for one particular endpoint.
struct Pinned<'a>(&'a AtomicU32);

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}

impl Permit {
    /// Returns whether the request needs the slot of an endpoint before it may be sent.
    #[inline]
    pub fn needs_endpoint_slot(&self) -> bool {
        self.shard.shared.endpoint_slots.each().is_some()
            && Mechanism::EndpointConcurrency.decides()
    }

    /// Returns whether `target` has a free slot that the other agents leave to this agent.
    pub fn has_own_slot_at(&self, target: &TargetAddress) -> bool {
        let own = self.shard.shared.endpoint_slots.own.load();
        let hash = target.salt().bits();
        let first = own.partition_point(|other| *other < hash);
        own.get(first + target.requests.load(SeqCst) as usize) == Some(&hash)
    }

    /// Takes a slot of `target` for the rest of this attempt. Returns `false` if none is free.
    pub fn take_endpoint_slot(&self, target: &Arc<TargetAddress>) -> bool {
        let shared = &self.shard.shared;
        let each = shared.endpoint_slots.each().unwrap_or(u32::MAX);
        let more = |requests| (requests < each).then_some(requests + 1);
        let is_free = target.requests.try_update(SeqCst, SeqCst, more).is_ok();
        if is_free {
            shared.endpoint_slots.taken.fetch_add(1, SeqCst);
            self.endpoint_slot.replace(Some(EndpointSlot {
                shared: shared.clone(),
                target: target.clone(),
            }));
        }
        is_free
    }

    /// Releases the slot of an earlier attempt, and calls `take` until it has taken a new one.
    /// `is_pinned` means that the request can use only one endpoint. Returns `None` if the wait
    /// exceeds `limits.queue_timeout` or `limits.max_queue`.
    pub async fn wait_for_endpoint_slot<T>(
        &self,
        is_pinned: bool,
        mut take: impl FnMut() -> Option<T>,
    ) -> Option<T> {
        self.endpoint_slot.take();
        if let Some(taken) = take() {
            return Some(taken);
        }
        let shared = &self.shard.shared;
        let slots = &shared.endpoint_slots;
        let limits = shared.queue.settings.load().limits;
        let pinned = is_pinned.then(|| Pinned(&slots.pinned));
        if pinned.is_some() && slots.pinned.fetch_add(1, SeqCst) >= limits.max_queue {
            return None;
        }
        shared.offer_room();
        let wait = async {
            loop {
                let freed = slots.freed.notified();
                if let Some(taken) = take() {
                    return taken;
                }
                freed.await;
            }
        };
        timeout(limits.queue_timeout.saturating_sub(self.queued), wait)
            .await
            .ok()
    }
}
