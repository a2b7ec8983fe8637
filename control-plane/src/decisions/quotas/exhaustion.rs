//! Decides when to write events about a quota. There is one event when the quota starts rejecting
//! requests and one when it stops, with a minimum interval so that a flapping quota cannot flood
//! the event log.

use std::time::Duration;

use fleet_rules::{Timestamp, ids::ServiceName};
use rampmeter_api::v1;

use crate::{decisions::DecisionContext, state::events, store::QuotaView};

/// The minimum interval between two events about the same quota.
pub(super) const EVENT_GAP: Duration = Duration::from_secs(60);

/// How long to wait after a quota starts rejecting requests before writing the event that reports
/// this. The wait lets the event show settled values, because measured rates lag behind the
/// requests.
const SETTLED: Duration = Duration::from_secs(5);

/// The minimum fraction of demand that a quota must reject to count as rejecting requests. The
/// rejections per second must also exceed [`REFUSED_RATE`]. A threshold is needed because the
/// demand and the admitted rate are averages, which differ slightly even if nothing is rejected.
const REFUSED_SHARE: f64 = 0.01;
/// The rate of rejections, in requests per second, that a quota must exceed to count as rejecting.
const REFUSED_RATE: f64 = 0.1;

/// A change in a quota's state that is reported as an event.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum QuotaEvent {
    /// The quota started rejecting requests.
    Exhausted,
    /// The quota stopped rejecting requests.
    Recovered {
        /// How long the quota was rejecting requests, including pauses.
        lasted: Duration,
        /// The total number of requests that the quota rejected before it stopped rejecting.
        refused: f64,
    },
}

/// Tracks one quota's rejections and the time of its last event, in order to decide when the next
/// event is due.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct QuotaRejections {
    /// The time at which the quota started rejecting requests.
    since: Option<Timestamp>,
    /// The quota's rates at the moment of highest demand since it started rejecting requests. They
    /// are kept for the event that reports the start of the rejections, and cleared once that event
    /// has been written.
    most: Option<QuotaView>,
    /// The number of requests rejected since rejections started.
    refused: f64,
    last_event: Option<Timestamp>,
    /// The time at which `check` last updated the count of rejected requests.
    checked: Timestamp,
}

impl QuotaRejections {
    /// Updates the quota's rejection state from `total`, its current fleet-wide rates. If an event
    /// about the start or end of rejections is due, returns the rates to show in the event, and the
    /// event.
    pub(super) fn check(
        &mut self,
        total: QuotaView,
        now: Timestamp,
    ) -> Option<(QuotaView, QuotaEvent)> {
        let refused = (total.wanted - total.admitted).max(0.0);
        let refusing = refused > REFUSED_RATE && refused > REFUSED_SHARE * total.wanted;
        if self.since.is_some() {
            self.refused += refused * now.since(self.checked).as_secs_f64();
        }
        self.checked = now;
        if self
            .last_event
            .is_some_and(|last| now.since(last) < EVENT_GAP)
        {
            return None;
        }
        let Some(since) = self.since else {
            if refusing {
                self.since = Some(now);
                self.most = Some(total);
            }
            return None;
        };
        let news = match self.most {
            Some(most) => {
                let most = if total.wanted > most.wanted {
                    total
                } else {
                    most
                };
                self.most = Some(most);
                if refusing && now.since(since) < SETTLED {
                    return None;
                }
                self.most = None;
                // If the burst of requests is already over, the current rates have decayed, so
                // report the peak rates in the event instead.
                (if refusing { total } else { most }, QuotaEvent::Exhausted)
            }
            None if refusing => return None,
            None => {
                self.since = None;
                let lasted = now.since(since);
                let refused = std::mem::take(&mut self.refused);
                (total, QuotaEvent::Recovered { lasted, refused })
            }
        };
        self.last_event = Some(now);
        Some(news)
    }

    /// Returns whether this state can be dropped: the quota is not rejecting requests, and the
    /// minimum interval between events has passed since its last event.
    pub(super) fn is_over(&self, now: Timestamp) -> bool {
        self.since.is_none()
            && self
                .last_event
                .is_none_or(|last| now.since(last) >= EVENT_GAP)
    }
}

