//! Defines the journal records from which the report on SHADOW mode is built.

use std::time::Duration;

use fleet_rules::Timestamp;
use prost::Message;
use rampmeter_api::store::{ShadowHour, ShadowIncident, ShadowTraffic};

use super::Record;

/// The longest period that can be covered by the report on what ENFORCE mode would have done for
/// services in SHADOW mode.
pub(crate) const SHADOW_HISTORY: Duration = Duration::from_hours(7 * 24);

pub(crate) const HOUR_MS: u64 = 3_600_000;

impl Record for ShadowHour {
    const KIND: &'static str = "shadow_hour";
    const IS_DECISION: bool = false;
    const MOST: usize = 30_000;
    const KEPT_FOR: Duration = SHADOW_HISTORY.saturating_add(Duration::from_hours(1));

    fn key(&self) -> String {
        format!("{}@{}", self.service, self.start_ms / HOUR_MS)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.start_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        self.saved = self.saved.max(other.saved);
        self.refused = self.refused.max(other.refused);
        self.failed_anyway = self.failed_anyway.max(other.failed_anyway);
    }
}

impl Record for ShadowTraffic {
    const KIND: &'static str = "shadow_traffic";
    const IS_DECISION: bool = false;
    const MOST: usize = ShadowHour::MOST;
    const KEPT_FOR: Duration = ShadowHour::KEPT_FOR;

    fn key(&self) -> String {
        format!("{}@{}", self.service, self.start_ms / HOUR_MS)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.start_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        if (other.observed_ms, other.encode_to_vec()) > (self.observed_ms, self.encode_to_vec()) {
            *self = other;
        }
    }
}

impl Record for ShadowIncident {
    const KIND: &'static str = "shadow_incident";
    const IS_DECISION: bool = false;
    const MOST: usize = 10_000;
    const KEPT_FOR: Duration = ShadowHour::KEPT_FOR;

    /// The time is padded, so that a service's incidents are sorted by their start.
    fn key(&self) -> String {
        format!("{}@{:015}", self.service, self.start_ms)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.end_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        if (other.observed_ms, other.encode_to_vec()) > (self.observed_ms, self.encode_to_vec()) {
            *self = other;
        }
    }
}
