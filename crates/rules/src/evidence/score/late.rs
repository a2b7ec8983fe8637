//! Determines whether a backend that rejects requests is down or only overloaded. A backend that is
//! down gets its breaker opened, while an overloaded one is throttled.

use std::time::Duration;

use super::{Rule, SILENCE};
use crate::{
    time::Timestamp,
    window::{SLOT, slot_start},
};

/// The sample of agents that must report before the control plane can tell whether a backend still
/// serves requests. Of the agents that have seen no failures, one in this many must have reported.
pub(crate) const HEARD_SHARE: usize = 4;

/// The number of overload responses that lets the breaker open before all agents have reported
/// their successes. Reports from one in [`HEARD_SHARE`] of the agents without failures are then
/// enough. A backend that accepts half of its requests has only a 0.3 % chance of looking dead in
/// such a sample.
const PARTLY_HEARD_VOLUME: u64 = 20;

/// How far back to search for the first failed or rejected request of a fault. At low traffic, the
/// search continues further back until it has covered [`LATE_VOLUME`] requests.
const LATE: Duration = Duration::from_millis(1500);

/// The number of time slots by which two agents' first failures may differ and still count as
/// simultaneous.
const APART: u64 = 2;

/// The maximum number of extra time slots allowed for successes that agents report late. A backend
/// can still count as down if successes appear in these slots after its first overload response.
///
/// Each extra slot requires one more overload response to open the breaker. For a backend that
/// accepts half of its requests, the extra slot doubles the risk of opening wrongly, and the extra
/// response halves that risk again.
const LATER: u64 = 3;

/// A rejection is treated as isolated noise if more than this many requests were served after it. A
/// backend that is really rejecting half of its requests has only a 1 in 65,000 chance of serving
/// this many in a row.
const STRAY: u64 = 16;

/// A series of at least this many consecutive rejections is never dismissed as noise, even if many
/// successes follow. That pattern is typical of a rate-limited backend, which rejects everything
/// for the rest of each second.
const ROW: u64 = 2;

/// The limits within which a backend's overload responses count as one consecutive series. At most
/// `ROW_SERVED` requests may be served between two overload responses. Each time slot of the series
/// must also have more than one in `ROW_SHARE` of its requests rejected.
const ROW_SERVED: u64 = 4;
const ROW_SHARE: u64 = 5;

/// The number of requests needed to tell a backend that rejects 50 % of them (overloaded) from one
/// that rejects 90 % (down).
const LATE_VOLUME: u64 = 50;

/// Counts a backend's request outcomes from the start of its current failures. The counts show
/// whether the backend is down, or still serves some requests and should only be throttled.
/// Isolated earlier failures are ignored (see [`STRAY`]).
#[derive(Default)]
pub(super) struct Late {
    forgives: bool,
    newest: Option<u64>,
    /// Two counts that track a series of failures: first the number of consecutive failed requests,
    /// then the number of requests served just before the series.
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

    /// Adds one time slot's request outcomes to the counts that show whether the backend is down.
    /// Slots must be added newest first. `(here, bad_here)` are this slot's numbers of all requests
    /// and of failed requests, and `(requests, bad)` are the totals of all newer slots.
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

    /// Extends the current series of consecutive failures backwards by one time slot, which has
    /// `here` requests of which `bad_here` failed. Returns the length of the series, or 0 if this
    /// slot is not part of a series.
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

    /// Returns whether the backend is down, as opposed to overloaded. Enough agents must have
    /// reported since the first failure, and one of these must hold:
    ///
    /// * Almost nothing has been served for [`SILENCE`].
    /// * The backend failed abruptly: `onset`, the estimated start of the fault, is within a few
    ///   time slots of the first failure. `spare` is the number of requests beyond the required
    ///   minimum, and allows a few more slots.
    ///
    /// The second case does not apply if the threshold is 100 %, because a backend may briefly
    /// reject everything while it adapts to a load.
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
