//! What an operator does to move a service's writes, and where that leaves the database's role.

use std::{fmt, ops::Range};

use super::{REGIONS, Scenario};

/// One action of an operator. An operator waits for each command before the next.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Order {
    pub(crate) at: f64,
    /// The replica that the operator asks first.
    pub(crate) via: usize,
    pub(crate) action: Action,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Action {
    /// `rampctl primary`, to a region or else home.
    Move { to: Option<usize>, force: bool },
    /// `rampctl drain`. After `lasts` seconds, the drain expires or is ended.
    Drain {
        region: usize,
        lasts: f64,
        expires: bool,
    },
    /// `rampctl plan approve`, if a plan is proposed within this many seconds.
    Approve { within: f64 },
}

/// A change of the region that passes the role check.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Promotion {
    /// When the old primary loses the role.
    pub(crate) at: f64,
    /// The seconds until region `to` has it.
    pub(crate) gap: f64,
    pub(crate) to: usize,
    /// The seconds for which the old primary claims the role again, from `RETURNS_AFTER` on.
    pub(crate) relapse: f64,
}

impl Promotion {
    /// The seconds from a promotion until the old primary may claim the role again.
    const RETURNS_AFTER: f64 = 6.0;

    pub(crate) fn done(&self) -> f64 {
        self.at + self.gap
    }

    pub(crate) fn relapses(&self) -> Range<f64> {
        let start = self.done() + Self::RETURNS_AFTER;
        start..start + self.relapse
    }
}

impl Order {
    /// Returns when the action ends if no command is delayed.
    pub(super) fn end(&self) -> f64 {
        self.at
            + match self.action {
                Action::Move { .. } => 0.0,
                Action::Drain { lasts, .. } => lasts,
                Action::Approve { within } => within,
            }
    }
}

impl Scenario {
    /// Returns whether `region` passes the role check at `now`.
    pub(crate) fn claims_role(&self, region: usize, now: f64) -> bool {
        match self.promotions.iter().rfind(|one| one.at <= now) {
            None => region == self.primary.unwrap_or(0),
            Some(last) if region == last.to => last.done() <= now,
            Some(last) => last.relapses().contains(&now),
        }
    }

    /// Returns whether an operator or the database may move the writes.
    pub(crate) fn moves_writes(&self) -> bool {
        self.has_write_region() && !(self.orders.is_empty() && self.promotions.is_empty())
    }
}

impl fmt::Display for Order {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at {:.1} s, through replica {}: ", self.at, self.via)?;
        match self.action {
            Action::Move { to, force } => {
                let verb = if force { "force" } else { "move" };
                write!(
                    f,
                    "{verb} the writes to {}",
                    to.map_or("home", |at| REGIONS[at])
                )
            }
            Action::Drain {
                region,
                lasts,
                expires,
            } => {
                let end = if expires { "expires" } else { "is ended" };
                write!(f, "a drain of {} {end} after {lasts:.1} s", REGIONS[region])
            }
            Action::Approve { within } => write!(f, "approve a plan within {within:.1} s"),
        }
    }
}

impl fmt::Display for Promotion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (at, gap, to) = (self.at, self.gap, REGIONS[self.to]);
        write!(
            f,
            "at {at:.1} s, the primary stops, and {to} follows after {gap:.1} s"
        )?;
        if self.relapse > 0.0 {
            write!(
                f,
                "; the old one claims the role during {:.1?} s",
                self.relapses()
            )?;
        }
        Ok(())
    }
}
