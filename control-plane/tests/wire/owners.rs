//! Tests every API call with every kind of token, and concurrent configuration changes by different
//! owners.

use std::{
    collections::BTreeSet,
    sync::Arc,
    time::{Duration, SystemTime},
};

use control_plane::{
    Access, AccessOptions,
    store::{ReplicaId, memory::MemoryStore},
};
use futures_util::future::join_all;
use identity::{Authority, Claims, PersonToken, Role};
use serde_json::{Value, json};

use crate::{
    dashboard::call,
    harness::{Replica, soon},
};

const PLATFORM: &str = "pops: {p: {region_order: [east, west]}}\nowners: {pay: {}}";
const SHOP: &str = "owner: shop\nservices: {shop: {routes: [{path_prefix: /shop}, {path: /shop/private, headers: {x-a: private}, query: {b: private}, path_rewrite: /private}], request_headers: {set: {x-key: hush}}, backends: {west: {endpoints: ['http://shop']}}}}";
const PAY: &str = "owner: pay
services:
  pay: {routes: [{path_prefix: /pay, split: {pay-v2: 1%}}], failover: {interchangeable: true}, backends: {east: {endpoints: ['http://a', 'http://b']}, west: {endpoints: ['http://c']}}}
  pay-v2: {backends: {west: {endpoints: ['http://d']}}}";

/// The role and owner of the token for each column of [`CALLS`]. Every call concerns services owned
/// by `pay`.
const TOKENS: [(Role, &str); 7] = [
    (Role::Viewer, ""),
    (Role::Viewer, "pay"),
    (Role::Admin, "shop"),
    (Role::Operator, "pay"),
    (Role::Operator, ""),
    (Role::Admin, "pay"),
    (Role::Admin, ""),
];

/// The gRPC services whose calls are read-only and open to every token, unless `CALLS` lists them.
/// In `CALLS`, `+` means that the token may make the call.
const READERS: [&str; 5] = [
    "FleetService",
    "HistoryService",
    "HostService",
    "ShadowService",
    "TrafficService",
];
const CALLS: &str = r#"
+++++++ GetServiceSettings {"service": "shop"}
+++++++ GetConfig ListOwners GetUnrouted ListRollouts ListSplits ListRegions PredictLoss ListEndpointDrains ListStandbys ListWriteRegions ListRevocations GetCaller {}
-+-+-++ CheckConfig {"files": [PAY]}
-----++ ChangeConfig {"files": [CHANGED]}
---++++ RevertConfig {}
------+ RevertConfig {"revision": 1}
------+ ChangeConfig {"files": [PLATFORM, SHOP]}
-----++ ChangeConfig {"files": [CHANGED], "staged": true}
---++++ PauseRollout ResumeRollout AbortRollout {"reason": "x"}
-----++ ChangeConfig {"files": [CHANGED], "staged": true}
---++++ PromoteRollout {"reason": "x"}
---++++ StartDrill {"backend": "pay/east", "fault": "DRILL_FAULT_DEAD", "duration": "60s", "reason": "x"}
---++++ StopDrill {"id": DRILL, "reason": "x"}
---++++ OverrideBackend {"name": "pay/east", "mode": "MODE_SHADOW", "expiresIn": "60s", "reason": "x"}
---++++ ClearOverride {"name": "pay/east", "reason": "x"}
---++++ DrainRegion DrainMovableServices {"region": "east", "expiresIn": "60s", "reason": "x"}
---++++ ClearDrain {"region": "east", "reason": "x"}
---++++ DrainEndpoint {"endpoint": "a:80", "expiresIn": "60s", "reason": "x"}
---++++ ClearEndpointDrain {"endpoint": "a:80", "reason": "x"}
---++++ RollBackSplit ResumeSplit {"name": "pay-v2", "reason": "x"}
---++++ ApprovePlan {"service": "pay", "reason": "x"}
---++++ MoveWriteRegion {"service": "pay", "region": "west", "reason": "x"}
------+ ApplyConfig DropCandidate CreateToken CreateOwnerToken CreateJoinToken ListTokens Revoke LiftRevocation {}
------- Renew {}"#;

struct Site {
    replicas: Vec<Replica>,
    authority: Authority,
    _dir: tempfile::TempDir,
}

