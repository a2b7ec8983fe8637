//! The list of endpoints whose health one agent checks.

use fleet_rules::{BackendName, probing::Probed};
use rampmeter_api::v1;

/// The sorted list of (backend, endpoint) pairs that one agent health-checks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Assignment(Vec<(BackendName, String)>);

impl Assignment {
    pub(crate) fn of(probed: &[&Probed]) -> Self {
        let targets = probed
            .iter()
            .map(|p| (p.backend.clone(), p.endpoint.clone()));
        let mut targets: Vec<_> = targets.collect();
        targets.sort_unstable();
        Self(targets)
    }

    /// Returns the parsed name of `backend` if the agent is assigned to health-check `endpoint` of
    /// that backend, or `None` if it is not.
    pub(crate) fn backend_of(&self, backend: &str, endpoint: &str) -> Option<&BackendName> {
        let wanted = (backend, endpoint);
        let at = self
            .0
            .binary_search_by(|(b, e)| (b.as_str(), e.as_str()).cmp(&wanted));
        at.ok().map(|at| &self.0[at].0)
    }

    /// Converts this list of endpoints to the message that tells the agent which health checks to
    /// run.
    pub(crate) fn wire(&self) -> v1::ProbeAssignment {
        let target = |(backend, endpoint): &(BackendName, String)| v1::ProbeTarget {
            backend: backend.as_str().to_owned(),
            endpoint: endpoint.clone(),
        };
        v1::ProbeAssignment {
            targets: self.0.iter().map(target).collect(),
        }
    }
}
