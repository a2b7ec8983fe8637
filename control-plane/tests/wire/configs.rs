//! Tests that a fleet file is either applied completely or rejected completely.

use std::sync::Arc;

use control_plane::store::{ReplicaId, memory::MemoryStore};
use rampmeter_api::v1::{self, BreakerState, EventKind, connect_response::Message as Down};
use tonic::Code;

use crate::harness::soon;
use crate::{
    harness::{Agent, EAST, FLEET, Replica},
    ports::get,
};

fn without_west() -> String {
    let lines = FLEET.lines().filter(|l| !l.contains("us-west:"));
    lines.map(|l| l.replace(", us-west]", "]") + "\n").collect()
}

fn apply(yaml: &str) -> v1::ApplyConfigRequest {
    v1::ApplyConfigRequest {
        yaml: yaml.to_owned(),
        ..Default::default()
    }
}

async fn revision(agent: &mut Agent) -> u64 {
    agent
        .find(|down| match down {
            Down::Config(config) => Some(config.revision),
            _ => None,
        })
        .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_file_reaches_the_agents_and_removes_what_it_drops() {
    let replica = Replica::alone(FLEET).await;
    let mut agent = replica.agent("a", "fra1").await;
    assert_eq!(revision(&mut agent).await, 1);
    agent.state("pay/us-west", BreakerState::Closed).await;
    std::fs::write(replica.file(), without_west()).expect("a file");
    // The new configuration and the backend's removal may arrive in either order.
    let mut revision = 0;
    let mut removed = Vec::new();
    let both = agent.find(|down| {
        match down {
            Down::Config(config) => revision = config.revision,
            Down::Decisions(decisions) => removed.extend_from_slice(&decisions.removed),
            _ => {}
        }
        (revision == 2 && !removed.is_empty()).then(|| removed.clone())
    });
    assert_eq!(both.await, ["pay/us-west"]);
    let request = v1::GetBackendRequest {
        name: "pay/us-west".into(),
    };
    let gone = replica
        .fleet()
        .await
        .get_backend(request)
        .await
        .expect_err("gone");
    assert_eq!(gone.code(), Code::NotFound);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bad_change_is_refused_with_every_error_and_the_old_one_stays() {
    let replica = Replica::alone(FLEET).await;
    let bad = FLEET.replace("open_duration: 500ms", "open_duration: soon, colour: red");
    std::fs::write(replica.file(), bad).expect("a file");
    let refused = soon("the refusal is an event", async || {
        let events = replica.events("").await;
        events
            .into_iter()
            .find(|e| e.kind() == EventKind::ConfigRefused)
    })
    .await;
    for word in ["open_duration", "soon", "colour"] {
        assert!(
            refused.summary.contains(word),
            "{word} is missing in {}",
            refused.summary
        );
    }
    let running = replica
        .operator()
        .await
        .get_config(v1::GetConfigRequest::default())
        .await;
    let running = running.expect("an answer").into_inner();
    assert_eq!((running.revision, running.yaml.as_str()), (1, FLEET));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_metric_shows_for_how_long_the_file_is_refused_or_out_of_reach() {
    let replica = Replica::alone(FLEET).await;
    let file = replica.file();
    let becomes = async |value: u8| {
        let line = format!("\nrampmeter_control_config_refused {value}\n");
        soon("the metric changes", async || {
            let page = get(replica.http, "/metrics").await;
            page.contains(&line).then_some(())
        })
        .await;
    };
    becomes(0).await;
    std::fs::write(&file, "services: soon").expect("a file");
    becomes(1).await;
    std::fs::write(&file, FLEET).expect("a file");
    becomes(0).await;
    std::fs::remove_file(&file).expect("it is there");
    becomes(1).await;
    std::fs::write(&file, FLEET).expect("a file");
    becomes(0).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_that_would_cut_agents_off_gets_a_warning() {
    let replica = Replica::alone(FLEET).await;
    let mut agent = replica.agent("a", "fra1").await;
    agent.state(EAST, BreakerState::Closed).await;
    let mut operator = replica.operator().await;
    let mut check = async |yaml: &str| {
        let check = v1::ApplyConfigRequest {
            validate_only: true,
            ..apply(yaml)
        };
        let checked = operator.apply_config(check).await;
        checked.expect("an answer").into_inner().warnings
    };
    let renamed = FLEET.replace("fra1", "fra2");
    let warnings = soon("the agent is known", async || {
        Some(check(&renamed).await).filter(|warnings| !warnings.is_empty())
    });
    let warnings = warnings.await;
    assert!(
        warnings.len() == 1 && warnings[0].starts_with("1 connected agent is in POP fra1, "),
        "{warnings:?}"
    );
    assert_eq!(check(&without_west()).await, [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_operator_sees_what_would_change_before_it_does() {
    let replica = Replica::alone(FLEET).await;
    replica
        .agent("a", "fra1")
        .await
        .state(EAST, BreakerState::Closed)
        .await;
    let mut operator = replica.operator().await;
    let check = v1::ApplyConfigRequest {
        validate_only: true,
        ..apply(&without_west())
    };
    let answer = operator
        .apply_config(check)
        .await
        .expect("valid")
        .into_inner();
    assert_eq!((answer.revision, answer.applied), (1, false));
    assert!(
        answer.changes.iter().any(|c| c.contains("us-west")),
        "{answer:?}"
    );
    let stale = v1::ApplyConfigRequest {
        expected_revision: 7,
        ..apply(&without_west())
    };
    let refused = operator.apply_config(stale).await.expect_err("stale");
    assert_eq!(refused.code(), Code::Aborted);
    assert!(
        refused
            .message()
            .contains("the active revision is 1, not 7"),
        "{refused}"
    );
    let answer = operator
        .apply_config(apply(&without_west()))
        .await
        .expect("valid")
        .into_inner();
    assert_eq!((answer.revision, answer.applied), (2, true));
    let again = operator
        .apply_config(apply(&without_west()))
        .await
        .expect("valid")
        .into_inner();
    assert_eq!(
        (again.revision, again.applied),
        (2, false),
        "the same file changes nothing"
    );
    let refused = operator
        .apply_config(apply("pops: ["))
        .await
        .expect_err("malformed");
    assert_eq!(refused.code(), Code::InvalidArgument);
}

#[tokio::test(flavor = "multi_thread")]
async fn changes_are_kept_with_actor_and_reason_and_so_are_earlier_files() {
    let replica = Replica::alone(FLEET).await;
    soon("revision 1", async || config(&replica).await).await;
    let mut operator = replica.operator().await;
    let change = v1::ApplyConfigRequest {
        actor: "ana".into(),
        reason: "INC-42: us-west is gone".into(),
        ..apply(&without_west())
    };
    operator.apply_config(change).await.expect("valid");
    let of = |revision| v1::GetConfigRequest { revision };
    let before = operator.get_config(of(1)).await.expect("kept").into_inner();
    assert_eq!((before.revision, before.yaml.as_str()), (1, FLEET));
    let again = v1::ApplyConfigRequest {
        actor: "ben".into(),
        ..apply(&before.yaml)
    };
    operator.apply_config(again).await.expect("valid");
    let now = operator.get_config(of(0)).await.expect("there is one");
    let changes = now.into_inner().changes;
    let kept: Vec<_> = changes
        .iter()
        .map(|c| (c.revision, c.actor.as_str(), c.reason.as_str()))
        .collect();
    let why = "INC-42: us-west is gone";
    assert_eq!(kept, [(3, "ben", ""), (2, "ana", why), (1, "", "")]);
    assert!(changes[2].source.starts_with("file:"), "{changes:?}");
    let replicas = changes.iter().map(|change| change.replica.as_str());
    assert!(replicas.eq(["", "", "one"]), "{changes:?}");
    assert!(changes[1].actor_address.starts_with("127.0.0.1:"));
    let unknown = operator.get_config(of(9)).await.expect_err("not kept");
    assert_eq!(unknown.code(), Code::NotFound);
    let events = replica.events("").await;
    let applied: Vec<_> = events
        .iter()
        .filter(|e| e.kind() == EventKind::ConfigApplied)
        .collect();
    assert_eq!(
        (applied[1].actor.as_str(), applied[1].actor_reason.as_str()),
        ("ana", why)
    );
    for (event, words) in [
        (
            applied[0],
            "revision 3, which is the same as revision 1, was applied by ben: ~ ",
        ),
        (
            applied[1],
            "revision 2 was applied by ana (INC-42: us-west is gone): ~ ",
        ),
        (applied[2], "revision 1 was applied from file:"),
    ] {
        assert!(event.summary.starts_with(words), "{}", event.summary);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backend_is_closed_since_it_is_configured_whatever_else_changes() {
    let replica = Replica::alone(FLEET).await;
    soon("revision 1", async || config(&replica).await).await;
    let since = async |name| replica.backend(name).await.state_time.expect("set");
    let time = |time: prost_types::Timestamp| (time.seconds, time.nanos);
    let east = since(EAST).await;
    let west = since("pay/us-west").await;
    let mut operator = replica.operator().await;
    for yaml in [&without_west(), FLEET] {
        operator.apply_config(apply(yaml)).await.expect("valid");
    }
    assert_eq!(since(EAST).await, east);
    let again = since("pay/us-west").await;
    assert!(time(again) > time(west), "{again:?}, {west:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_a_file_agents_wait_for_one_to_be_applied() {
    let store = Arc::new(MemoryStore::new(ReplicaId::new("bare")));
    let replica = Replica::start("bare", store, None).await;
    let refused = replica
        .fleet()
        .await
        .list_services(v1::ListServicesRequest {})
        .await;
    let refused = refused.expect_err("nothing to list");
    assert!(
        refused.message().contains("`rampctl apply -f FILE`"),
        "{refused}"
    );
    let mut agent = replica.agent("a", "fra1").await;
    let mut stranger = replica.agent("b", "mars").await;
    replica
        .operator()
        .await
        .apply_config(apply(FLEET))
        .await
        .expect("valid");
    agent.state(EAST, BreakerState::Closed).await;
    let away = stranger.go_away().await;
    assert!(away.reason.contains("mars"), "{}", away.reason);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_old_file_at_a_start_does_not_undo_a_newer_configuration() {
    let store = MemoryStore::new(ReplicaId::new("one"));
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("fleet.yaml");
    std::fs::write(&file, FLEET).expect("a file");
    let first = Replica::start("one", Arc::new(store.clone()), Some(&file)).await;
    soon("revision 1", async || {
        config(&first).await.filter(|c| c.revision == 1)
    })
    .await;
    first
        .operator()
        .await
        .apply_config(apply(&without_west()))
        .await
        .expect("valid");
    // Another replica starts with the file that was replaced.
    let second = Replica::start(
        "two",
        Arc::new(store.join(ReplicaId::new("two"))),
        Some(&file),
    )
    .await;
    let running = soon("a configuration", async || config(&second).await).await;
    assert_eq!((running.revision, running.yaml), (2, without_west()));
    // The outdated file is rejected, and this is reported in events, status and metrics.
    let problem =
        "is revision 1, which has since been replaced: update the file to match `rampctl config`";
    let event = soon("it is an event", async || {
        let events = second.events("").await.into_iter();
        let mut refused = events.filter(|e| e.kind() == EventKind::ConfigRefused);
        refused.next().map(|event| event.summary)
    });
    let stays = format!("{problem}; revision 2 stays active");
    assert!(event.await.contains(&stays));
    soon("status and metric show it", async || {
        let problems = second.summary().await.problems;
        let line = format!("the fleet file {} on one, two {problem}", file.display());
        let shown = Vec::from_iter(problems.iter().filter(|p| p.contains("the fleet file")));
        let page = get(second.http, "/metrics").await;
        (shown == [&line] && page.contains("\nrampmeter_control_config_file_differs 1\n"))
            .then_some(())
    })
    .await;
    // A new file that has the manual change too becomes a revision, and reaches both replicas.
    let news = without_west().replace("ramp_duration: 1s", "ramp_duration: 2s");
    std::fs::write(&file, &news).expect("a file");
    for replica in [&first, &second] {
        soon("revision 3", async || {
            config(replica)
                .await
                .filter(|c| c.revision == 3 && c.yaml == news)
        })
        .await;
    }
    let events = first.events("").await;
    let undone = "(replacing revision 2, which unnamed operator applied manually)";
    let is_undone =
        |e: &v1::Event| e.kind() == EventKind::ConfigApplied && e.summary.contains(undone);
    assert!(events.iter().any(is_undone), "{events:?}");
}

/// Returns a fleet file with the service `web`, and also the service `pay` if `pay` is set.
fn fleet(pay: bool, web_open: &str) -> String {
    let web = format!(
        "  web:\n    routes: [{{path_prefix: /web}}]\n    breaker: {{open_duration: {web_open}}}\n    \
         backends: {{us-east: {{endpoints: [\"http://127.0.0.1:8082\"]}}}}\n"
    );
    if pay {
        FLEET.to_owned() + &web
    } else {
        FLEET.split("  pay:").next().expect("POPs").to_owned() + &web
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_service_with_callers_goes_only_if_an_operator_confirms_or_drains_it() {
    let replica = Replica::alone(&fleet(true, "1s")).await;
    let mut agent = replica.agent("a", "fra1").await;
    agent.state(EAST, BreakerState::Closed).await;
    let _callers = agent.wants(
        "pay",
        v1::ByPriority {
            normal: 20.0,
            ..v1::ByPriority::default()
        },
    );
    tokio::spawn(async move { while let Ok(Some(_)) = agent.next().await {} });
    let mut operator = replica.operator().await;
    let gone = v1::ApplyConfigRequest {
        validate_only: true,
        ..apply(&fleet(false, "2s"))
    };
    let warned = soon("callers are seen", async || {
        let answer = operator.apply_config(gone.clone()).await.expect("valid");
        answer.into_inner().warnings.into_iter().next()
    });
    let warned = warned.await;
    assert!(warned.starts_with("the file removes pay ("), "{warned}");
    let small = fleet(true, "1s").replace("8080\"]", "8080\"], capacity_rps: 2");
    let small = v1::ApplyConfigRequest {
        validate_only: true,
        ..apply(&small.replace("8081\"]", "8081\"], capacity_rps: 1"))
    };
    soon("too small a capacity is a warning", async || {
        let answer = operator.apply_config(small.clone()).await.expect("valid");
        let warnings = answer.into_inner().warnings;
        let expected = "but its capacity_rps values add up to 3: the excess will be shed";
        warnings.iter().any(|w| w.ends_with(expected)).then_some(())
    })
    .await;
    let refused = operator.apply_config(apply(&fleet(false, "2s"))).await;
    let refused = refused.expect_err("callers use it");
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert!(refused.message().contains("--break-glass"), "{refused}");

    // When the same change comes from the file on disk, the service is kept and the rest of the
    // change is applied.
    std::fs::write(replica.file(), fleet(false, "2s")).expect("a file");
    let applied = soon("the rest applies", async || {
        config(&replica).await.filter(|c| c.revision == 2)
    });
    let applied = applied.await.yaml;
    let read = fleet_config::model::Fleet::parse(&applied, "it").expect("valid");
    assert_eq!(read.services.len(), 2, "{applied}");
    assert!(applied.contains("open_duration: 2s"), "{applied}");
    soon("an event and a problem name it", async || {
        let events = replica.events("").await;
        let refused = events
            .iter()
            .find(|e| e.kind() == EventKind::ConfigRefused)?;
        let problems = replica.summary().await.problems;
        let shown = problems.iter().any(|p| p.contains("removes pay ("));
        (shown && refused.summary.contains("would remove pay (")).then_some(())
    })
    .await;

    for region in ["us-east", "us-west"] {
        let drain = v1::DrainRegionRequest {
            region: region.into(),
            service: "pay".into(),
            reason: "it moves out".into(),
            expires_in: Some(prost_types::Duration {
                seconds: 60,
                nanos: 0,
            }),
            break_glass: true,
            ..v1::DrainRegionRequest::default()
        };
        operator.drain_region(drain).await.expect("drained");
    }
    soon("then it goes by itself", async || {
        let now = config(&replica).await?;
        (now.revision == 3 && now.yaml == fleet(false, "2s")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn long_errors_arrive_whatever_their_letters() {
    let replica = Replica::alone(FLEET).await;
    let mut operator = replica.operator().await;
    let wrong: String = (0..40)
        .map(|n| format!("  служба-оплаты-и-возвратов-{n}: {{}}\n"))
        .collect();
    let refused = operator.apply_config(apply(&(FLEET.to_owned() + &wrong)));
    let refused = refused.await.expect_err("wrong names");
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
    assert!(refused.message().contains("служба"), "{refused}");
}

async fn config(replica: &Replica) -> Option<v1::GetConfigResponse> {
    let answer = replica
        .operator()
        .await
        .get_config(v1::GetConfigRequest::default())
        .await;
    answer.ok().map(tonic::Response::into_inner)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_at_the_cap_passes_through_all_parts_and_one_beyond_is_refused_by_name() {
    let replica = Replica::alone(FLEET).await;
    let mut agent = replica.agent("a", "fra1").await;
    assert_eq!(revision(&mut agent).await, 1);
    let cap = fleet_config::MAX_FILE_BYTES;
    let mut large = FLEET.replace("open_duration: 500ms", "open_duration: 700ms");
    while large.len() + 80 < cap {
        large.push_str(&format!("# {}\n", "x".repeat(77)));
    }
    large.push_str(&"#".repeat(cap - large.len()));
    let mut operator = replica
        .operator()
        .await
        .max_decoding_message_size(usize::MAX);
    let received = agent.find(|down| match down {
        Down::Config(config) if config.revision == 2 => Some(config.yaml.len()),
        _ => None,
    });
    // The agent must keep responding to heartbeats, because parsing the file can take seconds on a
    // busy machine.
    let (applied, received) = tokio::join!(operator.apply_config(apply(&large)), received);
    applied.expect("applied");
    assert_eq!(received, cap);
    let running = operator.get_config(v1::GetConfigRequest::default()).await;
    let running = running.expect("a file").into_inner();
    assert!(running.yaml == large, "the file comes back as it was");
    large.push('#');
    let refused = operator.apply_config(apply(&large)).await;
    let refused = refused.expect_err("too large");
    assert_eq!(refused.code(), Code::InvalidArgument);
    assert!(
        refused.message().contains("4194304"),
        "{}",
        refused.message()
    );
}