impl Site {
    async fn start(names: &[&str]) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let store = MemoryStore::new(ReplicaId::new("store"));
        for (name, text) in [
            ("fleet.yaml", PLATFORM),
            ("shop.yaml", SHOP),
            ("pay.yml", PAY),
        ] {
            std::fs::write(dir.path().join(name), text).expect("written");
        }
        let pki = dir.path().join(".pki");
        let mut replicas = Vec::new();
        for name in names {
            let options = AccessOptions {
                pki: Some(&pki),
                name,
                addresses: Vec::new(),
                listen: [127, 0, 0, 1].into(),
                // The test client has no TLS, but every call has a token.
                is_insecure: true,
            };
            let store = Arc::new(store.join(ReplicaId::new(name)));
            let access = Access::open(options).expect("an authority");
            let replica = Replica::start_with(name, store, Some(dir.path()), access).await;
            soon("it is ready", async || {
                crate::ports::send(replica.http, "GET /readyz HTTP/1.0\r\n\r\n")
                    .await
                    .contains(" 200 ")
                    .then_some(())
            })
            .await;
            replicas.push(replica);
        }
        let read = |name: &str| std::fs::read_to_string(pki.join(name)).expect("made");
        Self {
            replicas,
            authority: Authority::open(&read("ca.pem"), &read("ca.key")).expect("it fits"),
            _dir: dir,
        }
    }

    fn token(&self, (role, owner): (Role, &str)) -> String {
        let token = PersonToken::new("ana", role, SystemTime::now() + Duration::from_hours(1));
        token
            .sign_for(
                &Vec::from_iter(owner.split_terminator(',').map(str::to_owned)),
                &self.authority,
            )
            .expect("signed")
    }

    /// Makes a call, checks its HTTP status and returns its response.
    async fn expect(
        &self,
        status: u16,
        replica: usize,
        who: (Role, &str),
        name: &str,
        body: &Value,
    ) -> Value {
        let (actual, answer) = self.call(replica, who, name, body).await;
        assert_eq!(actual, status, "{name} by {who:?}: {answer}");
        answer
    }

    async fn active_file(&self, replica: usize) -> String {
        self.expect(200, replica, TOKENS[6], "GetConfig", &json!({}))
            .await["yaml"]
            .to_string()
    }

    async fn call(
        &self,
        replica: usize,
        who: (Role, &str),
        name: &str,
        body: &Value,
    ) -> (u16, Value) {
        let (service, _) = methods().find(|(_, method)| method == name).expect(name);
        call(
            self.replicas[replica].http,
            &format!("/rampmeter.v1.{service}/{name}"),
            &[&format!("authorization: Bearer {}", self.token(who))],
            body,
        )
        .await
    }
}

