//! Executes the commands of the runbook's rescue procedure.

use std::time::Duration;

use e2e::{RedisServer, eventually, settled};
use test_support::{free_port, until};

use crate::outside::site::{FLEET, Site, says, token_in};

const RUNBOOK: &str = include_str!("../../../../docs/guides/runbook.md");
/// Agents survey the replicas at random moments, on average every 3 s.
const SOON: Duration = Duration::from_secs(60);

/// Returns the procedure's command that starts with `program`.
fn step(program: &str) -> String {
    let (_, section) = RUNBOOK
        .split_once("## Rescue the control plane")
        .expect("the section");
    let section = section.replace("\\\n", "");
    let line = section
        .lines()
        .map(str::trim)
        .find(|line| line.starts_with(program));
    line.expect(program)
        .replace("/var/lib/rampmeter/pki", "rescue-pki")
}

#[tokio::test(flavor = "multi_thread")]
async fn after_a_rescue_all_agents_follow_the_new_store_and_both_sides_name_both() {
    let site = Site::new();
    let [spare, redis_port] = [free_port(), free_port()];
    let local = |program| {
        step(program)
            .replace("0.0.0.0", "127.0.0.1")
            .replace("cp-spare", "127.0.0.1")
            .replace(":7700", &format!(":{spare}"))
            .replace(" 6379", &format!(" {redis_port}"))
            .replace("1:6379", &format!("1:{redis_port}"))
    };
    let until_says = async |line: &str, part: &str| {
        eventually(part, SOON, || async {
            settled(site.run(line).ok()?.contains(part))
        })
        .await;
    };

    let old_redis = RedisServer::start(&[]);
    let old = site
        .control_plane(&format!("--pki pki --region r --store {}", old_redis.url()))
        .await;
    let token = token_in(&site.admin(&old, "join create --pop p"));
    let join = format!("--join {token}@127.0.0.1:{},127.0.0.1:{spare}", old.port);
    site.write("new.yaml", FLEET.replace(":1'", ":2'"));
    site.admin(&old, "apply new.yaml --reason test");
    site.admin(&old, "override s/r --mode SHADOW --for 1h --reason test");
    let _agent = site.agent(&format!("--state-dir a {join}")).await;
    until_says("ls a", "backup").await;
    assert!(
        site.admin(&old, "survive r")
            .contains("every control plane replica runs in r")
    );
    site.run("cp -r pki rescue-pki").expect("a copy of the CA");

    old.process.signal("STOP").expect("a signal");
    let _redis = site.serve(&local("redis-server"), redis_port).await;
    let rescue = site
        .serve(&(local("control-plane") + " --http 127.0.0.1:0"), spare)
        .await;
    let status = local("rampctl");
    until_says(&status, "1: 1 in sync").await;
    until_says(&status, "1 overridden").await;
    says(site.run(&status.replace("status", "config")), "127.0.0.1:2");

    // This agent has never seen the new store, and connects to the old one first.
    old.process.signal("CONT").expect("a signal");
    let _returned = site.agent(&format!("--state-dir b {join}")).await;
    until_says(&status, "2: 2 in sync").await;
    until_says(&status, &format!("another uses {}", old_redis.url())).await;
    let at_old = format!(
        "rampctl --local-pki pki --control-plane https://127.0.0.1:{}",
        old.port
    );
    until_says(
        &format!("{at_old} status"),
        &format!("another uses redis://127.0.0.1:{redis_port}"),
    )
    .await;
    until_says(
        &format!("{at_old},https://127.0.0.1:{spare} status"),
        "2: 2 in sync",
    )
    .await;

    // Stopping the rescue control plane carries its changes back to the old store.
    let saved = || std::fs::read(site.path("a/backup")).expect("a backup");
    let change = "override s/r --mode DISABLED --for 1h --reason rescued";
    until_says(&status.replace("status", change), "DISABLED").await;
    until("an agent has the change", || {
        String::from_utf8_lossy(&saved()).contains("rescued")
    })
    .await;
    drop(rescue);
    until_says(&format!("{at_old} backends"), "DISABLED").await;
}
