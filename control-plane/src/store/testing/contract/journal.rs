//! Contract tests for the journal.

use super::Fixture;
use crate::store::{JournalEntry, JournalRequest, Store, journal::PAGE};

pub(in crate::store) async fn the_journal_is_read_in_pages_without_removed_entries(
    fixture: &impl Fixture,
) {
    let a = fixture.join("a").await;
    let b = fixture.join("b").await;
    let entry = |n: usize| JournalEntry {
        kind: "host".to_owned(),
        body: vec![0xff, n as u8].into(),
    };
    let exchange =
        async |store: &dyn Store, request| store.journal(request).await.expect("a reply");
    let first = |fresh: &str| JournalRequest {
        fresh: fresh.to_owned(),
        add: vec![entry(0)],
        ..JournalRequest::default()
    };
    assert_eq!(exchange(&*a, first("one")).await.journal, "one");
    let unknown = exchange(&*b, first("two")).await;
    assert_eq!((&*unknown.journal, unknown.entries.len()), ("one", 0));

    let known = || JournalRequest {
        journal: "one".to_owned(),
        ..JournalRequest::default()
    };
    let add = (0..PAGE + 2).map(entry).collect();
    let page = exchange(&*a, JournalRequest { add, ..known() }).await;
    assert!(page.is_full());
    let after = page.entries[PAGE - 1].0;
    let rest = exchange(&*b, JournalRequest { after, ..known() }).await;
    let bodies: Vec<_> = rest.entries.into_iter().map(|(_, entry)| entry).collect();
    assert_eq!(bodies, [entry(PAGE), entry(PAGE + 1)]);
    let remove = vec![page.entries[0].0];
    let shorter = exchange(&*b, JournalRequest { remove, ..known() }).await;
    assert_eq!(shorter.entries[0], page.entries[1]);
}
