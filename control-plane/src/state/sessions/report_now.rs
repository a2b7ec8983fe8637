//! Buffers the requests for an immediate report that are waiting to be sent to one agent.

use std::collections::BTreeSet;

use fleet_rules::BackendName;
use parking_lot::Mutex;
use rampmeter_api::v1;
use tokio::sync::Notify;

/// The backends on which one agent should be asked to report immediately. They accumulate here
/// until the agent's stream can send the request.
#[derive(Debug, Default)]
pub(crate) struct ReportNowOutbox {
    waiting: Mutex<BTreeSet<BackendName>>,
    filled: Notify,
}

impl ReportNowOutbox {
    /// Adds `backends` to those on which the agent will be asked to report immediately, and wakes
    /// the agent's stream.
    pub(crate) fn put(&self, backends: &[BackendName]) {
        self.waiting.lock().extend(backends.iter().cloned());
        self.filled.notify_one();
    }

    /// Waits until there are backends on which the agent should be asked to report immediately.
    /// Cancel safe.
    pub(crate) async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Returns the message that asks the agent to report immediately on the pending backends, and
    /// clears those backends. Returns `None` if no backend is pending.
    pub(crate) fn take(&self) -> Option<v1::ReportNow> {
        let waiting = std::mem::take(&mut *self.waiting.lock());
        let names = waiting.iter().map(|name| name.as_str().to_owned());
        let backends: Vec<_> = names.collect();
        (!backends.is_empty()).then_some(v1::ReportNow { backends })
    }
}
