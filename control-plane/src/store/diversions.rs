//! The counts that replicas share about diversions: requests that their agents reroute or reject on
//! their own, outside the failover plan.

use fleet_rules::{BackendName, PopId};
use rampmeter_api::v1::DiversionReason;

/// The rates at which agents rerouted or rejected requests outside the failover plan, averaged over
/// the last ten seconds. Each value covers one combination of replica, backend, POP and reason.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiversionView {
    /// The backend that the requests were meant for.
    pub backend: BackendName,
    /// The reason for rerouting or rejecting the requests. Reasons added by later versions are read
    /// as `Unspecified`.
    pub reason: DiversionReason,
    /// The POP (point of presence) of the agents that reroute or reject the requests.
    pub pop: PopId,
    /// The number of agents that reroute or reject these requests.
    pub agents: u32,
    /// The rate of requests sent to another region, in thousandths of a request per second.
    pub moved_milli: u64,
    /// The rate of rejected requests, in thousandths of a request per second.
    pub refused_milli: u64,
}

impl DiversionView {
    /// Returns the combined rate of rerouted and rejected requests, in thousandths of a request per
    /// second.
    pub(crate) fn total_milli(&self) -> u64 {
        self.moved_milli.saturating_add(self.refused_milli)
    }
}
