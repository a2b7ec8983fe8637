use std::sync::Arc;

use super::*;
use crate::{
    decisions::config_changes::apply,
    plane::Plane,
    state::config,
    store::{ReplicaId, memory::MemoryStore},
};

#[tokio::test]
async fn a_file_that_means_what_is_in_force_is_no_problem_however_it_is_written() {
    let text = "pops: {p: {region_order: [r]}}\nservices:\n  pay:\n    routes: [{path_prefix: /}]\n    \
                backends: {r: {endpoints: [\"http://a\"]}}\n";
    let name = ReplicaId::new("one");
    let store = Arc::new(MemoryStore::new(name.clone()));
    let plane = Plane::new(name, store, "memory".to_owned());
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("fleet.yaml");
    std::fs::write(&path, text).expect("a file");
    let mut watched = WatchedFile::new(ConfigFile::read(&path).expect("valid"));
    watched.take(&plane).await;
    let with_comment = format!("# By hand.\n{text}");
    let other = text.replace("http://a", "http://b");
    let option = format!("{text}    breaker: {{latency_target: 1s}}\n");
    for (applied, has_problem) in [(with_comment, false), (other, true), (option, true)] {
        let applied = apply(&plane, &applied, "rampctl", "", 0, false).await;
        applied.expect("valid");
        watched.check(&plane).await;
        let problem = plane.config_file.borrow().problem.clone();
        assert_eq!(!problem.is_empty(), has_problem, "{problem}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_late_copy_changes_nothing_but_a_file_that_is_put_back_is_applied() {
    let file = |n: u8| {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices: {{s: {{routes: [{{path: /{n}}}], backends: {{r: {{endpoints: ['http://a']}}}}}}}}"
        )
    };
    let store = MemoryStore::new(ReplicaId::new("store"));
    let dir = tempfile::tempdir().expect("a directory");
    let mut replicas = ["a", "b"].map(|name| {
        let path = dir.path().join(name);
        let name = ReplicaId::new(name);
        std::fs::write(&path, file(1)).expect("a file");
        let plane = Plane::new(name.clone(), Arc::new(store.join(name)), String::new());
        plane.clock.set(Timestamp::default(), Duration::ZERO);
        (
            plane,
            WatchedFile::new(ConfigFile::read(&path).expect("valid")),
        )
    });
    for (at, saved, expected) in [
        (0, 1, 1),
        (1, 1, 1),
        (0, 2, 2),
        (0, 3, 3),
        (1, 2, 3),
        (1, 3, 3),
        (1, 2, 2),
        (1, 3, 3),
        (0, 2, 3),
    ] {
        let (plane, watched) = &mut replicas[at];
        std::fs::write(&watched.file.path, file(saved)).expect("a file");
        for _ in 0..2 {
            tokio::time::advance(CHECK_EVERY).await;
            watched.check(plane).await;
        }
        assert_eq!(
            plane.config().expect("a configuration").yaml,
            file(expected)
        );
        assert_eq!(
            plane.config_file.borrow().problem.is_empty(),
            saved == expected
        );
    }
}

#[tokio::test]
async fn a_file_is_taken_when_it_is_the_same_at_two_looks() {
    let file = |open: &str| {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices:\n  pay:\n    routes: [{{path_prefix: /}}]\n    \
             backends: {{r: {{endpoints: [\"http://a\"]}}}}\n    breaker: {{open_duration: {open}}}\n"
        )
    };
    let name = ReplicaId::new("one");
    let store = Arc::new(MemoryStore::new(name.clone()));
    let plane = Plane::new(name, store, "memory".to_owned());
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("fleet.yaml");
    let write = |text: &str| std::fs::write(&path, text).expect("a file");
    let before = file("1s");
    write(&before);
    let mut watched = WatchedFile::new(ConfigFile::read(&path).expect("valid"));
    let active = || plane.config().expect("a configuration").yaml.clone();
    watched.take(&plane).await;
    assert_eq!(active(), before);
    let next = file("2s");
    let half = next.split("    breaker").next().expect("a valid file, too");
    for (text, expected) in [
        (half, &before),
        (next.as_str(), &before),
        (next.as_str(), &next),
        ("", &next),
        (next.as_str(), &next),
    ] {
        write(text);
        watched.check(&plane).await;
        assert_eq!(&active(), expected);
        assert!(watched.refused.is_empty(), "{}", watched.refused);
    }
}

/// Returns a platform's fleet file with this capacity. The team `pay` has its own file if
/// `has_owners` is set.
fn platform(capacity: usize, has_owners: bool) -> String {
    let owners = if has_owners {
        "owners: {pay: {}}\n"
    } else {
        ""
    };
    format!(
        "pops: {{p: {{region_order: [r]}}}}\n{owners}services: {{shop: {{routes: [{{path: /}}], \
         backends: {{r: {{endpoints: ['http://a'], capacity_rps: {capacity}}}}}}}}}\n"
    )
}

/// Returns an operator's identity, so that changes do not count as coming from a file on disk.
fn ana() -> Caller {
    Caller {
        actor: "ana".to_owned(),
        ..Caller::default()
    }
}

async fn start(store: &MemoryStore, path: &Path, minute: u64) -> (Plane, WatchedFile) {
    let name = ReplicaId::new("one");
    let plane = Plane::new(name.clone(), Arc::new(store.join(name)), String::new());
    plane
        .clock
        .set(Timestamp::from_millis(minute * 60_000), Duration::ZERO);
    let mut watched = WatchedFile::new(ConfigFile::open(path));
    watched.take(&plane).await;
    watched.check(&plane).await;
    (plane, watched)
}

/// Applies more changes than the history keeps, and returns the last file.
async fn outlast_the_history(plane: &Plane, has_owners: bool) -> String {
    for capacity in 100..170 {
        tokio::time::advance(CHECK_EVERY).await;
        let applied = apply(
            plane,
            &platform(capacity, has_owners),
            "rampctl",
            ana(),
            0,
            false,
        )
        .await;
        applied.expect("valid");
    }
    plane.config().expect("a configuration").yaml.clone()
}

#[tokio::test(start_paused = true)]
async fn a_restart_never_applies_the_old_file_on_disk_again() {
    for (has_owners, loses_store) in [(false, false), (true, false), (false, true), (true, true)] {
        let mut store = MemoryStore::new(ReplicaId::new("store"));
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(&file, platform(50, has_owners)).expect("a file");
        let (plane, _) = start(&store, file.path(), 1).await;
        let expected = outlast_the_history(&plane, has_owners).await;
        let backup = ConfigRecord::from(&*plane.config().expect("a configuration"));
        assert!(config::is_plausible(&backup));

        if loses_store {
            store = MemoryStore::new(ReplicaId::new("store"));
        }
        let (restarted, mut watched) = start(&store, file.path(), 10).await;
        config::restore(&restarted, &backup).await;
        for _ in 0..2 {
            watched.check(&restarted).await;
        }
        let case = format!("owners: {has_owners}, store lost: {loses_store}");
        assert_eq!(
            restarted.config().expect("a configuration").yaml,
            expected,
            "{case}"
        );
        assert!(
            restarted.config_file.borrow().problem.contains("replaced"),
            "{case}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_file_that_was_applied_by_hand_before_it_reached_the_disk_is_remembered_too() {
    let store = MemoryStore::new(ReplicaId::new("store"));
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, platform(50, false)).expect("a file");
    let (plane, mut watched) = start(&store, file.path(), 1).await;
    let next = platform(60, false);
    apply(&plane, &next, "rampctl", ana(), 0, false)
        .await
        .expect("valid");
    std::fs::write(&file, next).expect("a file");
    for _ in 0..2 {
        watched.check(&plane).await;
    }
    let expected = outlast_the_history(&plane, false).await;
    let (restarted, _) = start(&store, file.path(), 10).await;
    assert_eq!(restarted.config().expect("a configuration").yaml, expected);
}

#[tokio::test(start_paused = true)]
async fn a_file_that_is_invalid_at_start_up_is_reported_and_its_repair_undoes_nothing() {
    let [old, stored, new] = [50, 60, 70].map(|capacity| platform(capacity, false));
    let misspelt = new.replace("routes", "rutes");
    for (broken, repaired, would_undo) in [
        (Some(&misspelt), &stored, false),
        (Some(&misspelt), &old, false),
        (None, &stored, false),
        (None, &new, true),
    ] {
        let store = MemoryStore::new(ReplicaId::new("store"));
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("fleet.yaml");
        std::fs::write(&path, &old).expect("a file");
        let (plane, _) = start(&store, &path, 1).await;
        let applied = apply(&plane, &stored, "rampctl", ana(), 0, false).await;
        applied.expect("valid");

        std::fs::remove_file(&path).expect("a file");
        if let Some(text) = broken {
            std::fs::write(&path, text).expect("a file");
        }
        let (plane, mut watched) = start(&store, &path, 10).await;
        assert!(*plane.config_rejected.borrow());
        refresh(&plane).await.expect("a store");
        for (text, active, is_rejected) in [
            (None, &stored, true),
            (Some("services: ["), &stored, true),
            (Some(repaired.as_str()), &stored, would_undo),
        ] {
            if let Some(text) = text {
                std::fs::write(&path, text).expect("a file");
            }
            for _ in 0..2 {
                watched.check(&plane).await;
            }
            assert_eq!(&plane.config().expect("a configuration").yaml, active);
            assert_eq!(*plane.config_rejected.borrow(), is_rejected);
            let problem = plane.config_file.borrow().problem.clone();
            assert_eq!(problem.contains("was rejected"), is_rejected, "{problem}");
        }
    }
}

#[tokio::test]
async fn a_new_file_at_the_start_keeps_teams_changes_but_does_not_undo_an_admins() {
    let platform = |total: u8| {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nowners: {{pay: {{}}}}\nservices: {{s: {{routes: [{{path: /}}], timeouts: {{total: {total}s}}, backends: {{r: {{endpoints: ['http://a']}}}}}}}}"
        )
    };
    let team = "owner: pay\nservices: {pay: {routes: [{path: /pay}], backends: {r: {endpoints: ['http://b']}}}}";
    let name = ReplicaId::new("one");
    let plane = Plane::new(
        name.clone(),
        Arc::new(MemoryStore::new(name)),
        String::new(),
    );
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("fleet.yaml");
    let start_with = async |total| {
        std::fs::write(&path, platform(total)).expect("a file");
        let mut watched = WatchedFile::new(ConfigFile::read(&path).expect("valid"));
        watched.check(&plane).await;
        watched
    };
    let total = || {
        plane
            .config()
            .expect("a configuration")
            .file
            .service("s")
            .timeouts
            .total
            .as_secs()
    };

    let mut watched = start_with(21).await;
    apply(&plane, team, "rampctl", ana(), 0, false)
        .await
        .expect("valid");
    watched.check(&plane).await;
    start_with(22).await;
    assert_eq!(total(), 22);

    // An admin goes back to settings that once agreed with the file.
    apply(&plane, &platform(21), "rampctl", ana(), 0, false)
        .await
        .expect("valid");
    let watched = start_with(23).await;
    assert!(
        watched.refused.contains("revision 4 by ana"),
        "{}",
        watched.refused
    );
    assert_eq!(total(), 21);
}

#[tokio::test(start_paused = true)]
async fn a_rejected_file_stays_rejected_when_another_replica_gets_the_corrected_one() {
    let file = |rule: &str, total: u8| {
        format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices: {{s: {{routes: [{{path: /}}], {rule} timeouts: {{total: {total}s}}, backends: {{r: {{endpoints: ['http://a']}}}}}}}}"
        )
    };
    let rule = "access: {allow: [10.0.0.0/8]},";
    let store = MemoryStore::new(ReplicaId::new("store"));
    let dir = tempfile::tempdir().expect("a directory");
    let mut replicas = ["a", "b"].map(|name| {
        let path = dir.path().join(name);
        let name = ReplicaId::new(name);
        std::fs::write(&path, file("", 21)).expect("a file");
        let plane = Plane::new(name.clone(), Arc::new(store.join(name)), String::new());
        plane.clock.set(Timestamp::default(), Duration::ZERO);
        (
            plane,
            WatchedFile::new(ConfigFile::read(&path).expect("valid")),
        )
    });
    for (plane, watched) in &mut replicas {
        watched.check(plane).await;
    }
    tokio::time::advance(CHECK_EVERY).await;
    apply(&replicas[0].0, &file(rule, 21), "rampctl", ana(), 0, false)
        .await
        .expect("valid");
    for (at, saved, total) in [
        (0, "", 21),
        (1, "", 21),
        (0, rule, 22),
        (1, "", 22),
        (1, rule, 22),
    ] {
        let (plane, watched) = &mut replicas[at];
        std::fs::write(&watched.file.path, file(saved, 22)).expect("a file");
        for _ in 0..2 {
            tokio::time::advance(CHECK_EVERY).await;
            refresh(plane).await.expect("the store is up");
            watched.check(plane).await;
        }
        assert_eq!(
            plane.config().expect("a configuration").yaml,
            file(rule, total)
        );
        assert_eq!(
            watched.refused.is_empty(),
            saved == rule,
            "{}",
            watched.refused
        );
    }
}
