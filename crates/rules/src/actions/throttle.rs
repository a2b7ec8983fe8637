//! Throttles an overloaded backend instead of opening its breaker. This is adaptive throttling
//! (Google SRE book, ch. 21), applied to the fleet's totals instead of one client's.
//!
//! A backend that rejects some requests gets [`MARGIN`] times as many as it accepts: admission =
//! min(1, 1.1 · accepted / wanted). Fleet totals are smooth enough for a 10 % margin to reveal when
//! the backend can accept more. (A single client needs a factor of 2, which does not throttle at
//! all at half capacity.)
//!
//! Counts cover the shortest period with enough requests, because a longer period would include the
//! time before the overload and react late.

mod mix;
mod reporting_agents;

use std::time::Duration;

pub(crate) use self::mix::next_mix;
use self::reporting_agents::{confirmed, trusted};
use crate::{
    evidence::Suspect,
    rules::Exception,
    shed::ByPriority,
    time::Timestamp,
    verdict::FleetView,
    window::{Counts, Window},
};

/// An active throttle, which admits only a share of a backend's demand.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Throttle {
    /// The share of the demand that is admitted, from 0 to 1.
    pub admission: f64,
    /// The time at which throttling began.
    pub since: Timestamp,
    /// The time at which `admission` last changed, used to space out changes.
    pub changed: Timestamp,
    /// The value of `admission` in the most recent event that was recorded about this throttle. A
    /// new event is recorded only when `admission` differs enough from this value.
    pub told: f64,
}

/// The throttle admits this many requests for each one that the backend accepts. The 10 % excess
/// reveals when the backend can take more.
pub const MARGIN: f64 = 1.1;

/// The throttle is removed once the backend has rejected nothing for this long. The admitted share
/// rises by 10 % per update during that time, so a backend that was still overloaded would have
/// rejected requests again.
const ALL_TAKEN: Duration = Duration::from_millis(1600);

/// The minimum share that the throttle admits, which is enough to notice a recovery. A backend that
/// accepts less than a tenth of its requests has its breaker opened instead.
pub const FLOOR: f64 = 0.05;

/// The smallest change in the throttle's admitted share that is stored. Smaller changes are skipped
/// because each stored change is sent to every agent. While less than 20 % of the demand is
/// admitted, the threshold is a twentieth of the admitted share instead.
const STEP: f64 = 0.01;

/// The minimum time between two throttle changes.
pub(crate) const SPACING: Duration = Duration::from_millis(200);

/// An event is recorded when the throttle's admitted share has changed by at least this much since
/// the last event, or has halved or doubled.
const EVENT_STEP: f64 = 0.2;

/// The time until request counts reflect a throttle change. Agents receive the change within
/// milliseconds, and report ten times per second.
const LAG: Duration = Duration::from_millis(200);

/// The shortest period over which a backend's load is measured for the throttle. The period is
/// extended until it contains [`VOLUME`] requests.
pub(crate) const SHORTEST: Duration = Duration::from_secs(1);

/// The number of requests needed to measure the share that a backend accepts with a precision of
/// about 3 %.
const VOLUME: u64 = 100;

/// The longest period over which a backend's demand and overload responses are counted for the
/// throttle.
pub const LONGEST: Duration = Duration::from_secs(10);

/// A backend is throttled only after at least this many overload responses, because every backend
/// restart causes a few.
const MIN_OVERLOADS: u64 = 5;

/// The demand for a backend and how much of it the backend accepted, summed over all agents. The
/// throttle is computed from these counts.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Load {
    /// The demand by priority, in requests per second over the last ten seconds.
    pub directed: ByPriority,
    /// The period that the counts in this struct cover.
    pub span: Duration,
    /// The demand: the number of requests sent to the backend, plus those rejected by the throttle,
    /// the recovery ramp or an agent's own limit. Requests rejected for other reasons are excluded,
    /// because they say nothing about the backend's capacity.
    pub wanted: u64,
    /// The number of requests, out of `wanted`, that the throttle and the recovery ramp let
    /// through.
    pub tried: u64,
    /// The number of `tried` requests that ended with anything other than an overload response.
    pub accepted: u64,
    /// Whether the overload is confirmed, which is required for throttling. More than one agent or
    /// POP must have seen overload responses, unless a single agent is the backend's only user.
    pub confirmed: bool,
}

