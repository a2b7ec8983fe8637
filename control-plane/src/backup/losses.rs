//! Reports decisions that were lost and could not be restored. Each loss creates an event, and
//! appears for an hour in `rampctl status` and in a metric.

use std::{sync::Arc, time::Duration};

use breaker_core::Timestamp;
use rampmeter_api::store::Loss;

use crate::{
    access::Pki,
    journal::{self, Record},
    plane::{Plane, pause},
};

/// How long agents and other replicas have to restore an empty store before a loss is reported.
pub(super) const RESTORED_WITHIN: Duration = Duration::from_secs(15);

/// The CA age above which the fleet is assumed to have run before. An empty store then indicates
/// data loss rather than a first start.
const OLD_AUTHORITY: Duration = Duration::from_hours(1);

/// The key under which the loss of all of the store's data is reported. A loss of only one kind of
/// decision uses that kind's name as its key.
const EVERYTHING: &str = "everything";

impl Record for Loss {
    const KIND: &'static str = "loss";
    const IS_DECISION: bool = false;
    const MOST: usize = 100;
    const KEPT_FOR: Duration = Duration::from_hours(1);

    fn key(&self) -> String {
        self.key.clone()
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }
}

/// Returns one sentence for each loss of stored decisions within the last hour, for
/// `rampctl status`.
pub(crate) fn sentences(plane: &Plane) -> Vec<String> {
    let losses = &plane.journal.lock().losses;
    let texts = losses.all().map(|loss| loss.text.clone());
    texts.filter(|text| !text.is_empty()).collect()
}

/// Reports that decisions were lost, with `text` as the description. Does nothing if a loss with
/// the same `key` is already being reported.
pub(crate) async fn report(plane: &Plane, key: &str, text: String) {
    if set(plane, key, &text) {
        super::report(plane, text).await;
    }
}

/// Records `text` as the description of the data loss `key`, which `rampctl status` then shows. An
/// empty `text` clears the loss. Returns whether the loss was newly recorded or cleared.
fn set(plane: &Plane, key: &str, text: &str) -> bool {
    let losses = &mut plane.journal.lock().losses;
    let mut loss = losses.get(key).cloned().unwrap_or_default();
    let is_news = loss.text.is_empty() != text.is_empty();
    if is_news {
        loss.key = key.to_owned();
        loss.text = text.to_owned();
        loss.time_ms = plane.clock.now().as_millis().max(loss.time_ms + 1);
        losses.put(loss);
    }
    is_news
}

/// Reports data loss if the store started empty and no agent or replica has restored its contents.
/// Clears the report if the contents are restored later.
pub(crate) async fn run(plane: Arc<Plane>) {
    let has_old_authority = plane.access.pki.as_ref().and_then(Pki::age) > Some(OLD_AUTHORITY);
    let mut is_reported = false;
    while pause(&plane, journal::EVERY).await {
        // If the fleet's identity came from agents instead of being newly created, the fleet
        // existed before, so its store should not have been empty.
        let is_remembered = plane
            .identity
            .borrow()
            .as_ref()
            .is_some_and(|identity| !identity.made);
        let Some(age) = age_of_new_history(&plane) else {
            if std::mem::take(&mut is_reported) {
                set(&plane, EVERYTHING, "");
            }
            continue;
        };
        if !is_reported && age >= RESTORED_WITHIN && (is_remembered || has_old_authority) {
            is_reported = true;
            let text = "the store was empty, and no replica or agent had a backup: unless this fleet is \
                 new, repeat its revocations, rollbacks, drains and configuration changes";
            report(&plane, EVERYTHING, text.to_owned()).await;
        }
    }
}

/// Records when this replica wrote the first configuration to an empty store. The time is later
/// used to report data loss if nothing restores the store's contents.
pub(crate) fn note_beginning(plane: &Plane, applied: Timestamp) {
    plane.backups.state.lock().began = Some(applied);
}

/// Returns the time since this replica wrote the first configuration to an empty store. Returns
/// `None` in two cases:
///
/// - This replica did not write the first configuration.
/// - The configuration history no longer starts with that write, which happens after any restore.
fn age_of_new_history(plane: &Plane) -> Option<Duration> {
    let began = plane.backups.state.lock().began?;
    (plane.fleet()?.changes.last()?.applied == began).then(|| plane.clock.now().since(began))
}