/// Builds the event for a quota that has started or stopped rejecting requests. `total` is the
/// demand summed over the fleet.
pub(crate) fn of_quota(
    ctx: &DecisionContext,
    service: &ServiceName,
    key: u64,
    rate: f64,
    total: QuotaView,
    news: QuotaEvent,
) -> v1::Event {
    let of_key = match key {
        0 => String::new(),
        key => format!(" for key {key:016x}"),
    };
    let QuotaView {
        wanted,
        admitted,
        agents,
        ..
    } = total;
    let who = match agents {
        1 => "1 agent receives".to_owned(),
        agents => format!("{agents} agents receive"),
    };
    let (kind, what) = match news {
        QuotaEvent::Exhausted => (
            v1::EventKind::QuotaExhausted,
            format!(
                "is exhausted: {who} {wanted:.0} requests/s, but only {admitted:.0}/s are admitted"
            ),
        ),
        QuotaEvent::Recovered { lasted, refused } => (
            v1::EventKind::QuotaRecovered,
            format!(
                "has stopped rejecting requests: {who} {wanted:.0}/s; over {:.0} s it rejected \
                 {refused:.0} requests",
                lasted.as_secs_f64()
            ),
        ),
    };
    let summary = format!("the quota of {service}{of_key}, {rate}/s, {what}");
    v1::Event {
        service: service.as_str().to_owned(),
        ..events::stamp(ctx, None, None).event(kind, summary)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Timestamp {
        Timestamp::from_millis(1_000_000 + seconds * 1_000)
    }

    fn rates(wanted: f64, admitted: f64) -> QuotaView {
        QuotaView {
            wanted,
            admitted,
            ..QuotaView::default()
        }
    }

    #[test]
    fn a_quota_that_flaps_is_reported_once_a_minute() {
        let mut refusals = QuotaRejections::default();
        let mut events = Vec::new();
        for second in 0..300 {
            let admitted = if second % 2 == 0 { 500.0 } else { 700.0 };
            if let Some((_, news)) = refusals.check(rates(700.0, admitted), at(second)) {
                events.push((second, news));
            }
        }
        assert!((4..=5).contains(&events.len()), "{events:?}");
        assert!(events.windows(2).all(|pair| pair[1].0 - pair[0].0 >= 60));
        assert_eq!(events[0], (1, QuotaEvent::Exhausted));
    }

    #[test]
    fn rates_are_reported_once_they_are_those_that_callers_send() {
        let mut refusals = QuotaRejections::default();
        for (second, wanted) in [(0, 200.0), (1, 500.0), (2, 620.0), (4, 690.0)] {
            assert_eq!(refusals.check(rates(wanted, 100.0), at(second)), None);
        }
        let settled = rates(700.0, 100.0);
        let news = Some((settled, QuotaEvent::Exhausted));
        assert_eq!(refusals.check(settled, at(5)), news);
    }

    #[test]
    fn a_short_burst_is_reported_with_its_highest_rates() {
        let mut refusals = QuotaRejections::default();
        let burst = rates(700.0, 500.0);
        for (second, seen) in [(0, rates(300.0, 200.0)), (1, burst), (2, rates(90.0, 60.0))] {
            assert_eq!(refusals.check(seen, at(second)), None);
        }
        let news = Some((burst, QuotaEvent::Exhausted));
        assert_eq!(refusals.check(rates(0.0, 0.0), at(3)), news);
    }

    #[test]
    fn the_end_is_reported_with_the_refused_requests() {
        let mut refusals = QuotaRejections::default();
        assert_eq!(refusals.check(rates(100.0, 100.0), at(0)), None);
        let mut reported = Vec::new();
        for second in 1..=66 {
            reported.extend(refusals.check(rates(700.0, 500.0), at(second)));
        }
        assert_eq!(reported, [(rates(700.0, 500.0), QuotaEvent::Exhausted)]);
        assert!(!refusals.is_over(at(66)));
        let over = refusals.check(rates(400.0, 399.9), at(67)).expect("news");
        let QuotaEvent::Recovered { lasted, refused } = over.1 else {
            panic!("{over:?}");
        };
        assert_eq!(lasted, Duration::from_secs(66));
        assert!((refused - 13_000.0).abs() < 1.0, "{refused}");
        assert!(refusals.is_over(at(127)));
    }
}