impl Load {
    /// Computes a backend's load statistics from the combined outcomes of all replicas.
    ///
    /// `metered.requests` counts the requests that agents rejected because of the throttle, the
    /// recovery ramp or their own limits, and `metered.overloads` only those rejected by their own
    /// limits.
    ///
    /// Two kinds of outcomes are excluded: those before `since` (see `Breaker::evidence_since`),
    /// and those of `suspects`, the agents whose failures no other agent confirms.
    pub fn of(
        view: &FleetView,
        throttled: &Window,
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
                ..Self::since(view, throttled, suspects, from)
            }
        };
        let mut loads = (1..=seconds).map(|n| (n, load(n)));
        let found = loads.find(|(n, load)| load.wanted >= VOLUME || *n == seconds);
        let load = found.map(|(_, load)| load).unwrap_or_default();
        let confirmed = confirmed(view, throttled, since, now)
            || (load.is_overloaded() && !Exception::ThrottleOneAgent.decides());
        Self { confirmed, ..load }
    }

    pub(crate) fn since(
        view: &FleetView,
        throttled: &Window,
        suspects: &[Suspect],
        from: Timestamp,
    ) -> Self {
        let mut sent = Counts::default();
        for pop in &view.pops {
            sent += trusted(pop, suspects, from);
        }
        let refused = throttled.total_since(from);
        let limited = refused.overloads.min(refused.requests);
        let tried = sent.requests.saturating_add(limited);
        Self {
            wanted: sent.requests.saturating_add(refused.requests),
            tried,
            accepted: sent.requests.saturating_sub(sent.overloads),
            ..Self::default()
        }
    }

    /// Converts one of this load's counts to requests per second.
    pub fn per_second(&self, count: u64) -> f64 {
        count as f64 / self.span.as_secs_f64().max(0.1)
    }

    /// Returns the number of requests rejected as overload, either by the backend or by an agent's
    /// own limit.
    pub(crate) const fn overloads(&self) -> u64 {
        self.tried.saturating_sub(self.accepted)
    }

    /// Returns the share of requests that were rejected as overload, out of those that the throttle
    /// and the recovery ramp let through.
    pub(crate) fn refused(&self) -> f64 {
        share(self.overloads(), self.tried)
    }

    /// Returns the share of the demand to admit: [`MARGIN`] · accepted / wanted.
    pub(crate) fn admission(&self) -> f64 {
        MARGIN * share(self.accepted, self.wanted)
    }

    /// Returns whether the backend rejects more requests than expected. Some rejections are normal,
    /// because the throttle deliberately sends 10 % more than the backend accepts in order to
    /// detect spare capacity.
    fn is_overloaded(&self) -> bool {
        self.overloads() >= MIN_OVERLOADS && MARGIN * (self.accepted as f64) < self.tried as f64
    }
}

fn share(part: u64, whole: u64) -> f64 {
    part as f64 / whole.max(1) as f64
}

/// Returns the throttle that a backend needs under `load`, or `None` if it needs no throttle. The
/// current throttle (`held`) is returned unchanged if the adjustment would be too small to commit.
pub(crate) fn next(held: Option<Throttle>, load: &Load, now: Timestamp) -> Option<Throttle> {
    if held.is_some_and(|held| now.since(held.changed) < SPACING) {
        return held;
    }
    let admission = held.map_or(1.0, |held| held.admission);
    let next = admission_after(held, load, now);
    let moved = (next - admission).abs() >= STEP.min(admission / 20.0);
    if moved || next >= 1.0 {
        set(held, next, now)
    } else {
        held
    }
}

/// Returns a throttle that admits the share `admission` of the demand. Returns `None` if that share
/// is 1 or more, because no throttle is then needed.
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
        told: if deserves_event(held.told, admission) {
            admission
        } else {
            held.told
        },
        ..fresh
    }))
}

fn deserves_event(reported: f64, next: f64) -> bool {
    let low = reported.min(next);
    let high = reported.max(next);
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
    // If the throttle was constant during the whole measurement period, derive the new share from
    // the current one and the rejection rate. That is more exact than using the request counts,
    // which vary with how active the admitted users happen to be.
    let target = if held.is_some_and(|held| now.since(held.changed) >= load.span + LAG) {
        MARGIN * (1.0 - load.refused()) * admission
    } else {
        load.admission()
    };
    if target >= admission || load.is_overloaded() {
        target.clamp(FLOOR.min(admission), 1.0)
    } else {
        // Do not tighten the throttle. The computed share is lower than the current one, but the
        // backend is not overloaded, so the drop in accepted requests has another cause.
        admission
    }
}
