use fleet_config::files::File;
use tokio::time::sleep;

use super::*;
use crate::{
    decisions::{
        config_changes::{Change, ChangeError, Patience, apply},
        rollouts,
    },
    plane::Plane,
    state::events::Caller,
    store::{ReplicaId, memory::MemoryStore},
};

/// Returns a replica without agents, whose rollouts last until it is 30 s old, and then pass at once.
async fn replica() -> Arc<Plane> {
    let name = ReplicaId::new("one");
    let store = Arc::new(MemoryStore::new(name.clone()));
    let plane = Arc::new(Plane::new(name, store, "memory".to_owned()));
    let file = "pops: {p: {region_order: [r]}}\nrollout: {}\nservices:\n  \
                site: {routes: [{path: /}], backends: {r: {endpoints: ['http://site']}}}";
    let applied = apply(plane.as_ref(), file, "test", "", 0, false).await;
    applied.expect("valid");
    tokio::spawn(rollouts::run(Arc::clone(&plane)));
    plane
}

/// Returns the change number `nth`, in which a team sets its service's port to that number.
fn change(team: usize, nth: usize, polls: bool) -> Change {
    let text = format!(
        "owner: t{team}\nservices:\n  s{team}:\n    routes: [{{path: /{team}}}]\n    \
         backends: {{r: {{endpoints: ['http://s{team}:{}']}}}}",
        1000 + nth
    );
    Change {
        files: vec![File::new("team.yaml", text)],
        source: nth.to_string(),
        caller: Caller {
            actor: format!("t{team}"),
            ..Caller::default()
        },
        only: Some([format!("t{team}")].into()),
        patience: Patience {
            timeout: Some(Duration::from_secs(10)),
            queue_key: u64::from(polls),
            no_wait: false,
        },
        ..Change::default()
    }
}

/// Submits a change as `rampctl` does, and returns the ID of its rollout.
async fn submit(plane: Arc<Plane>, change: Change) -> String {
    let is_running = |id: &str| running(plane.as_ref()).iter().any(|one| one.id == id);
    loop {
        match change.clone().make(plane.as_ref()).await {
            Ok(changed) => return changed.rollout.expect("a rollout").id,
            Err(ChangeError::Queued(..)) => sleep(Duration::from_secs(1)).await,
            Err(ChangeError::Busy(id)) => {
                while is_running(&id) {
                    sleep(Duration::from_millis(250)).await;
                }
            }
            Err(error) => panic!("{error}"),
        }
    }
}

/// Submits changes one after the other without waiting, and returns when all rollouts have ended.
/// The result has the changes' numbers in the order of the revisions.
async fn apply_all(plane: &Arc<Plane>, changes: impl Iterator<Item = Change>) -> Vec<usize> {
    let mut clients = Vec::new();
    for change in changes {
        clients.push(tokio::spawn(submit(plane.clone(), change)));
        sleep(Duration::from_millis(10)).await;
    }
    for client in clients {
        client.await.expect("no panic");
    }
    while !running(plane.as_ref()).is_empty() {
        sleep(Duration::from_secs(1)).await;
    }
    let live = plane.config().expect("a configuration");
    let sources = live.changes.iter().rev();
    sources.flat_map(|change| change.source.parse()).collect()
}

/// Returns how often a change was checked, and how often rollouts parsed a fleet file.
fn work(plane: &Plane) -> [usize; 2] {
    let rollouts = &plane.rollouts;
    [
        *rollouts.queues[0].turns.lock(),
        *rollouts.documents.parses.lock(),
    ]
}

#[tokio::test(start_paused = true)]
async fn many_teams_changes_are_all_applied_with_a_fixed_amount_of_parsing_each() {
    const TEAMS: usize = 24;
    for polls in [true, false] {
        let plane = replica().await;
        let applied = apply_all(&plane, (0..TEAMS).map(|nth| change(nth, nth, polls))).await;
        assert_eq!(applied.len(), TEAMS);
        for (at, nth) in applied.iter().enumerate() {
            assert!(*nth < at + MAX_RUNNING, "{nth} came early: {applied:?}");
        }
        let [checks, parses] = work(&plane);
        assert!(checks <= 2 * TEAMS, "{checks} checks");
        assert!(parses <= 3 * TEAMS, "{parses} parses");
    }
}

#[tokio::test(start_paused = true)]
async fn one_teams_changes_are_applied_in_order_by_old_and_new_clients() {
    let plane = replica().await;
    let applied = apply_all(&plane, (0..6).map(|nth| change(0, nth, nth % 2 == 0))).await;
    assert_eq!(applied, [0, 1, 2, 3, 4, 5]);
    assert!(work(&plane)[0] <= 2 * 6);
}

#[tokio::test(start_paused = true)]
async fn a_change_whose_client_gave_up_is_not_applied_and_blocks_nobody() {
    let plane = replica().await;
    submit(plane.clone(), change(0, 0, true)).await;
    for (nth, polls) in [(1, true), (2, false)] {
        assert!(change(0, nth, polls).make(plane.as_ref()).await.is_err());
    }
    let applied = apply_all(&plane, [change(0, 3, true)].into_iter()).await;
    assert_eq!(applied, [0, 3]);
}

#[tokio::test(start_paused = true)]
async fn the_same_change_joins_the_rollout_that_another_client_has_started_for_it() {
    let plane = replica().await;
    let first = submit(plane.clone(), change(0, 0, true)).await;
    let [one, other] = [1, 2].map(|key| {
        let mut change = change(0, 1, true);
        change.patience.queue_key = key;
        change
    });
    for change in [&one, &other] {
        assert!(change.clone().make(plane.as_ref()).await.is_err());
    }
    let stored = plane.journal.lock().rollouts.get(&first).cloned();
    let aborted = RolloutState::Aborted;
    rollouts::set_state(
        plane.as_ref(),
        stored.unwrap(),
        aborted,
        String::new(),
        None,
    )
    .await;
    let (one, other) = tokio::join!(submit(plane.clone(), one), submit(plane.clone(), other));
    assert_eq!(one, other);
}

#[tokio::test(start_paused = true)]
async fn a_change_that_runs_out_of_time_is_not_applied_and_its_client_is_told_in_time() {
    let plane = replica().await;
    let _busy = plane.rollouts.turn.lock().await;
    for attempt in 1..=MAX_OVERRUNS {
        let start = Instant::now();
        let error = change(0, 0, false).make(plane.as_ref()).await.unwrap_err();
        assert!(start.elapsed() < Duration::from_secs(10));
        let is_rejected = matches!(error, ChangeError::TooSlow);
        assert_eq!(is_rejected, attempt == MAX_OVERRUNS, "{error}");
    }
    assert!(running(plane.as_ref()).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_team_cannot_fill_the_queue_and_can_still_make_an_urgent_change() {
    let plane = replica().await;
    submit(plane.clone(), change(0, 0, true)).await;
    for nth in 1..=MAX_OF_TEAM + 1 {
        let result = change(0, nth, true).make(plane.as_ref()).await;
        let is_full = matches!(result, Err(ChangeError::Queued(Wait::Room, _)));
        assert_eq!(is_full, nth > MAX_OF_TEAM, "{result:?}");
    }
    assert!(change(1, 0, true).make(plane.as_ref()).await.is_ok());
    let urgent = Change {
        staged: Some(false),
        ..change(0, 99, true)
    };
    assert!(urgent.make(plane.as_ref()).await.unwrap().applied.applied);
}
