//! The rules for opening, extending and closing the record of a period in which requests move. The
//! functions do no I/O and read no clock.

use fleet_rules::Timestamp;
use rampmeter_api::{store::MovePeriod, v1::DiversionReason};

use crate::{
    aggregation::statistics::SPAN,
    reporting::outages::{EVERY, record::CONTINUES_WITHIN},
    state::journal::Record,
};

/// The requests that are moving away from one backend.
#[derive(Debug, Default)]
pub(super) struct Moving {
    reasons: Vec<DiversionReason>,
    per_second: f64,
    /// A request has moved at this time or later.
    until: Timestamp,
}

impl Moving {
    /// Adds the requests that agents have moved, as an average over the last [`SPAN`].
    pub(super) fn add_diverted(
        &mut self,
        reason: DiversionReason,
        per_second: f64,
        now: Timestamp,
    ) {
        self.add(reason, per_second, now - SPAN + EVERY);
    }

    /// Adds requests that were still moving at the time `until`.
    pub(super) fn add(&mut self, reason: DiversionReason, per_second: f64, until: Timestamp) {
        self.reasons.push(reason);
        self.per_second += per_second;
        self.until = self.until.max(until);
    }
}

/// Returns whether further moves at `now` belong to `period`. A pause does not start a new record,
/// so a backend gets at most about one record a minute.
pub(super) fn is_current(period: &MovePeriod, now: Timestamp) -> bool {
    !period.has_ended || now.since(Timestamp::from_millis(period.last_move_ms)) < CONTINUES_WITHIN
}

pub(super) fn begin(backend: &str, now: Timestamp) -> MovePeriod {
    let mut period = MovePeriod::default();
    backend.clone_into(&mut period.backend);
    period.start_ms = (now - EVERY).as_millis();
    period.update_ms = period.start_ms;
    period.last_move_ms = now.as_millis();
    period
}

/// Updates a period with the requests that are `moving`, or ends it if there are none.
pub(super) fn advance(period: &mut MovePeriod, moving: Option<&Moving>, now: Timestamp) {
    let step = if period.has_ended {
        EVERY
    } else {
        now.since(period.time()).min(SPAN)
    };
    period.update_ms = period.update_ms.max(now.as_millis());
    period.has_ended = moving.is_none();
    let Some(moving) = moving else { return };
    period.moved += moving.per_second * step.as_secs_f64();
    period.last_move_ms = period.last_move_ms.max(moving.until.as_millis());
    for reason in moving.reasons.iter().copied().map(i32::from) {
        if !period.reasons.contains(&reason) {
            period.reasons.push(reason);
        }
    }
}
