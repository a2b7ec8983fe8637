//! Tests revocations while one of two replicas has lost Redis.

use std::time::Duration;

use e2e::{Cable, Cut, RedisServer, eventually};

use crate::outside::site::{Server, Site, refuses, says, token_in};

const SOON: Duration = Duration::from_secs(30);

async fn until_admin_reads(site: &Site, at: &Server, arguments: &str, part: &str) {
    let line = format!("--local-pki pki {arguments}");
    eventually(&format!("`{arguments}` says {part:?}"), SOON, || async {
        let text = site.rampctl("https", at.port, &line).ok()?;
        text.contains(part).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn revoking_works_at_an_isolated_replica_and_its_merge_drops_revoked_commands() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    let cable = Cable::to(([127, 0, 0, 1], redis.port()).into());
    let cable = cable.await.expect("a free port");
    let store = cable.url().replace("http", "redis");
    let flags = format!("--pki pki --name cut-off --store {store}");
    let cut_off = site.control_plane(&flags).await;
    let flags = format!(
        "--pki pki --name healthy --store redis://127.0.0.1:{}",
        redis.port()
    );
    let healthy = site.control_plane(&flags).await;
    let create = |name| format!("token create --name {name} --role admin");
    let [eve, bob, cy] =
        ["eve", "bob", "cy"].map(|name| token_in(&site.admin(&healthy, &create(name))));
    let with = |token: &str, at: &Server, arguments: &str| {
        site.rampctl("https", at.port, &format!("--token {token} {arguments}"))
    };
    until_admin_reads(&site, &healthy, "status", "cut-off").await;
    until_admin_reads(&site, &cut_off, "status", "healthy").await;
    cable.cut();
    until_admin_reads(&site, &cut_off, "status", "partial view").await;

    let said = site.admin(&healthy, "revoke person eve --reason test");
    assert!(said.contains("may lack the revocation: cut-off."), "{said}");
    says(
        with(
            &eve,
            &cut_off,
            "override s/r --mode SHADOW --for 1h --reason test",
        ),
        "s/r",
    );
    let heir = token_in(&with(&eve, &cut_off, &create("heir")).expect("a token"));

    // rampctl also sends a revocation to the isolated replicas among its addresses.
    let both = format!(
        "https://127.0.0.1:{},https://127.0.0.1:{}",
        healthy.port, cut_off.port
    );
    let said = site.run(&format!(
        "rampctl --control-plane {both} --local-pki pki revoke person bob --reason test"
    ));
    assert!(!said.expect("it is revoked").contains("may lack"));
    refuses(with(&bob, &cut_off, "backends"), "revoked");

    let said = site.admin(&cut_off, "revoke person cy --reason test");
    assert!(said.contains("may lack the revocation: healthy."), "{said}");
    refuses(with(&cy, &cut_off, "backends"), "revoked");

    cable.cut_one_way(Cut::None);
    until_admin_reads(&site, &healthy, "events", "has merged its decisions").await;
    says(Ok(site.admin(&healthy, "events")), "dropped: ");
    assert!(!site.admin(&healthy, "backends").contains("SHADOW"));
    until_admin_reads(&site, &healthy, "revoke list", "person/cy").await;
    until_admin_reads(&site, &healthy, "revoke list", "token/").await;
    refuses(with(&heir, &healthy, "backends"), "revoked");
}
