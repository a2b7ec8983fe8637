//! Finds where a fault lies, for the control plane and for each agent.
//!
//! A fault is confined to one source, such as a client or an endpoint, if that source has most of the
//! faults and the other requests do well. An action that would affect those other requests is then the
//! wrong one, and [`Action::exception`] names the rule that says so.
//!
//! Each kind of statistics has an adapter that cuts it into [`Slice`]s. Each action has its own test of
//! whether the other requests are faulty, because the actions differ in cost.

use std::collections::BTreeMap;

use super::comparison::Share;
use crate::rules::Exception;

/// The share of the traffic from which a source is the service's normal traffic, such as a CDN or
/// `/graphql`. Too few other requests then remain to show that the backend is healthy.
pub(crate) const NEARLY_ALL: f64 = 0.8;

/// The number of faults outside a source that confirms a fault. A single one may be chance.
pub(crate) const CONFIRMED_BY: f64 = 2.0;

/// The share of all faults that other endpoints must have to confirm a fault, if their successes are
/// unknown.
pub(crate) const OF_ALL_FAULTS: f64 = 0.2;

/// What faulty requests may have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Axis {
    /// An agent or a POP, and therefore a network path.
    Agent,
    Endpoint,
    Client,
    /// A URL, a method or a path prefix.
    Url,
}

/// What Rampmeter may do about a fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Action {
    OpenBreaker,
    Throttle,
    MoveKind,
    Eject,
}

impl Action {
    /// Returns the rule that forbids this action for a fault that is confined to one source on `axis`.
    pub(crate) const fn exception(self, axis: Axis) -> Option<Exception> {
        Some(match (self, axis) {
            (Self::OpenBreaker, Axis::Agent) => Exception::OneAgent,
            (Self::OpenBreaker, Axis::Endpoint) => Exception::OneEndpoint,
            (Self::OpenBreaker, Axis::Client) => Exception::OneClient,
            (Self::OpenBreaker, Axis::Url) => Exception::OneUrl,
            (Self::Throttle, Axis::Agent) => Exception::ThrottleOneAgent,
            (Self::Throttle, _) => Exception::ThrottleFewSources,
            (Self::MoveKind, Axis::Agent) => Exception::KindOneAgent,
            (Self::MoveKind, Axis::Endpoint) => Exception::KindOneEndpoint,
            (Self::MoveKind, Axis::Client) => Exception::KindOneClient,
            (Self::Eject, Axis::Agent) => Exception::EjectionOneAgent,
            (Self::Eject, Axis::Client) => Exception::EjectionOneClient,
            (Self::MoveKind, Axis::Url) | (Self::Eject, Axis::Endpoint | Axis::Url) => return None,
        })
    }
}

/// One source's part in a fault.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Slice {
    pub(crate) axis: Axis,
    /// The source's faults, as a share of all faults.
    pub(crate) faults: Share,
    /// The faults and requests of all other sources.
    pub(crate) rest: Share,
    /// Whether there are too few other requests to judge by, because the source is the service's normal
    /// traffic or because nobody else is served.
    pub(crate) stands_for_all: bool,
}

impl Slice {
    /// Describes a source that has `own` of `all` faults. The rest is then measured against all faults.
    pub(crate) const fn without_successes(axis: Axis, own: u64, all: u64) -> Self {
        let (faults, rest) = (Share::of(own, all), Share::of(all.saturating_sub(own), all));
        Self {
            axis,
            faults,
            rest,
            stands_for_all: false,
        }
    }

    /// Cuts the `few` most frequent of `sources` out of `all` requests. `sources` has one entry for each
    /// fault, or for a sample of them. Also returns the most frequent source.
    pub(crate) fn of_worst(
        axis: Axis,
        sources: impl Iterator<Item = u64>,
        few: usize,
        all: Share,
    ) -> (Self, u64) {
        let mut counts = BTreeMap::<u64, f64>::new();
        sources.for_each(|source| *counts.entry(source).or_default() += 1.0);
        let mut counts = Vec::from_iter(counts);
        counts.sort_by(|(_, a), (_, b)| b.total_cmp(a));
        let sum = |few| counts.iter().take(few).map(|(_, count)| count).sum();
        let faults = Share {
            bad: sum(few),
            all: sum(counts.len()),
        };
        // The other requests are scaled to the sample, so that a fault in it counts once.
        let good = (all.all - all.bad) * faults.all / all.bad.max(1.0);
        let bad = faults.all - faults.bad;
        let slice = Self {
            axis,
            faults,
            rest: Share {
                bad,
                all: bad + good,
            },
            stands_for_all: false,
        };
        (slice, counts.first().map_or(0, |(source, _)| *source))
    }
}

/// Returns the rule that forbids `action`, if the fault is confined to the source of `slice`.
/// `is_faulty` is the action's test for the other requests.
pub(crate) fn locate(
    action: Action,
    slice: Slice,
    is_faulty: impl FnOnce(Share) -> bool,
) -> Option<Exception> {
    let has_most = 2.0 * slice.faults.bad >= slice.faults.all;
    let is_confined = has_most && !slice.stands_for_all && !is_faulty(slice.rest);
    action
        .exception(slice.axis)
        .filter(|rule| is_confined && rule.is_on())
}

/// Returns the usual test for [`locate`]: several requests are faulty, and at least the share `rate`.
pub(crate) fn from_rate(rate: f64) -> impl Fn(Share) -> bool {
    move |rest| rest.bad >= CONFIRMED_BY && rest.rate() >= rate
}

#[cfg(test)]
mod tests {
    use super::*;

    fn located(action: Action, axis: Axis, sources: &[u64], served: f64) -> Option<Exception> {
        let bad = sources.len() as f64;
        let all = Share {
            bad,
            all: bad + served,
        };
        let (slice, _) = Slice::of_worst(axis, sources.iter().copied(), 1, all);
        locate(action, slice, from_rate(0.1))
    }

    #[test]
    fn a_fault_is_confined_unless_other_sources_confirm_it() {
        let of_clients = |sources, served| located(Action::Eject, Axis::Client, sources, served);
        let confined = Some(Exception::EjectionOneClient);
        assert_eq!(of_clients(&[1, 1, 1, 1, 2], 0.0), confined);
        assert_eq!(of_clients(&[1, 1, 1, 2, 3], 10.0), None);
        assert_eq!(of_clients(&[1, 1, 1, 2, 3], 30.0), confined);
        assert_eq!(of_clients(&[1, 1, 2, 3, 4], 40.0), None);
    }

    #[test]
    fn the_location_selects_the_action() {
        let all = [
            Action::OpenBreaker,
            Action::Throttle,
            Action::MoveKind,
            Action::Eject,
        ];
        let allowed = |axis| {
            let is_allowed = |action: &Action| located(*action, axis, &[1; 5], 20.0).is_none();
            Vec::from_iter(all.into_iter().filter(is_allowed))
        };
        assert_eq!(allowed(Axis::Agent), []);
        assert_eq!(allowed(Axis::Client), []);
        assert_eq!(allowed(Axis::Endpoint), [Action::Eject]);
        assert_eq!(allowed(Axis::Url), [Action::MoveKind, Action::Eject]);
    }
}
