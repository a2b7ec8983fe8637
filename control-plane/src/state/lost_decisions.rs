//! Reports decisions that were lost and could not be restored. Each loss creates an event, and
//! appears for an hour in `rampctl status` and in a metric.

use super::{StateContext, events, journal::Journal};

/// Returns one sentence for each loss of stored decisions within the last hour, for
/// `rampctl status`.
pub(crate) fn sentences(journal: &Journal) -> Vec<String> {
    let losses = &journal.lock().losses;
    let texts = losses.all().map(|loss| loss.text.clone());
    texts.filter(|text| !text.is_empty()).collect()
}

/// Reports that decisions were lost, with `text` as the description. Does nothing if a loss with
/// the same `key` is already being reported.
pub(crate) async fn report(ctx: &StateContext, key: &str, text: String) {
    if set(ctx, key, &text) {
        events::report_recovery(ctx, text).await;
    }
}

/// Records `text` as the description of the data loss `key`, which `rampctl status` then shows. An
/// empty `text` clears the loss. Returns whether the loss was newly recorded or cleared.
pub(crate) fn set(ctx: &StateContext, key: &str, text: &str) -> bool {
    let losses = &mut ctx.journal.lock().losses;
    let mut loss = losses.get(key).cloned().unwrap_or_default();
    let is_news = loss.text.is_empty() != text.is_empty();
    if is_news {
        loss.key = key.to_owned();
        loss.text = text.to_owned();
        loss.time_ms = ctx.clock.now().as_millis().max(loss.time_ms + 1);
        losses.put(loss);
    }
    is_news
}
