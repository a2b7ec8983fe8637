//! Tests how cores pick endpoints and share a backend's limits.

use std::time::Duration;

use agent_core::admit::{
    backend::{Backend, BackendIndex},
    counts::dirty_set::Mark,
};
use fleet_config::{Ejection, Endpoint, Scheme};
use fleet_rules::ids::BackendName;
use tokio::time::Instant;

use super::*;
use crate::{backend::pool::Stands, config::host::SharedHost};

/// A fake request whose client has been stalled since the given time. The flag records its
/// eviction.
struct StalledRequest(Instant, Cell<bool>);

impl Stands for StalledRequest {
    fn stands_since(&self, _: Wanted) -> Option<Instant> {
        (!self.1.get()).then_some(self.0)
    }

    fn evict(&self) {
        self.1.set(true);
    }
}

#[tokio::test(start_paused = true)]
async fn a_core_makes_room_for_requests_of_others_while_there_is_none() {
    let name = BackendName::parse("pay/r").expect("a name");
    let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
    let shared = &backend.shared;
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "127.0.0.1".to_owned(),
        port: 1,
    };
    shared
        .addresses
        .configure(&[endpoint], Ejection::default(), false);
    let core = |core| {
        let share = Share { core, cores: 2 };
        let connections = Connections::new(share, SharedHost::default(), None);
        Endpoints::new(shared.clone(), connections)
    };
    let crowded = core(0);
    let other = core(1);
    let pool = crowded.pick(Work::Requests, 0).expect("a pool");
    let clients = [0, 1, 2].map(|_| Rc::new(StalledRequest(Instant::now(), Cell::new(false))));
    for client in &clients {
        pool.standing.add(Rc::downgrade(client) as _);
    }
    let evicted = || clients.iter().filter(|client| client.1.get()).count();
    tokio::time::advance(Duration::from_secs(10)).await;
    shared.max_concurrency.store(0, Relaxed);
    for _ in 0..2 {
        assert!(!other.make_room(), "it has no stalled client");
    }
    crowded.sweep();
    assert_eq!(evicted(), 2, "no more than were refused");
    assert!(!other.make_room());
    shared.max_concurrency.store(1, Relaxed);
    crowded.sweep();
    assert_eq!(evicted(), 2, "there is room now");
    assert!(crowded.make_room());
    assert_eq!(evicted(), 3);
}

#[tokio::test]
async fn a_client_tied_to_an_endpoint_moves_only_when_that_is_gone() {
    let name = BackendName::parse("pay/r").expect("a name");
    let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
    let endpoint = |port| Endpoint {
        scheme: Scheme::Http,
        host: "127.0.0.1".to_owned(),
        port,
    };
    let configure = |ports: &[u16]| {
        let endpoints: Vec<_> = ports.iter().map(|port| endpoint(*port)).collect();
        let addresses = &backend.shared.addresses;
        addresses.configure(&endpoints, Ejection::default(), false);
    };
    let cores = [0, 1].map(|core| {
        let connections = Connections::new(Share { core, cores: 2 }, SharedHost::default(), None);
        Endpoints::new(backend.shared.clone(), connections)
    });
    let ports = |core: &Endpoints| -> Vec<u16> {
        let keys = (0..600_u32).map(|client| ShedKey::of(&client.to_be_bytes()));
        let pools = keys.map(|key| core.pick_for(key, |_| true).expect("a pool"));
        pools.map(|pool| pool.endpoint().port).collect()
    };
    configure(&[1, 2, 3]);
    let before = ports(&cores[0]);
    assert_eq!(before, ports(&cores[1]), "at every core the same");
    for port in [1, 2, 3] {
        let has = before.iter().filter(|other| **other == port).count();
        assert!((120..280).contains(&has), "{port}: {has} of 600");
    }
    configure(&[1, 3]);
    let after = ports(&cores[0]);
    for (before, after) in before.iter().zip(&after) {
        assert!(before == after || *before == 2);
    }
}

