//! Keeps the records and predictions that people read. No decision depends on this part.

pub(crate) mod graphs;
pub(crate) mod incidents;
pub(crate) mod links;
pub(crate) mod outages;
pub(crate) mod priorities;
pub(crate) mod traffic;
pub(crate) mod unrouted;
pub(crate) mod what_if;

use std::sync::Arc;

use self::{graphs::Graphs, incidents::Incidents, what_if::WhatIf};
use crate::decisions::DecisionContext;

/// This part's data, which dereferences to the part below it.
pub(crate) struct ReportingContext {
    decisions: Arc<DecisionContext>,
    /// The last hour of each backend's statistics.
    pub(crate) graphs: Graphs,
    /// The services that need attention now.
    pub(crate) incidents: Incidents,
    /// The inputs and results of predictions.
    pub(crate) what_if: WhatIf,
}

impl ReportingContext {
    pub(crate) fn new(decisions: Arc<DecisionContext>) -> Arc<Self> {
        Arc::new(Self {
            decisions,
            graphs: Graphs::default(),
            incidents: Incidents::default(),
            what_if: WhatIf::default(),
        })
    }
}

builds_on!(ReportingContext, decisions: DecisionContext);
