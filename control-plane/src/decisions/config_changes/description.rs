//! Describes a change of the configuration for one reader. What is stored must suit every viewer, but the
//! client that makes the change also sees the conditions of its own routes.

use std::collections::BTreeMap;

use fleet_config::{model::Fleet, secrets::Sight};
use rampmeter_api::v1::{self, RouteTraffic};

use super::impact;
use crate::decisions::rollouts::intent::Confirmations;

/// What a change does to the settings and to the traffic.
#[derive(Debug, Clone, Default)]
pub(super) struct Description {
    pub(super) changes: Vec<String>,
    pub(super) warnings: Vec<String>,
    pub(super) predictions: Vec<v1::PredictedEffect>,
}

impl Description {
    /// Describes a fleet's first configuration.
    pub(super) fn of_first(new: &Fleet) -> Self {
        Self {
            changes: new
                .backends()
                .map(|backend| format!("+ {}", backend.name))
                .collect(),
            ..Self::default()
        }
    }

    /// Describes the change from `old` to `new`. `traffic` has the recent traffic of each route key.
    pub(super) fn of(
        old: &Fleet,
        new: &Fleet,
        traffic: &BTreeMap<u64, RouteTraffic>,
        confirmations: &Confirmations,
        sight: &Sight,
    ) -> Self {
        let changes = old.changes_to(new, sight);
        let impact = impact::predict(old, new, traffic, sight);
        let predictions = impact.predictions(confirmations);
        let mut warnings = impact.warnings(confirmations);
        // A script that applies the same file twice must not fail the second time.
        if !changes.is_empty() {
            warnings.extend(confirmations.warn_of_unused(&predictions));
        }
        Self {
            changes,
            warnings,
            predictions,
        }
    }
}
