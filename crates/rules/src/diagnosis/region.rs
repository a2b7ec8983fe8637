//! Detects that a whole region is down, based on several of its services being down. The breakers
//! of the region's other backends then need less evidence to open.

use std::time::Duration;

use crate::{
    policy::StateName,
    time::Timestamp,
    verdict::{FleetView, streak::Streak},
};

/// A region counts as down if at least `SEVERAL` of its services are down. There must also be at
/// least one service down for every `SERVING_FOR_ONE` healthy ones, because a large region always
/// has a few services down.
const SEVERAL: usize = 3;
const SERVING_FOR_ONE: usize = 4;

/// A backend counts as failing after this many consecutive failed or slow requests, even though its
/// breaker is still closed.
const FAILS_FROM: u64 = 3;

/// A backend counts as a sign that its region is healthy for this long after a successful request.
const SERVES_FOR: Duration = Duration::from_secs(10);

/// What one backend's state indicates about the health of its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sign {
    /// The backend's breaker is open for the whole fleet.
    Down,
    /// The backend's latest requests failed, but its breaker is still closed, for example because
    /// no other region could take the traffic.
    Failing,
    /// The backend served its latest request.
    Serving,
    /// The backend has had too few recent requests to show whether it is healthy.
    Unknown,
}

impl Sign {
    /// Returns whether a backend is down, failing or serving, judged by its breaker and its recent
    /// request outcomes. The results for all backends of a region show whether the region is down.
    pub fn of(
        breaker: StateName,
        evidence_since: Timestamp,
        view: &FleetView,
        now: Timestamp,
    ) -> Self {
        if breaker != StateName::Closed {
            return Self::Down;
        }
        let has_trouble = view.has_fault_since(evidence_since);
        match if has_trouble {
            Streak::longest(view).bad
        } else {
            0
        } {
            FAILS_FROM.. => Self::Failing,
            0 if view
                .pops
                .iter()
                .any(|pop| pop.total.total_since(now - SERVES_FOR).requests > 0) =>
            {
                Self::Serving
            }
            _ => Self::Unknown,
        }
    }
}

/// Returns whether a region is down, given the health of each of its backends. Several backends
/// must be down, and they must not be a small minority compared with those that still serve.
pub fn is_down(signs: impl IntoIterator<Item = Sign>) -> bool {
    let (down, serving) = signs.into_iter().fold((0, 0), |(down, serving), sign| {
        (
            down + usize::from(sign == Sign::Down),
            serving + usize::from(sign == Sign::Serving),
        )
    });
    down >= SEVERAL && down * SERVING_FOR_ONE >= serving
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_is_down_with_three_services_unless_many_more_serve() {
        for (down, serving, expected) in
            [(2, 0, false), (3, 0, true), (3, 12, true), (3, 13, false)]
        {
            let signs = [
                vec![Sign::Down; down],
                vec![Sign::Serving; serving],
                vec![Sign::Unknown; 100],
            ];
            assert_eq!(is_down(signs.concat()), expected, "{down} {serving}");
        }
    }
}
