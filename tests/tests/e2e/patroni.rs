//! Tests that writes follow the primary of a real PostgreSQL cluster under Patroni, in the set-up of
//! `docs/guides/database-failover.md`. `.ci/patroni` installs the servers.

mod clients;
mod cluster;

use std::time::Instant;

use e2e::{Fleet, FleetFile, Rampctl, RedisServer};
use serde_json::json;

use self::{
    clients::{Clients, Order},
    cluster::{Etcd, Region},
};

/// The number of orders that each agent stores in each phase of the test.
const ENOUGH: usize = 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn writes_follow_the_primary_through_a_switchover_and_a_crash() {
    let etcd = Etcd::start().await;
    let east = Region::start("east", &etcd).await;
    east.becomes("primary").await;
    // The table has no unique key, so that an order that is sent twice is stored twice.
    east.sql("CREATE TABLE orders (id bigint)").await;
    let mut west = Region::start("west", &etcd).await;
    east.replicates_to(&west).await;

    let redis = RedisServer::start(&[]);
    let fleet = Fleet::start_with(&fleet_file(&east, &west), 3, 2, &redis.url()).await;
    let fleet = fleet.expect("a fleet");

    switch_over(&fleet, &east, &west).await;
    west.replicates_to(&east).await;
    crash(&fleet, &mut west, &east).await;
}

fn fleet_file(east: &Region, west: &Region) -> FleetFile {
    let backend = |region: &Region| {
        json!({
            "endpoints": [format!("http://{}", region.application)],
            "role_check_endpoints": [format!("http://{}", region.patroni)],
        })
    };
    let backends = json!({"east": backend(east), "west": backend(west)});
    let failover = json!({"primary": "east", "role_check": {"path": "/primary"}});
    FleetFile::default()
        .pop("iad1", &["east", "west"])
        .pop("sfo1", &["west", "east"])
        .service("orders", &[])
        .of_service("orders", "backends", backends)
        .of_service("orders", "failover", failover)
        .tolerating_stalls()
}

/// Moves the primary with the operator's command, and checks that no write fails or is lost.
async fn switch_over(fleet: &Fleet, old: &Region, new: &Region) {
    let clients = Clients::start(&fleet.agents);
    clients.store_in(old.name, ENOUGH).await;
    assert_eq!(new.received().await, 0, "a replica gets no writes");

    let rampctl = Rampctl::of(&fleet.control_planes[0]);
    let run = new.switchover_command();
    let command = [
        "primary",
        "orders",
        new.name,
        "--reason",
        "maintenance",
        "--run",
        &run,
    ];
    print!("{}", rampctl.run(&command).await.expect("the switch"));
    clients.store_in(new.name, ENOUGH).await;

    let orders = clients.stop().await;
    let failed = Vec::from_iter(orders.iter().filter(|order| order.stored_in().is_none()));
    assert!(failed.is_empty(), "{failed:#?}");
    let mut acknowledged = Vec::from_iter(orders.iter().map(|order| order.id));
    acknowledged.sort_unstable();
    assert_eq!(new.orders().await, acknowledged);
    let received = old.received().await + new.received().await;
    assert_eq!(received, orders.len() as u64, "each write was sent once");
    let waits = orders.iter().map(|order| order.ended - order.sent);
    let longest = waits.max().unwrap_or_default();
    println!("The switchover delayed a write by at most {longest:.1?}.");
}

/// Crashes the primary, and checks that the writes follow Patroni's promotion and stay there.
async fn crash(fleet: &Fleet, old: &mut Region, new: &Region) {
    let clients = Clients::start(&fleet.agents);
    clients.store_in(old.name, ENOUGH).await;
    old.crash();
    new.becomes("primary").await;
    let promoted = Instant::now();
    let received = old.received().await;
    clients.store_in(new.name, 1).await;
    let followed = Instant::now();

    // The old primary returns, and would accept writes until Patroni makes it a replica.
    old.start_database_alone().await;
    assert_eq!(old.sql("SELECT pg_is_in_recovery()").await.trim(), "f");
    clients.store_in(new.name, ENOUGH).await;
    old.start_patroni();
    new.replicates_to(old).await;
    clients.store_in(new.name, ENOUGH).await;

    let orders = clients.stop().await;
    assert_eq!(
        old.received().await,
        received,
        "writes reached the old primary"
    );
    let is_stored = |order: &&Order| order.stored_in() == Some(new.name);
    // The new primary got no write while it was a replica, and none has failed since.
    let is_due = |order: &&Order| order.reached() == Some(new.name) || order.sent > followed;
    let failed = Vec::from_iter(
        orders
            .iter()
            .filter(is_due)
            .filter(|order| !is_stored(order)),
    );
    assert!(failed.is_empty(), "{failed:#?}");
    // Replication is asynchronous, so the crash may have lost the old primary's last orders.
    let rows = new.orders().await;
    assert!(rows.is_sorted_by(|a, b| a < b), "an order was stored twice");
    for order in orders.iter().filter(is_stored) {
        assert!(rows.contains(&order.id), "{order:?} is lost");
    }
    let first = orders.iter().find(is_stored).expect("an order").ended;
    println!(
        "After the promotion, the first write took {:.1?}, and all agents wrote within {:.1?}.",
        first.saturating_duration_since(promoted),
        followed - promoted
    );
}
