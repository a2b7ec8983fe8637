//! A region as one thing: it is down when several of its services are.

use std::time::Duration;

use crate::{
    breaker::{Breaker, StateName},
    time::Timestamp,
    vantage::{FleetView, run::Run},
};

/// So many services must be down, and one for so many that serve: a large region always has a few that are.
const SEVERAL: usize = 3;
const SERVING_FOR_ONE: usize = 4;

/// A closed backend fails after so many bad requests in a row.
const FAILS_FROM: u64 = 3;

/// A backend serves for this long after a good request.
const SERVES_FOR: Duration = Duration::from_secs(10);

/// What one backend says about its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Sign {
    /// It is open for the fleet.
    Down,
    /// It is closed, though its latest requests failed: there may be no other region.
    Failing,
    /// Its latest request was served.
    Serving,
    /// It has had no requests lately, or too few.
    Unknown,
}

impl Sign {
    /// By a backend's breaker and outcomes.
    pub fn of(breaker: &Breaker, view: &FleetView, now: Timestamp) -> Self {
        if breaker.fleet.state() != StateName::Closed {
            return Self::Down;
        }
        let has_trouble = view.has_trouble_since(breaker.evidence_since());
        match if has_trouble {
            Run::longest(view).bad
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

/// Whether a region with these backends is down.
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
