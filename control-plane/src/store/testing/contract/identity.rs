//! Contract tests for deciding the fleet identity.

use super::Fixture;
use crate::store::{Identify, Identity, Store};

fn votes<'a>(votes: impl IntoIterator<Item = (&'a str, u32)>, fresh: Option<&str>) -> Identify {
    let votes = votes.into_iter();
    Identify {
        known: None,
        votes: votes.map(|(fleet, n)| (fleet.to_owned(), n)).collect(),
        fresh: fresh.map(str::to_owned),
    }
}

async fn ask(store: &dyn Store, ask: Identify) -> Option<(String, bool)> {
    let identity = store.identify(ask).await.expect("an answer");
    identity.map(|Identity { fleet, made }| (fleet, made))
}

pub(in crate::store) async fn a_store_takes_the_identity_that_most_agents_of_all_replicas_name(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let one_mover = votes([("staging", 1)], None);
    assert_eq!(ask(&*a, one_mover.clone()).await, None, "not decided yet");
    assert_eq!(
        ask(&*b, votes([("production", 2), ("", 1)], None)).await,
        None
    );
    let decided = Some(("production".to_owned(), false));
    let decide = Identify {
        fresh: Some("new".to_owned()),
        ..one_mover
    };
    assert_eq!(ask(&*a, decide).await, decided);
    let late = votes([("staging", 9)], Some("newer"));
    assert_eq!(ask(&*b, late).await, decided, "once for each store");
}

pub(in crate::store) async fn a_store_whose_agents_name_no_fleet_gets_a_new_identity(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let (first, second) = tokio::join!(
        ask(&*a, votes([("", 3), ("staging", 1)], Some("one"))),
        ask(&*b, votes([], Some("two"))),
    );
    assert_eq!(first, second, "two replicas that start at once agree");
    assert!(first.is_some_and(|(fleet, made)| made && ["one", "two"].contains(&fleet.as_str())));
}

pub(in crate::store) async fn a_store_that_lost_its_identity_has_it_back_from_a_replica(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let known = Identify {
        known: Some("ours".to_owned()),
        ..Identify::default()
    };
    let ours = Some(("ours".to_owned(), false));
    assert_eq!(ask(&*a, known).await, ours);
    assert_eq!(ask(&*b, votes([("theirs", 5)], Some("new"))).await, ours);
}
