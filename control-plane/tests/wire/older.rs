//! Tests what a control plane does with agents and fleet files of older releases.

use std::sync::Arc;

use control_plane::store::{ConfigRecord, ReplicaId, Store, memory::MemoryStore};
use fleet_config::features;
use rampmeter_api::v1::{self, config_service_client::ConfigServiceClient};

use crate::harness::{Replica, hello, soon};

const PLATFORM: &str = "pops: {p: {region_order: [r]}}\n";

fn service(name: &str, more: &str) -> String {
    format!(
        "services:\n  {name}:\n    routes: [{{path: /{name}}}]\n    \
         backends: {{r: {{endpoints: ['http://{name}']}}}}\n    {more}\n"
    )
}

/// Applies `text`, or else the earlier `revision`. Returns the warnings, or the error.
async fn apply(replica: &Replica, text: &str, revision: u64) -> Result<Vec<String>, String> {
    let mut request = v1::ChangeConfigRequest {
        revision,
        actor: "ana".to_owned(),
        ..Default::default()
    };
    if revision == 0 {
        let file = v1::ConfigFile {
            name: "next.yaml".to_owned(),
            text: text.to_owned(),
        };
        request.files.push(file);
    }
    let mut client = ConfigServiceClient::new(replica.channel().await);
    match client.change_config(request).await {
        Ok(response) => Ok(response.into_inner().warnings),
        Err(status) => Err(status.message().to_owned()),
    }
}

#[tokio::test]
async fn an_agent_from_before_the_last_release_is_told_to_upgrade() {
    let replica = Replica::alone(&format!("{PLATFORM}{}", service("a", ""))).await;
    for version in ["0.1.0", "0.2.0+features.7", "tower/0.2.0+features.7"] {
        let hello = v1::Hello {
            version: version.to_owned(),
            ..hello("old", "p")
        };
        let status = replica.try_agent(hello).await.err().expect(version);
        assert!(
            status
                .message()
                .ends_with("upgrade this agent to 0.3.0 or later"),
            "{status}"
        );
    }
}

#[tokio::test]
async fn agents_that_ignore_a_key_are_named_but_do_not_block_the_file() {
    let replica = Replica::alone(&format!("{PLATFORM}{}", service("a", ""))).await;
    let mut agents = Vec::new();
    for (name, version) in [
        ("old", "0.3.0+features.8".to_owned()),
        ("new", features::version_with_level("1")),
    ] {
        let hello = v1::Hello {
            version,
            ..hello(name, "p")
        };
        let connect = async || replica.try_agent(hello.clone()).await.ok();
        agents.push(soon("the agent connects", connect).await);
    }
    let file = format!("{PLATFORM}{}", service("a", "health_check: {port: 81}"));
    let expected = ["some agents ignore health_check.port of a until they are upgraded: old"];
    assert_eq!(apply(&replica, &file, 0).await.unwrap(), expected);
    let problems = replica.summary().await.problems;
    for sentence in expected {
        assert!(problems.iter().any(|one| one == sentence), "{problems:?}");
    }
    // A team is not warned about the services of others, which would fail its `--strict`.
    let team = service("b", "owner: b");
    assert_eq!(apply(&replica, &team, 0).await, Ok(Vec::new()));
}

#[tokio::test]
async fn an_empty_mode_is_rejected_only_where_it_is_new() {
    let with_mode = |mode: &str| {
        let breaker = format!("breaker:\n      mode: {mode}");
        format!("{PLATFORM}{}", service("a", &breaker))
    };
    let store = Arc::new(MemoryStore::new(ReplicaId::new("one")));
    let stored = ConfigRecord {
        revision: 1,
        yaml: with_mode(""),
        ..ConfigRecord::default()
    };
    store.put_config(0, stored, Vec::new()).await.unwrap();
    let replica = Replica::start("one", store, None).await;
    let changed = with_mode("") + "    retry: {}\n";
    apply(&replica, &changed, 0).await.unwrap();
    apply(&replica, &service("b", "owner: b"), 0).await.unwrap();
    let open = service("b", "owner: b\n    access:");
    let error = apply(&replica, &open, 0).await.unwrap_err();
    assert!(error.contains("services.b.access: has no value"), "{error}");

    apply(&replica, &with_mode("SHADOW"), 0).await.unwrap();
    let slip = with_mode("") + "    gzip: true\n";
    let error = apply(&replica, &slip, 0).await.unwrap_err();
    assert!(error.contains("next.yaml:7: "), "{error}");
    apply(&replica, "", 2).await.unwrap();
}
