//! Tests that real Envoys send load reports and apply the control plane's decisions.

use std::time::{Duration, Instant};

use e2e::{ControlPlane, eventually, get, settled};
use rampmeter_api::v1::BreakerState;
use rampmeter_demo::{
    backend::Behaviour,
    envoy::{Envoy, story},
    scene::Backends,
    verdict,
    view::View,
};

use super::site::{EAST, SOON, Site, next, traffic};

const MAINTENANCE: &str = "upstream.maintenance_mode.payments-east";

async fn until_refusing(envoy: &Envoy, refuses: bool) {
    let what = format!("{} refuses: {refuses}", envoy.name);
    eventually(&what, SOON, || async {
        settled(envoy.runtime().await.ok()?.contains_key(MAINTENANCE) == refuses)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn eight_envoys_leave_a_dead_region_together_try_it_once_a_round_and_ramp_alike() {
    play_the_demo(2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn twenty_envoys_leave_a_dead_region_together_try_it_once_a_round_and_ramp_alike() {
    play_the_demo(5).await;
}

async fn play_the_demo(envoys_per_pop: usize) {
    let backends = Backends::start().await.unwrap();
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, story::fleet_file(&backends)).unwrap();
    let control_plane = ControlPlane::start(&file, "memory").await.unwrap();
    let envoys = story::start(control_plane.address, &backends, envoys_per_pop)
        .await
        .unwrap();
    let checks = story::play(&mut View::silent(), &backends, &envoys)
        .await
        .unwrap();
    println!("{}", verdict::checks(&checks));
    assert!(checks.iter().all(|check| check.passed));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_only_region_is_refused_only_while_it_serves_nobody_and_a_trial_ends_that() {
    let site = Site::start_with(&["east"], |file| file, []).await;
    let envoy = site.envoy("a", "pop0").await;
    let traffic = traffic([envoy.target()], 400.0);
    site.reached(&site.east, 200).await;

    site.east.behave(Behaviour::flaky(0.95));
    eventually("it opens", SOON, || async {
        settled(site.openings().await > 0)
    })
    .await;
    // A stall can look like a second without any success, or let a rejection expire. Each of the
    // two measurements is therefore repeated if it fails.
    eventually("every request reaches the backend", SOON, || async {
        let before = site.east.receipts().count();
        let tally = next(&traffic, 1200).await;
        let reached = site.east.receipts().count() - before;
        println!("{reached} requests reached the backend: {tally:?}");
        settled(reached >= 1190 && tally.served > 30)
    })
    .await;

    site.east.behave(Behaviour::status(500));
    until_refusing(&envoy, true).await;
    eventually("only trial requests reach the backend", SOON, || async {
        let before = site.east.receipts().count();
        next(&traffic, 800).await;
        let trials = site.east.receipts().count() - before;
        println!("{trials} of 800 requests reached the backend");
        settled((1..100).contains(&trials))
    })
    .await;
    site.says(&["explain", EAST], ": requests fail").await;

    site.east.behave(Behaviour::ok());
    site.until(BreakerState::Closed).await;
    eventually("its layer is empty", SOON, || async {
        settled(envoy.runtime().await.ok()?.is_empty())
    })
    .await;
    assert_eq!(next(&traffic, 100).await.failed, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn shadow_sends_nothing_and_shows_what_would_have_happened() {
    let site = Site::start(|file| file.breaker("mode", "SHADOW")).await;
    let envoy = site.envoy("a", "pop0").await;
    let _traffic = traffic([envoy.target()], 100.0);
    site.east.behave(Behaviour::status(500));
    site.says(
        &["explain", EAST],
        "at pop0 are in SHADOW mode, and would otherwise get the weights east 0 %, west 100 %",
    )
    .await;
    site.reached(&site.east, 100).await;
    assert!(envoy.runtime().await.unwrap().is_empty());
    assert_eq!(site.west.receipts().count(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_envoy_obeys_drains_and_overrides() {
    let site = Site::start(|file| file).await;
    let envoy = site.envoy("a", "pop0").await;
    let moved = async |is: bool| {
        let wanted = if is { Some(1.0) } else { None };
        eventually("weights follow", SOON, || async {
            settled(envoy.share("payments-west").await.ok()?.map(f64::round) == wanted)
        })
        .await;
    };
    site.rampctl(&["drain", "east", "--for", "1h", "--reason", "test"]);
    moved(true).await;
    assert!(!envoy.runtime().await.unwrap().contains_key(MAINTENANCE));
    site.rampctl(&["undrain", "east", "--reason", "test"]);
    moved(false).await;
    site.rampctl(&[
        "override", EAST, "--mode", "open", "--for", "1h", "--reason", "test",
    ]);
    moved(true).await;
    until_refusing(&envoy, true).await;
    assert_eq!(get(envoy.address, "/").await.unwrap().status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn one_envoy_with_a_broken_uplink_convicts_nobody() {
    let site = Site::start(|file| file).await;
    let mut envoys = Vec::new();
    for (name, pop) in [("a", "pop0"), ("b", "pop0"), ("c", "pop1"), ("d", "pop1")] {
        envoys.push(site.envoy(name, pop).await);
    }
    let mut targets = Vec::from_iter(envoys.iter().map(Envoy::target));
    targets[0].weight = 7.0;
    let _traffic = traffic(targets, 200.0);
    site.reached(&site.east, 400).await;
    site.east.behave(Behaviour::broken_path(["a"]));
    site.says(&["agents"], "sees unconfirmed failures of payments/east")
        .await;
    site.reached(&site.east, 400).await;
    assert_eq!(
        (site.openings().await, site.west.receipts().count()),
        (0, 0)
    );
}

fn resident_mib(envoy: &Envoy) -> f64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", envoy.id())).unwrap();
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))
        .unwrap();
    line.trim().trim_end_matches(" kB").parse::<f64>().unwrap() / 1024.0
}

/// Makes an Envoy reject requests, then stops the control plane with `signal` for `outage` and
/// checks that the Envoy recovers.
async fn lose_the_control_plane(signal: &str, outage: Duration) {
    let mut site =
        Site::start_with(&["east"], |file| file.breaker("open_duration", "5m"), []).await;
    let envoy = site.envoy("a", "pop0").await;
    let _traffic = traffic([envoy.target()], 50.0);
    site.east.behave(Behaviour::status(500));
    until_refusing(&envoy, true).await;

    let before = resident_mib(&envoy);
    let lost = Instant::now();
    site.control_plane.process.signal(signal).unwrap();
    until_refusing(&envoy, false).await;
    // The runtime layer that makes Envoy reject requests has a TTL of 3 s. The limit is far from
    // both that time and the 30 s for which other layers live.
    let took = lost.elapsed();
    println!("{signal}: stopped rejecting after {took:.1?}");
    assert!(took < Duration::from_secs(20));
    let mut grown = 0.0_f64;
    loop {
        site.reached(&site.east, 25).await;
        grown = grown.max(resident_mib(&envoy) - before);
        if lost.elapsed() >= outage {
            break;
        }
    }
    assert!(grown < 20.0, "{grown} MiB");

    let back = Instant::now();
    match signal {
        "STOP" => site.control_plane.process.signal("CONT").unwrap(),
        _ => site.control_plane.restart().await.unwrap(),
    }
    until_refusing(&envoy, true).await;
    println!(
        "{signal}: grew by {grown:.1} MiB, obeys again after {:.1?}",
        back.elapsed()
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_ends_with_a_control_plane_that_is_killed_or_hangs_and_envoy_obeys_again_after_it()
 {
    // Envoy closes a hung connection after 5 s.
    let outage = Duration::from_secs(6);
    tokio::join!(
        lose_the_control_plane("KILL", outage),
        lose_the_control_plane("STOP", outage)
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow: .ci/slow runs this test"]
async fn a_minute_without_the_control_plane_does_not_fill_the_memory_of_an_envoy() {
    let outage = Duration::from_secs(60);
    tokio::join!(
        lose_the_control_plane("KILL", outage),
        lose_the_control_plane("STOP", outage)
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn envoys_that_cannot_obey_or_be_mapped_are_listed_with_the_reason_and_refuse_nobody() {
    let site = Site::start(|file| {
        file.breaker("open_duration", "1s")
            .breaker("ramp_duration", "0s")
    })
    .await;
    // Use the minimal bootstrap from docs/guides/envoy.md, with clusters that do not follow the
    // naming convention.
    let target = site.control_plane.address;
    let lines = format!(
        "node: {{locality: {{region: pop1}}}}\ncluster_manager:\n  load_stats_config:\n    api_type: GRPC\n    \
         grpc_services: [{{google_grpc: {{target_uri: '{target}', stat_prefix: rampmeter}}}}]\nstatic_resources:\n  clusters:\n"
    );
    let clusters = [
        ("legacy", site.east.address()),
        ("search", ([127, 0, 0, 1], 9).into()),
    ];
    let envoy = Envoy::start("old", &lines, &clusters).await.unwrap();
    let traffic = traffic([envoy.target()], 100.0);
    site.says(
        &["agents"],
        "reports only: this Envoy has not requested a runtime layer, so it applies no decisions; \
         unmapped clusters: search",
    )
    .await;

    site.east.behave(Behaviour::status(500));
    eventually("it opens by address", SOON, || async {
        settled(site.openings().await > 0)
    })
    .await;
    site.east.behave(Behaviour::ok());
    site.until(BreakerState::Closed).await;
    assert_eq!(next(&traffic, 50).await.failed, 0);

    let twin = site
        .envoy_with(
            "old",
            &site.rampctl(&["envoy", "bootstrap", "--pop", "pop0"]),
        )
        .await;
    site.says(&["agents"], "old-").await;
    drop(twin);
    let _lost = site
        .envoy_with(
            "lost",
            &site.rampctl(&["envoy", "bootstrap", "--pop", "pop7"]),
        )
        .await;
    site.says(&["agents"], "\"pop7\" is not a POP in the configuration")
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn over_tls_an_envoy_needs_a_join_token_and_its_revocation_ends_the_streams() {
    let site = Site::start_with(
        &["east", "west"],
        |file| file,
        ["--pki", "PKI", "--insecure"],
    )
    .await;
    let invitation = site.rampctl(&[
        "join", "create", "--pop", "pop1", "--ttl", "365d", "-o", "json",
    ]);
    let invitation: serde_json::Value = serde_json::from_str(&invitation).unwrap();
    let token = invitation["token"].as_str().unwrap();
    let ca = site.dir.path().join("pki/ca.pem");
    let bootstrap = site.rampctl(&[
        "envoy",
        "bootstrap",
        "--join",
        token,
        "--trusted-ca",
        ca.to_str().unwrap(),
    ]);

    let without: String = bootstrap
        .split_inclusive('\n')
        .filter(|line| !line.contains("authorization"))
        .collect();
    let _stranger = site.envoy_with("stranger", &without).await;
    site.says(&["agents"], "needs TLS and a join token").await;

    // The join token determines the POP, even if the bootstrap names another one.
    let envoy = site
        .envoy_with("a", &bootstrap.replace("pop1", "pop0"))
        .await;
    site.says(&["agents"], "a pop1 envoy/1.").await;
    site.rampctl(&[
        "override", EAST, "--mode", "open", "--for", "1h", "--reason", "test",
    ]);
    until_refusing(&envoy, true).await;
    site.rampctl(&[
        "revoke",
        "token",
        invitation["id"].as_str().unwrap(),
        "--reason",
        "test",
    ]);
    until_refusing(&envoy, false).await;
    site.says(&["agents"], "the token was revoked").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn bootstrap_names_what_is_wrong() {
    let site = Site::start(|file| file).await;
    for (words, error) in [
        (&[][..], "--pop <POP>"),
        (&["--pop", "a b"], "contains the invalid character ' '"),
        (&["--join", "rmj1.x"], "--trusted-ca <FILE>"),
        (
            &["--join", "secret", "--trusted-ca", "ca.pem"],
            "--join: not a valid token of this kind",
        ),
    ] {
        let output = site.try_rampctl(&[&["envoy", "bootstrap"], words].concat());
        let said = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && said.contains(error) && !said.contains("secret"),
            "{said}"
        );
    }
}
