//! Checks of a load's records that do not depend on the machine's speed.

use std::time::Duration;

use rampmeter_demo::load::{Record, Running};
use test_support::{SOON, eventually};

/// The interval between two checks of the latest requests.
const POLL: Duration = Duration::from_millis(200);

/// Waits until `holds` is true for the latest `count` requests, all of which must have completed
/// after this call. A stall of the machine therefore delays the result instead of changing it.
pub(crate) async fn until_latest(
    what: &str,
    load: &Running,
    count: usize,
    holds: impl Fn(&[Record]) -> bool,
) -> Vec<Record> {
    let (_, cursor) = load.next(usize::MAX);
    eventually(what, 2 * SOON, async || {
        tokio::time::sleep(POLL).await;
        let (records, _) = load.next(cursor);
        let latest = &records[records.len().checked_sub(count)?..];
        holds(latest).then(|| latest.to_vec())
    })
    .await
}

/// Returns the time from sending the first of `records` to sending the last.
pub(crate) fn span(records: &[Record]) -> Duration {
    let times = || records.iter().map(|record| record.at);
    let ends = times().min().zip(times().max());
    ends.map_or(Duration::ZERO, |(first, last)| last - first)
}

/// Returns whether the load generator never paused for longer than `limit`, and prints the longest
/// pause otherwise. `records` must be in the order in which they were sent.
///
/// A load generator catches up on a pause with a burst, so rates that were measured around a pause
/// describe the machine instead of Rampmeter.
pub(crate) fn was_sent_on_time(records: &[Record], limit: Duration) -> bool {
    let pauses = records.windows(2).map(|pair| pair[1].at - pair[0].at);
    let longest = pauses.max().unwrap_or_default();
    if longest > limit {
        println!("The machine stalled for {longest:?}, so the measured rates are not checked.");
    }
    longest <= limit
}
