//! Determines whether a backend that rejects requests is down or only overloaded. A backend that is
//! down gets its breaker opened, while an overloaded one is throttled.

use std::time::Duration;

use super::{Rule, SILENCE};
use crate::{
    time::Timestamp,
    vantage::HEARD_SHARE,
    window::{SLOT, slot_start},
};

/// The number of rejections needed to open the breaker when only one in [`HEARD_SHARE`] of the
/// agents without failures has reported. If the backend accepts every other request, those agents
/// all miss a success in only 0.3 % of cases.
const PARTLY_HEARD_VOLUME: u64 = 20;

/// How far back to search for the first failed or rejected request. The search goes further back if
/// it covers fewer than [`LATE_VOLUME`] requests.
const LATE: Duration = Duration::from_millis(1500);

/// The number of time slots by which two agents' first failures may differ and still count as
/// simultaneous.
const APART: u64 = 2;

/// The number of extra time slots allowed for successes that are reported late. Each extra slot
/// requires one more rejection: the slot doubles the chance that a backend accepting every other
/// request looks dead, and the rejection halves it again.
const LATER: u64 = 3;

/// A rejection followed by this many served requests is unrelated to later rejections. A backend
/// that accepts every other request serves this many in a row in only one of 65,000 cases.
const STRAY: u64 = 16;

/// This many consecutive rejections are never dismissed as noise. A rate-limited backend rejects
/// all requests for the rest of each second.
const ROW: u64 = 2;

/// Rejections count as consecutive if at most `ROW_SERVED` requests were served between them, and
/// more than one in `ROW_SHARE` requests was rejected in each time slot.
const ROW_SERVED: u64 = 4;
const ROW_SHARE: u64 = 5;

/// Requests needed to distinguish a rate of 50 % from one of 90 %.
const LATE_VOLUME: u64 = 50;

/// The recent outcomes since the first failure that is not isolated noise (see [`STRAY`]). These
/// distinguish a backend that is down from one that still serves some requests and should be
/// throttled.
#[derive(Default)]
pub(super) struct Late {
    forgives: bool,
    newest: Option<u64>,
    /// The number of consecutive failed requests, and the number of requests served just before
    /// them.
    row: (u64, u64),
    onset: u64,
    requests: u64,
    bad: u64,
}

impl Late {
    pub(super) fn new(forgives: bool) -> Self {
        Self {
            forgives,
            ..Self::default()
        }
    }

    /// Adds one time slot. Slots must be added newest first. `(requests, bad)` are the totals of
    /// all newer slots, and `(here, bad_here)` are this slot's counts.
    pub(super) fn add(
        &mut self,
        index: u64,
        (requests, bad): (u64, u64),
        (here, bad_here): (u64, u64),
    ) {
        let newest = *self.newest.get_or_insert(index);
        let late = requests < LATE_VOLUME || newest - index < slots(LATE);
        // Subtract with saturation, because inconsistent counts from other replicas could otherwise
        // underflow.
        let served = (requests - bad).saturating_sub(self.requests - self.bad);
        let in_row = self.in_row(here, bad_here);
        let is_stray = self.forgives
            && self.bad > 0
            && in_row < ROW
            && served > STRAY.saturating_mul(bad_here);
        if late && bad_here > 0 && !is_stray {
            self.onset = index;
            self.requests = requests.saturating_add(bad_here);
            self.bad = bad.saturating_add(bad_here);
        }
    }

    /// Returns the number of consecutive failed requests that start in this time slot.
    fn in_row(&mut self, here: u64, bad_here: u64) -> u64 {
        if bad_here == 0 {
            self.row.1 = self.row.1.saturating_add(here);
            return 0;
        }
        let (bad, served) = self.row;
        let before = if served <= ROW_SERVED { bad } else { 0 };
        let is_dense = bad_here.saturating_mul(ROW_SHARE) > here;
        let bad = if is_dense {
            before.saturating_add(bad_here)
        } else {
            0
        };
        self.row = (bad, here - bad_here);
        bad
    }

    /// Returns whether the backend is down: enough agents have reported since the first failure,
    /// and almost nothing was served since.
    ///
    /// That must hold either for [`SILENCE`], or right from `onset` with `spare` more requests than
    /// the minimum. At a threshold of 100 % only the first case counts, because a backend may
    /// briefly reject everything while it adapts to a load.
    pub(super) fn is_down(&self, rule: &Rule, onset: Timestamp, spare: u64) -> bool {
        let intolerable = rule.intolerable;
        let first = slot_start(self.onset);
        let newest = slot_start(self.newest.unwrap_or_default());
        let all_reported = first + SLOT <= rule.known;
        let part_reported = first + SLOT <= rule.partly_known && {
            let served = (self.requests - self.bad).saturating_mul(HEARD_SHARE as u64);
            let requests = self.bad.saturating_add(served);
            self.bad >= PARTLY_HEARD_VOLUME && self.bad as f64 >= intolerable * requests as f64
        };
        let hardly = self.bad as f64 >= intolerable * self.requests as f64;
        let at_once =
            intolerable < 1.0 && onset <= slot_start(self.onset + APART + spare.min(LATER));
        (all_reported || part_reported)
            && ((hardly && newest.since(first) >= SILENCE)
                || (at_once && newest.since(onset) >= SLOT))
    }
}

const fn slots(span: Duration) -> u64 {
    (span.as_millis() / SLOT.as_millis()) as u64
}
