//! Decides what a queued change waits for. This module does no I/O.
//!
//! Changes start in their order of arrival. A change passes an earlier one only if that one cannot
//! start yet, and the two do not overlap.

use std::{fmt, sync::Arc};

use fleet_config::reach::Reach;

use crate::decisions::rollouts::scope::overlap;

/// What a change waits for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Wait {
    /// The running rollout with this ID overlaps the change.
    Overlap(String),
    /// An earlier change overlaps this one, and waits for the rollout with this ID.
    Behind(String),
    /// No more rollouts may run at once. The rollout with this ID is likely to finish first.
    Slot(String),
    /// The control plane is still processing changes, which normally takes moments.
    Turn,
    /// The queue has no room for the change.
    Room,
}

impl Wait {
    pub(crate) fn rollout(&self) -> Option<&str> {
        match self {
            Self::Overlap(id) | Self::Behind(id) | Self::Slot(id) => Some(id),
            Self::Turn | Self::Room => None,
        }
    }
}

impl fmt::Display for Wait {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Overlap(id) => write!(
                f,
                "rollout {id}, which has the same owner or affects the same services"
            ),
            Self::Behind(id) => write!(
                f,
                "an earlier change that overlaps this one, and that waits for rollout {id}"
            ),
            Self::Slot(_) => f.write_str("a rollout to finish, because no more can run at once"),
            Self::Turn => f.write_str("the control plane to process the submitted changes"),
            Self::Room => f.write_str("room in the control plane's queue"),
        }
    }
}

#[derive(Debug)]
pub(super) struct Running {
    pub(super) id: String,
    pub(super) input_digest: String,
    /// What the rollout can affect, or `None` if this replica does not know that yet.
    pub(super) reach: Option<Arc<Reach>>,
    pub(super) is_paused: bool,
}

/// What is known about a queued change.
#[derive(Debug, Clone, Default)]
pub(super) struct Claim {
    /// What the change's rollout could affect. `None` until the files have been checked, because
    /// only then is it known whether the change needs a rollout.
    pub(super) reach: Option<Arc<Reach>>,
    /// The ID of the last rollout that was found to overlap or conflict with the change.
    pub(super) blocked_by: String,
    /// Whether this replica processes the change as soon as nothing blocks it.
    pub(super) wants_turn: bool,
}

/// Returns what the change `own` must wait for, if anything. `earlier` and `running` are sorted
/// oldest first, and at most `limit` rollouts may run.
pub(super) fn wait_of(
    own: &Claim,
    earlier: &[Claim],
    running: &[Running],
    limit: usize,
) -> Option<Wait> {
    let is_unchecked = |claim: &Claim| claim.reach.is_none() && claim.wants_turn;
    if own.reach.is_none() && earlier.iter().any(is_unchecked) {
        return Some(Wait::Turn);
    }
    let mut line = Line {
        running,
        free: limit.saturating_sub(running.len()),
        ahead: Vec::new(),
    };
    let mut is_turn_taken = false;
    for claim in earlier {
        let Some(reach) = claim.reach.as_deref().filter(|_| line.free > 0) else {
            is_turn_taken |= is_unchecked(claim);
            continue;
        };
        let wait = line.obstacle(claim);
        if wait.is_none() {
            line.free -= 1;
            is_turn_taken |= claim.wants_turn;
        }
        line.ahead.push((reach, wait));
    }
    line.obstacle(own)
        .or((is_turn_taken && own.wants_turn).then_some(Wait::Turn))
}

/// The state that a change finds after the earlier changes have been served.
struct Line<'a> {
    running: &'a [Running],
    /// The number of rollouts that may still start.
    free: usize,
    ahead: Vec<(&'a Reach, Option<Wait>)>,
}

impl Line<'_> {
    fn obstacle(&self, claim: &Claim) -> Option<Wait> {
        let reach = claim.reach.as_deref()?;
        let blocking = self.running.iter().filter(|one| {
            one.id == claim.blocked_by || one.reach.as_ref().is_some_and(|of| overlap(of, reach))
        });
        if let Some(one) = blocking.min_by_key(|one| !one.is_paused) {
            return Some(Wait::Overlap(one.id.clone()));
        }
        if self.free == 0 {
            let next = self.running.iter().min_by_key(|one| one.is_paused);
            return Some(next.map_or(Wait::Turn, |one| Wait::Slot(one.id.clone())));
        }
        if self.running.iter().any(|one| one.reach.is_none()) {
            return Some(Wait::Turn);
        }
        self.ahead.iter().find_map(|(earlier, wait)| {
            let id = wait.as_ref().and_then(Wait::rollout);
            let is_stuck = |one: &Running| one.is_paused && Some(one.id.as_str()) == id;
            // A pause can last for hours, and must not hold up other owners indirectly.
            let holds_back = if self.running.iter().any(is_stuck) {
                !earlier.owners.is_disjoint(&reach.owners)
            } else {
                overlap(earlier, reach)
            };
            holds_back.then(|| id.map_or(Wait::Turn, |id| Wait::Behind(id.to_owned())))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The reach of a change by `owner`, or of a fleet-wide change if `owner` is `*`.
    fn reach(owner: &str) -> Option<Arc<Reach>> {
        let mut reach = Reach {
            is_fleet_wide: owner == "*",
            ..Default::default()
        };
        reach.owners.insert(Some(owner.to_owned()));
        (owner != "?").then(|| Arc::new(reach))
    }

    #[test]
    fn a_change_passes_only_earlier_changes_that_it_does_not_delay() {
        let id = str::to_owned;
        // `?` has not been checked, `!` marks a paused rollout, and `~` a change at another replica.
        for (running, queued, expected) in [
            ("a", "b", None),
            ("a", "a", Some(Wait::Overlap(id("a")))),
            ("a", "a b", None),
            ("a", "b c", Some(Wait::Turn)),
            ("a", "b~ c", None),
            ("a", "b~ b", Some(Wait::Turn)),
            ("a", "b~ c~ d", Some(Wait::Slot(id("a")))),
            ("a! b c", "d", Some(Wait::Slot(id("b")))),
            ("a", "* b", Some(Wait::Behind(id("a")))),
            ("a", "*~ b", Some(Wait::Behind(id("a")))),
            ("c a!", "* b", None),
            ("a b c", "d ?", None),
            ("a", "? ?", Some(Wait::Turn)),
            ("?", "b", Some(Wait::Turn)),
        ] {
            let rollouts = Vec::from_iter(running.split(' ').map(|word| Running {
                id: id(&word[..1]),
                input_digest: String::new(),
                reach: reach(&word[..1]),
                is_paused: word.ends_with('!'),
            }));
            let mut claims = Vec::from_iter(queued.split(' ').map(|word| Claim {
                reach: reach(&word[..1]),
                blocked_by: String::new(),
                wants_turn: !word.ends_with('~'),
            }));
            let own = claims.pop().unwrap();
            let wait = wait_of(&own, &claims, &rollouts, 3);
            assert_eq!(wait, expected, "{running} run, {queued} wait");
        }
    }
}
