//! Meters an overloaded backend instead of opening it: adaptive throttling (Google SRE book,
//! ch. 21), over the sums of the fleet instead of one client.
//!
//! A backend that refuses some requests gets [`MARGIN`] times as many as it accepts: admission
//! = min(1, 1.1 · accepted / wanted). A fleet's sums are smooth enough for a margin of 10 %,
//! which shows when the backend accepts more. (A single client needs a margin of 2, which does
//! not throttle at all at half capacity.)
//!
//! The counts reach back only as far as they need to: a longer span still contains the time
//! before the overload and reacts late.

mod mix;
mod witnesses;

use std::time::Duration;

pub(crate) use self::mix::next_mix;
use self::witnesses::{confirmed, trusted};
use crate::{
    evidence::Suspect,
    shed::ByPriority,
    time::Timestamp,
    vantage::FleetView,
    window::{Counts, Window},
};

/// The share of a backend's demand that is let through, below 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Throttle {
    /// 0 to 1.
    pub admission: f64,
    /// When it was first set.
    pub since: Timestamp,
    /// When `admission` last changed, as changes are some time apart.
    pub changed: Timestamp,
    /// The admission of the last event, 0 to 1.
    pub told: f64,
}

/// Requests let through for each accepted one.
pub const MARGIN: f64 = 1.1;

/// While nothing is refused, each change adds the margin, which soon fills a queue. After this time
/// the throttle ends.
const ALL_TAKEN: Duration = Duration::from_millis(1600);

/// Least admission, which shows when the backend accepts more. One that accepts less than a
/// tenth is opened instead.
pub const FLOOR: f64 = 0.05;

/// Smaller changes, unless they are a twentieth of the admission, are not committed, as each
/// commit is sent to every agent.
const STEP: f64 = 0.01;

/// Least time between commits.
pub(crate) const SPACING: Duration = Duration::from_millis(200);

/// Change of the admission that deserves an event; so does halving or doubling it.
const EVENT_STEP: f64 = 0.2;

/// Time until counts reflect a change: agents get it within milliseconds and report ten times a
/// second.
const LAG: Duration = Duration::from_millis(200);

/// Counts reach back at least this far, and further while they hold fewer
/// requests than [`VOLUME`].
pub(crate) const SHORTEST: Duration = Duration::from_secs(1);

/// Requests that give a share a precision of about 3 %.
const VOLUME: u64 = 100;

/// Counts reach back no further.
pub const LONGEST: Duration = Duration::from_secs(10);

/// Overloads needed before the throttle acts, since every restart causes a few.
const MIN_OVERLOADS: u64 = 5;

/// Requests for a backend, and what it served, over all gateways.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Load {
    /// Demand by priority, requests a second over the last ten seconds.
    pub directed: ByPriority,
    /// How far back the counts below reach.
    pub span: Duration,
    /// Requests: sent, or refused by the throttle, the ramp or a gateway's own
    /// limit. Those refused for other reasons say nothing about what it takes.
    pub wanted: u64,
    /// Of those, not refused by the throttle or the ramp.
    pub tried: u64,
    /// Of those, answered other than with an overload.
    pub accepted: u64,
    /// Not only the worst witness saw overloads, or there is only one. Otherwise nothing is metered.
    pub confirmed: bool,
}

impl Load {
    /// From all replicas' views. `metered` holds the requests refused by the throttle, the ramp
    /// and gateways' limits; those by limits are its overloads. Outcomes from before `since` (see
    /// `Breaker::evidence_since`) and those of `suspects` are left out.
    pub fn of(
        view: &FleetView,
        metered: &Window,
        directed: ByPriority,
        suspects: &[Suspect],
        since: Timestamp,
        now: Timestamp,
    ) -> Self {
        let seconds = LONGEST.as_secs() as u32 / SHORTEST.as_secs() as u32;
        let load = |n| {
            let from = since.max(now - SHORTEST * n);
            Self {
                directed,
                span: now.since(from),
                ..Self::since(view, metered, suspects, from)
            }
        };
        let mut loads = (1..=seconds).map(|n| (n, load(n)));
        let found = loads.find(|(n, load)| load.wanted >= VOLUME || *n == seconds);
        Self {
            confirmed: confirmed(view, metered, since, now),
            ..found.map(|(_, load)| load).unwrap_or_default()
        }
    }