fn methods() -> impl Iterator<Item = (String, String)> {
    let services = rampmeter_api::json::pool().services();
    services.flat_map(|service| {
        Vec::from_iter(
            service
                .methods()
                .map(|method| (service.name().to_owned(), method.name().to_owned())),
        )
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn every_call_is_open_to_just_these_tokens() {
    let site = Site::start(&["one"]).await;
    let mut drill = Value::Null;
    let readers = String::from_iter(
        methods()
            .filter(|(service, _)| READERS.contains(&service.as_str()))
            .map(|(_, name)| name + " "),
    );
    // These calls need an agent's certificate or a join token, so they are not tested here.
    let mut tried = BTreeSet::from(["Connect", "Join", "Survey"].map(str::to_owned));
    for line in format!("+++++++ {readers}{{}}{CALLS}").lines() {
        let (head, body) = line.split_at(line.find('{').unwrap());
        let files = [
            ("PLATFORM", PLATFORM),
            ("SHOP", SHOP),
            ("PAY", PAY),
            ("CHANGED", &PAY.replace("1%", "2%")),
        ];
        let body = files.iter().fold(
            body.replace("DRILL,", &format!("{drill},")),
            |body, (name, text)| body.replace(name, &json!({"text": text}).to_string()),
        );
        for name in head.split_whitespace().skip(1) {
            tried.insert(name.to_owned());
            for (who, may) in TOKENS.into_iter().zip(head.chars()) {
                let (status, answer) = site.call(0, who, name, &body.parse().unwrap()).await;
                assert_eq!(
                    ![401, 403].contains(&status),
                    may == '+',
                    "{name} by {who:?}: {answer}"
                );
                assert!(
                    who == TOKENS[6] || !answer.to_string().contains("hush"),
                    "{name} by {who:?}: {answer}"
                );
                assert!(
                    who == TOKENS[6] || who.1 == "shop" || !answer.to_string().contains("private"),
                    "{name} by {who:?}: {answer}"
                );
                drill = answer.pointer("/drill/id").cloned().unwrap_or(drill);
            }
        }
    }
    assert_eq!(tried, methods().map(|(_, name)| name).collect());
}

#[tokio::test(flavor = "multi_thread")]
async fn only_its_owner_and_admins_see_a_routes_conditions() {
    let site = Site::start(&["one"]).await;
    let owner = (Role::Admin, "shop");
    for (text, staged) in [("private2", false), ("private3", true)] {
        let change = json!({"files": [{"text": SHOP.replace("private", text)}], "staged": staged});
        let response = site.expect(200, 0, owner, "ChangeConfig", &change).await;
        assert!(response["changes"].to_string().contains(text), "{response}");
    }
    let shop = json!({"service": "shop"});
    for (name, body, has_routes) in [
        ("GetConfig", json!({}), true),
        ("GetConfig", json!({"revision": 1}), true),
        ("GetServiceSettings", shop.clone(), true),
        ("ListRoutes", shop, true),
        ("ListRoutes", json!({"filter": "priv"}), true),
        ("ListServices", json!({}), true),
        ("GetService", json!({"name": "shop"}), true),
        ("ListEvents", json!({}), false),
        ("ListRollouts", json!({}), false),
        ("GetFleet", json!({}), false),
    ] {
        for who in TOKENS.into_iter().chain([(Role::Viewer, "shop")]) {
            let text = site.expect(200, 0, who, name, &body).await.to_string();
            let may_see = has_routes && (who == TOKENS[6] || who.1 == "shop");
            assert_eq!(
                text.contains("private"),
                may_see,
                "{name} by {who:?}: {text}"
            );
        }
    }
    // Neither an operator's revert nor another team's probe shows them.
    let reverted = site
        .expect(200, 0, TOKENS[4], "RevertConfig", &json!({"reason": "x"}))
        .await;
    assert!(
        reverted["changes"].to_string().contains("routes.[1]"),
        "{reverted}"
    );
    assert!(!reverted.to_string().contains("private"), "{reverted}");
    let probe = async |regex: &str| {
        let route = format!("[{{hosts: [a.test], path_regex: '{regex}'}}, {{path_prefix: /pay,");
        let files = json!({"files": [{"text": PAY.replace("[{path_prefix: /pay,", &route)}]});
        site.call(0, TOKENS[1], "CheckConfig", &files).await
    };
    assert_eq!(probe("/sh.*").await, probe("/sx.*").await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limited_token_does_not_pass_for_a_full_one() {
    let site = Site::start(&["one"]).await;
    let limited = site.token((Role::Admin, "pay"));
    // Older control planes parse only this token format, so they must fail to read an owner-limited
    // token.
    assert!(
        PersonToken::unchecked(&limited).is_err()
            && PersonToken::unchecked(&limited.replacen("rmo1", PersonToken::KIND, 1)).is_err()
    );
    let drain = json!({"region": "west", "expiresIn": "60s", "reason": "x", "breakGlass": true});
    assert_eq!(
        site.call(0, (Role::Operator, "shop"), "DrainRegion", &drain)
            .await
            .1["services"],
        json!(["shop"])
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_ends_its_own_rollout_but_not_that_of_another() {
    let site = Site::start(&["one", "two"]).await;
    let pay = (Role::Admin, "pay");
    let shop = (Role::Admin, "shop");
    let change = |text: &str, staged: bool| json!({"files": [{"text": text}], "staged": staged});
    let reason = json!({"reason": "x"});
    for (who, call, body) in [
        (pay, "ChangeConfig", change(&PAY.replace("1%", "2%"), false)),
        (
            shop,
            "ChangeConfig",
            change(&SHOP.replace("hush", "new"), true),
        ),
        (shop, "PauseRollout", reason.clone()),
    ] {
        let (status, answer) = site.call(0, who, call, &body).await;
        assert_eq!(status, 200, "{call}: {answer}");
    }
    let urgent = change(&PAY.replace("1%", "3%"), false);
    for (replica, call, body) in [(0, "ChangeConfig", &urgent), (1, "RevertConfig", &reason)] {
        site.expect(200, replica, pay, call, body).await;
    }
    site.expect(403, 1, pay, "AbortRollout", &reason).await;
    site.expect(200, 1, shop, "PromoteRollout", &reason).await;
    let active = site.active_file(1).await;
    assert!(
        active.contains("2%") && !active.contains("hush"),
        "{active}"
    );

    // A team's urgent change replaces its own rollout.
    site.expect(200, 0, shop, "ChangeConfig", &change(SHOP, true))
        .await;
    site.expect(
        200,
        0,
        shop,
        "ChangeConfig",
        &change(&SHOP.replace("hush", "newer"), false),
    )
    .await;
    soon("the rollout is superseded", async || {
        let listed = site.expect(200, 0, shop, "ListRollouts", &json!({})).await;
        (listed["rollouts"][0]["state"] == "ROLLOUT_STATE_SUPERSEDED").then_some(())
    })
    .await;

    let defaults = change(&platform_with("defaults: {gzip: true}"), true);
    site.expect(200, 0, TOKENS[6], "ChangeConfig", &defaults)
        .await;
    site.expect(200, 0, TOKENS[6], "PauseRollout", &reason)
        .await;
    for replica in [0, 1] {
        for (call, body) in [("ChangeConfig", &urgent), ("RevertConfig", &reason)] {
            let answer = site.expect(403, replica, pay, call, body).await;
            assert!(answer.to_string().contains("would end rollout"), "{answer}");
        }
    }
}

/// Returns the platform's file with one more section.
fn platform_with(section: &str) -> String {
    format!(
        "{}\n{section}",
        PLATFORM.replace("pay: {}", "pay: {}, shop: {}")
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_that_must_use_stages_can_still_revert_its_own_last_change() {
    let site = Site::start(&["one"]).await;
    let [pay, shop] = ["pay", "shop"].map(|owner| (Role::Admin, owner));
    let change = |text: &str, staged: bool| json!({"files": [{"text": text}], "staged": staged});
    let reason = json!({"reason": "x"});
    for (who, text) in [
        (pay, PAY.replace("1%", "2%")),
        (shop, SHOP.replace("hush", "later")),
        (
            TOKENS[6],
            platform_with("defaults: {gzip: true}\nrollout: {required: true}"),
        ),
    ] {
        site.expect(200, 0, who, "ChangeConfig", &change(&text, false))
            .await;
    }
    site.expect(200, 0, shop, "ChangeConfig", &change(SHOP, true))
        .await;
    for (who, call, body) in [
        (pay, "ChangeConfig", &change(PAY, false)),
        (shop, "PromoteRollout", &reason),
    ] {
        let answer = site.expect(403, 0, who, call, body).await;
        assert!(answer.to_string().contains("rollout.required"), "{answer}");
    }
    site.expect(200, 0, (Role::Operator, "pay"), "RevertConfig", &reason)
        .await;
    let active = site.active_file(0).await;
    assert!(
        ["1%", "later", "gzip"]
            .iter()
            .all(|kept| active.contains(kept)),
        "{active}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn teams_that_apply_at_once_through_two_replicas_lose_nothing() {
    let site = &Site::start(&["one", "two"]).await;
    let apply = async |nth: usize| {
        let owner = format!("team{nth}");
        let body = json!({"files": [{"text": SHOP.replace("shop", &owner)}]});
        let (status, answer) = site
            .call(nth % 2, (Role::Admin, &owner), "ChangeConfig", &body)
            .await;
        assert_eq!(status, 200, "{answer}");
    };
    join_all((0..12).map(apply)).await;
    soon("all are there", async || {
        (site.call(0, TOKENS[0], "ListOwners", &json!({})).await.1["owners"]
            .as_array()?
            .len()
            == 14)
            .then_some(())
    })
    .await;
}