/// Returns a backend whose endpoint is a DNS name, and one core's view of it.
fn named_backend() -> (Backend, Endpoint, Rc<Endpoints>) {
    let name = BackendName::parse("pay/r").expect("a name");
    let backend = Backend::new(name, BackendIndex(0), 1, Arc::default(), Mark::default());
    let endpoint = Endpoint {
        scheme: Scheme::Http,
        host: "pay.test".to_owned(),
        port: 80,
    };
    let addresses = &backend.shared.addresses;
    addresses.configure(std::slice::from_ref(&endpoint), Ejection::default(), false);
    let share = Share { core: 0, cores: 1 };
    let connections = Connections::new(share, SharedHost::default(), None);
    let core = Endpoints::new(backend.shared.clone(), connections);
    (backend, endpoint, core)
}

#[tokio::test(start_paused = true)]
async fn pools_of_old_addresses_expire_although_dns_keeps_changing() {
    let (backend, endpoint, core) = named_backend();
    for last in 1..=50 {
        let listed = vec![([127, 0, 0, last], 80).into()];
        backend
            .shared
            .addresses
            .confirm(&endpoint, listed, clock::instant());
        core.refresh();
        core.sweep();
        tokio::time::advance(REMEMBERED / 10).await;
    }
    assert_eq!(core.view.borrow().resting.len(), 10);
}

#[tokio::test]
async fn a_pool_is_replaced_when_dns_removes_an_address_that_it_fell_back_to() {
    let (backend, endpoint, core) = named_backend();
    let addresses = &backend.shared.addresses;
    let first_pool_among = |count: u8| {
        let listed = (1..=count).map(|last| ([127, 0, 0, last], 80).into());
        addresses.confirm(&endpoint, listed.collect(), clock::instant());
        core.refresh();
        core.view.borrow().pools[0].clone()
    };
    let pool = first_pool_among(3);
    pool.note_reached(addresses.targets()[1].clone());
    assert!(Rc::ptr_eq(&pool, &first_pool_among(2)));
    assert!(!Rc::ptr_eq(&pool, &first_pool_among(1)));
}

#[tokio::test]
async fn requests_are_balanced_by_those_of_all_cores_and_tunnels_by_tunnels() {
    let name = BackendName::parse("pay/r").expect("a name");
    let backend = Backend::new(name, BackendIndex(0), 2, Arc::default(), Mark::default());
    let endpoints = [1, 2].map(|port| Endpoint {
        scheme: Scheme::Http,
        host: "127.0.0.1".to_owned(),
        port,
    });
    let addresses = &backend.shared.addresses;
    addresses.configure(&endpoints, Ejection::default(), false);
    let [one, other] = [0, 1].map(|core| {
        let connections = Connections::new(Share { core, cores: 2 }, SharedHost::default(), None);
        Endpoints::new(backend.shared.clone(), connections)
    });
    let ports = |work| [0, 1].map(|roll| other.pick(work, roll).expect("a pool").endpoint().port);
    let [first, second] = [0, 1].map(|roll| one.pick(Work::Requests, roll).expect("a pool"));
    let _tunnels = [first.enter_tunnel(), first.enter_tunnel()];
    assert_eq!(
        (ports(Work::Requests), ports(Work::Tunnels)),
        ([1, 2], [2, 2])
    );
    let _request = second.enter();
    assert_eq!(
        (ports(Work::Requests), ports(Work::Tunnels)),
        ([1, 1], [2, 2])
    );
}

#[test]
fn all_cores_together_have_what_is_allowed() {
    for (all, cores) in [(1024, 2), (10, 3), (7, 4), (1, 1)] {
        let parts = (0..cores).map(|core| Share { core, cores }.of(all));
        assert_eq!(parts.sum::<u32>(), all);
    }
    let starved = Share { core: 3, cores: 4 };
    assert_eq!(starved.of(2), 1, "each has one");
}
