//! Contract tests for events, the fleet file and change notifications.

use std::assert_matches;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use prost::Message;
use rampmeter_api::v1;
use test_support::{SOON, soon};
use tokio::time::timeout;

use super::Fixture;
use crate::store::{
    About, AccessRecord, Candidate, Commit, ConfigChange, ConfigRecord, EVENTS_KEPT, EventQuery,
    FILES_KEPT, Hint, Hints, JoinTokenUse, PutConfig, Revocation, Store,
    testing::{Sample, backend, marked},
};

pub(in crate::store) async fn events_are_listed_newest_first_in_pages(fixture: &impl Fixture) {
    let store = fixture.join("a").await;
    let mut all_of = vec![About::Fleet, About::Service(ServiceName::called("pay"))];
    all_of.extend((0..6).map(|n| About::Backend(backend(&format!("pay/r{n}")))));
    for n in 0..60 {
        let event = Bytes::from(format!("{n:03}"));
        let appended = store.append(all_of[n % 8].clone(), vec![event]).await;
        appended.expect("an append");
    }
    let everything = EventQuery::default;
    let all = list(&*store, everything(), 1_000).await;
    let expected: Vec<_> = (0..60).rev().map(|n| format!("{n:03}")).collect();
    let mut sorted = all.clone();
    sorted.sort_by(|a, b| b.cmp(a));
    assert_eq!(
        sorted, expected,
        "all are there, though one instant's may be swapped"
    );
    for limit in [1, 17, 60] {
        let pages = list(&*store, everything(), limit).await;
        assert_eq!(all, pages, "pages hold the same");
    }
    let of_service = EventQuery {
        service: Some(ServiceName::called("pay")),
        ..EventQuery::default()
    };
    let of_backend = EventQuery {
        backend: Some(backend("pay/r3")),
        ..EventQuery::default()
    };
    for (nth, query) in [(1, of_service), (5, of_backend)] {
        let of_one: Vec<_> = (0..60)
            .rev()
            .filter(|n| n % 8 == nth)
            .map(|n| format!("{n:03}"))
            .collect();
        for limit in [1, 3, 1_000] {
            assert_eq!(list(&*store, query.clone(), limit).await, of_one);
        }
    }
}

pub(in crate::store) async fn a_backends_events_push_out_only_its_own_and_no_start_of_an_outage(
    fixture: &impl Fixture,
) {
    let store = fixture.join("a").await;
    let append = async |name: &str, events: Vec<Bytes>| {
        let appended = store.append(About::Backend(backend(name)), events).await;
        appended.expect("an append");
    };
    // Use enough quiet backends that some share a key group with the busy one.
    for n in 0..600 {
        append(&format!("quiet/r{n}"), vec!["quiet".into()]).await;
    }
    let outage = v1::Event {
        from_state: v1::BreakerState::Closed.into(),
        to_state: v1::BreakerState::Open.into(),
        ..v1::Event::default()
    };
    append("pay/busy", vec![outage.encode_to_vec().into()]).await;
    for _ in 0..5 {
        append("pay/busy", vec!["what followed".into(); 300]).await;
    }
    let of_busy = EventQuery {
        backend: Some(backend("pay/busy")),
        ..EventQuery::default()
    };
    let of_busy = list(&*store, of_busy, 1_000).await;
    let kept = EVENTS_KEPT..=EVENTS_KEPT + EVENTS_KEPT / 10;
    assert!(kept.contains(&of_busy.len()), "{}", of_busy.len());
    assert_ne!(of_busy.last().map(String::as_str), Some("what followed"));
    let all = list(&*store, EventQuery::default(), 1_000).await;
    assert_eq!(all.iter().filter(|event| *event == "quiet").count(), 600);
}

async fn list(store: &dyn Store, mut query: EventQuery, limit: usize) -> Vec<String> {
    query.limit = limit;
    let mut events = Vec::new();
    loop {
        // Retry, because a page reads all key groups and may time out on a busy host.
        let page = soon("a page of events", || {
            let page = store.events(query.clone());
            async { page.await.ok() }
        });
        let page = page.await;
        assert!(page.events.len() <= limit);
        let text = |event: &Bytes| String::from_utf8_lossy(event).into_owned();
        events.extend(page.events.iter().map(text));
        let Some(next) = page.next else {
            return events;
        };
        let token = next.to_string().parse().expect("a token is a cursor");
        query.before = Some(token);
    }
}

pub(in crate::store) async fn the_fleet_file_is_changed_by_compare_and_set(fixture: &impl Fixture) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let file = |revision: u64, yaml: &str| ConfigRecord {
        revision,
        yaml: yaml.to_owned(),
        applied: Timestamp::from_millis(5),
        source: "fleet.yaml".to_owned(),
        digests: vec!["d1".to_owned(), "d0".to_owned()],
        candidate: Some(Candidate {
            yaml: format!("{yaml}, but stricter"),
            applied: Timestamp::from_millis(6),
            source: "candidate.yaml".to_owned(),
        }),
        changes: vec![ConfigChange {
            revision,
            actor: "ana".to_owned(),
            ..ConfigChange::default()
        }],
        backends_since: [("pay/us-east".to_owned(), Timestamp::from_millis(4))].into(),
    };
    assert_eq!(a.config().await, Ok(None));
    let event = || vec![Bytes::from("applied")];
    let put = a.put_config(0, file(1, "one"), event()).await;
    assert_eq!(put, Ok(PutConfig::Done));
    let again = a.put_config(0, file(1, "one"), event()).await;
    assert_eq!(again, Ok(PutConfig::Done), "a repetition is recognised");
    let late = b.put_config(0, file(1, "other"), event()).await;
    let current = Box::new(file(1, "one"));
    assert_eq!(late, Ok(PutConfig::Lost(Some(current))));
    let put = b.put_config(1, file(2, "two"), vec![]).await;
    assert_eq!(put, Ok(PutConfig::Done));
    assert_eq!(a.config().await, Ok(Some(file(2, "two"))));
    assert_eq!(list(&*a, EventQuery::default(), 10).await, ["applied"]);
}

