//! Reports decisions that were lost and could not be restored. Each loss creates an event, and
//! appears for an hour in `rampctl status` and in a metric.

use std::{sync::Arc, time::Duration};

use breaker_core::Timestamp;
use rampmeter_api::store::Loss;

use super::{events, journal::Record, shutdown::pause};
use crate::{auth::Pki, plane::Plane};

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
        events::report_recovery(plane, text).await;
    }
}

/// Records `text` as the description of the data loss `key`, which `rampctl status` then shows. An
/// empty `text` clears the loss. Returns whether the loss was newly recorded or cleared.
pub(crate) fn set(plane: &Plane, key: &str, text: &str) -> bool {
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