    pub(crate) fn since(
        view: &FleetView,
        metered: &Window,
        suspects: &[Suspect],
        from: Timestamp,
    ) -> Self {
        let mut sent = Counts::default();
        for pop in &view.pops {
            sent += trusted(pop, suspects, from);
        }
        let refused = metered.total_since(from);
        let limited = refused.overloads.min(refused.requests);
        let tried = sent.requests.saturating_add(limited);
        Self {
            wanted: sent.requests.saturating_add(refused.requests),
            tried,
            accepted: sent.requests.saturating_sub(sent.overloads),
            ..Self::default()
        }
    }

    /// Requests a second, from a count of this load.
    pub fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.span.as_secs_f64().max(0.1)
    }

    /// Requests that the backend, or a gateway's own limit, refused.
    pub(crate) const fn overloads(&self) -> u64 {
        self.tried.saturating_sub(self.accepted)
    }

    /// Their share of those that were tried.
    pub(crate) fn refused(&self) -> f64 {
        share(self.overloads(), self.tried)
    }

    /// [`MARGIN`] · accepted / wanted.
    pub(crate) fn admission(&self) -> f64 {
        MARGIN * share(self.accepted, self.wanted)
    }

    /// Overloaded by more than the margin that probes for more capacity.
    fn is_overloaded(&self) -> bool {
        self.overloads() >= MIN_OVERLOADS && MARGIN * (self.accepted as f64) < self.tried as f64
    }
}

fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// The next throttle by `load`; unchanged if the difference is too small to commit.
pub(crate) fn next(held: Option<Throttle>, load: &Load, now: Timestamp) -> Option<Throttle> {
    if held.is_some_and(|held| now.since(held.changed) < SPACING) {
        return held;
    }
    let admission = held.map_or(1.0, |held| held.admission);
    let next = admission_after(held, load, now);
    let ends = next >= 1.0;
    let moved = (next - admission).abs() >= STEP.min(admission / 20.0);
    match held {
        None if ends || !moved => None,
        None => Some(Throttle {
            admission: next,
            since: now,
            changed: now,
            told: next,
        }),
        Some(_) if ends => None,
        Some(_) if !moved => held,
        Some(held) => Some(Throttle {
            admission: next,
            changed: now,
            told: if deserves_event(held.told, next) {
                next
            } else {
                held.told
            },
            ..held
        }),
    }
}

/// The throttle with this admission; `None` for full admission.
pub(crate) fn set(held: Option<Throttle>, admission: f64, now: Timestamp) -> Option<Throttle> {
    if admission >= 1.0 {
        return None;
    }
    let fresh = Throttle {
        admission,
        since: now,
        changed: now,
        told: admission,
    };
    Some(held.map_or(fresh, |held| Throttle {
        since: held.since,
        told: match deserves_event(held.told, admission) {
            true => admission,
            false => held.told,
        },
        ..fresh
    }))
}

fn deserves_event(reported: f64, next: f64) -> bool {
    let (low, high) = (reported.min(next), reported.max(next));
    high - low >= EVENT_STEP || low <= high / 2.0
}

fn admission_after(held: Option<Throttle>, load: &Load, now: Timestamp) -> f64 {
    let admission = held.map_or(1.0, |held| held.admission);
    if !load.confirmed || load.wanted == 0 {
        return 1.0;
    }
    if load.overloads() == 0 {
        let risen = (MARGIN * admission).max(load.admission()).min(1.0);
        return if load.span >= ALL_TAKEN { 1.0 } else { risen };
    }
    // A constant admission is more exact than the counts, which depend on how shed keys spread the
    // requests.
    let target = match held.is_some_and(|held| now.since(held.changed) >= load.span + LAG) {
        true => MARGIN * (1.0 - load.refused()) * admission,
        false => load.admission(),
    };
    match target >= admission || load.is_overloaded() {
        true => target.clamp(FLOOR.min(admission), 1.0),
        // Something else let fewer requests through.
        false => admission,
    }
}