pub(in crate::store) async fn earlier_fleet_files_are_kept_and_the_oldest_go_first(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let file = |revision: u64, bytes: usize| ConfigRecord {
        revision,
        yaml: "#".repeat(bytes),
        ..ConfigRecord::default()
    };
    let (files, bytes) = FILES_KEPT;
    let last = files as u64 + 2;
    for revision in 1..=last {
        let put = a.put_config(revision - 1, file(revision, revision as usize), vec![]);
        assert_eq!(put.await, Ok(PutConfig::Done));
    }
    assert_eq!(b.earlier_config(1).await, Ok(None), "one too many");
    assert_eq!(b.earlier_config(2).await, Ok(Some(file(2, 2))));
    assert_eq!(b.earlier_config(last).await, Ok(None), "it is in force");
    // Setting a candidate configuration changes the record but not its revision.
    let beside = ConfigRecord {
        candidate: Some(Candidate::default()),
        ..file(last, last as usize)
    };
    assert_eq!(
        a.put_config(last, beside, vec![]).await,
        Ok(PutConfig::Done)
    );
    assert_eq!(b.earlier_config(last).await, Ok(None));
    assert_eq!(b.earlier_config(2).await, Ok(Some(file(2, 2))));
    // Large files hit the size limit, so fewer of them are kept.
    for revision in last + 1..=last + 6 {
        let put = a.put_config(revision - 1, file(revision, bytes / 4 - 100), vec![]);
        assert_eq!(put.await, Ok(PutConfig::Done));
    }
    for (revision, kept) in [(last + 1, false), (last + 2, true), (last + 5, true)] {
        let found = b.earlier_config(revision).await.expect("an answer");
        assert_eq!(found.is_some(), kept, "revision {revision}");
    }
    assert_eq!(b.earlier_config(last).await, Ok(None));
}

pub(in crate::store) async fn revocations_are_changed_by_compare_and_set(fixture: &impl Fixture) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let at = |seconds| SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let record = |revision, subject: &str| {
        let revocation = Revocation {
            at: at(1_800_000_000),
            until: at(1_900_000_000),
            actor: "ana".to_owned(),
            reason: "stolen".to_owned(),
        };
        let used = JoinTokenUse {
            agents: ["edge-1".to_owned()].into(),
            until: at(1_900_000_000),
        };
        AccessRecord {
            revision,
            revocations: [(subject.to_owned(), revocation)].into(),
            join_tokens: [("3f2a".to_owned(), used)].into(),
        }
    };
    assert_eq!(a.access().await, Ok(None));
    assert_eq!(a.put_access(0, record(1, "agent/edge-1")).await, Ok(true));
    assert_eq!(b.put_access(0, record(1, "agent/edge-2")).await, Ok(false));
    assert_eq!(b.access().await, Ok(Some(record(1, "agent/edge-1"))));
    assert_eq!(b.put_access(1, record(2, "agent/edge-2")).await, Ok(true));
    assert_eq!(a.access().await, Ok(Some(record(2, "agent/edge-2"))));
}

pub(in crate::store) async fn hints_name_what_changed(fixture: &impl Fixture) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let name = backend("pay/us");
    let service = ServiceName::called("pay");
    let mut hints = [a.hints(), b.hints()];
    let done = name.commit(&*a, None, marked::<BackendName>(1), vec![]);
    assert_matches!(done.await, Ok(Commit::Done(_)));
    for hints in &mut hints {
        wait_for(hints, &Hint::Backend(name.clone())).await;
    }
    let done = service.commit(&*a, None, marked::<ServiceName>(1), vec![]);
    assert_matches!(done.await, Ok(Commit::Done(_)));
    for hints in &mut hints {
        wait_for(hints, &Hint::Service(service.clone())).await;
    }
    let put = b.put_config(
        0,
        ConfigRecord {
            revision: 1,
            ..ConfigRecord::default()
        },
        vec![],
    );
    assert_eq!(put.await, Ok(PutConfig::Done));
    for hints in &mut hints {
        wait_for(hints, &Hint::Config).await;
    }
    for (about, hint) in [
        (About::Fleet, Hint::Events),
        (About::Backend(name.clone()), Hint::Backend(name)),
        (About::Service(service.clone()), Hint::Service(service)),
    ] {
        let event = vec![Bytes::from("e")];
        a.append(about, event).await.expect("an append");
        for hints in &mut hints {
            wait_for(hints, &hint).await;
        }
    }
    let mut usage = b.usage_hints();
    a.hint_usage().await.expect("a hint");
    wait_for(&mut usage, &Hint::Everything).await;
}

pub(in crate::store) async fn wait_for(hints: &mut Hints, wanted: &Hint) {
    let found = async { while hints.next().await != *wanted {} };
    let in_time = timeout(SOON, found).await;
    assert!(in_time.is_ok(), "no hint of {wanted:?}");
}
