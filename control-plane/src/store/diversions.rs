//! What replicas tell each other of requests that their agents move or refuse apart from the plan.

use breaker_core::{BackendName, PopId};
use rampmeter_api::v1::DiversionReason;

/// Requests for a backend that one replica's agents at one POP move or refuse for one reason, over
/// the last ten seconds.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct DiversionView {
    /// The backend that they were meant for.
    pub backend: BackendName,
    /// Why; `Unspecified` for a reason of a later version.
    pub reason: DiversionReason,
    /// The agents' POP.
    pub pop: PopId,
    /// How many agents do so.
    pub agents: u32,
    /// Requests a second that another region gets, in thousandths.
    pub moved_milli: u64,
    /// Requests a second that no region gets, in thousandths.
    pub refused_milli: u64,
}

impl DiversionView {
    /// Moved and refused requests together.
    pub(crate) fn total_milli(&self) -> u64 {
        self.moved_milli.saturating_add(self.refused_milli)
    }
}
