//! Keeps the records and predictions that people read. No decision depends on this part.

pub(crate) mod graphs;
pub(crate) mod incidents;
pub(crate) mod links;
pub(crate) mod outages;
pub(crate) mod priorities;
pub(crate) mod traffic;
pub(crate) mod unrouted;
pub(crate) mod what_if;

use self::{graphs::Graphs, incidents::Incidents, what_if::WhatIf};
use crate::decisions::DecisionContext;

/// The handles that this part of the control plane needs.
pub(crate) trait ReportingContext: DecisionContext {
    /// The last hour of each backend's statistics.
    fn graphs(&self) -> &Graphs;
    /// The services that need attention now.
    fn incidents(&self) -> &Incidents;
    /// The inputs and results of predictions.
    fn what_if(&self) -> &WhatIf;
}
