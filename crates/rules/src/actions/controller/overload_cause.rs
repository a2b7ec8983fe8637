//! Determines whether a backend's 503 and 429 responses are caused by load, in which case
//! throttling helps.
//!
//! Load is not the cause if only a few URLs, clients, methods or path prefixes get these responses.
//! Otherwise the controller tests it by sending less traffic. Throttling continues only if the
//! backend then rejects a smaller share of requests, or its clients are [no worse off](crate::effect).
//!
//! The controller also watches the effect of removing the throttle, and restores it if rejections
//! rise sharply.
//!
//! Some backends answer their excess with other errors, such as 500 or gRPC's `UNAVAILABLE`. Errors
//! therefore count as rejections while a backend keeps its throughput under rising demand, unless the
//! test shows that load does not cause them.

use std::time::Duration;

use super::in_flight::InFlight;
use crate::{
    diagnosis::{
        comparison::Share,
        locate::{Action, NEARLY_ALL, Slice, locate},
    },
    effect::Goodput,
    evidence::Suspect,
    outliers::{OutlierCandidate, SMALL_PART},
    queue::QueueState,
    rules::{Exception, Mechanism},
    throttle::{FLOOR, LONGEST, Load, MARGIN, SPACING},
    time::Timestamp,
    verdict::FleetView,
    window::{Counts, Window, slot_start},
};

/// Throttling starts when the backend rejects at least `START_SHARE` of its requests, and has
/// rejected at least `START_REJECTIONS` within `START_WITHIN`. With fewer rejections, testing
/// whether throttling helps would harm more clients than it could benefit.
const START_SHARE: f64 = 0.2;
const START_REJECTIONS: u64 = 20;
const START_WITHIN: Duration = Duration::from_millis(2400);

/// The most URLs or clients to which rejections can be confined.
const MAX_OUTLIERS: usize = 6;

/// The factor by which the overall rejection rate must exceed that without the accused. Groups need
/// more, because their successes count towards the rest at agents that have seen no rejection yet.
const MORE_OFTEN: f64 = 2.0;
const GROUP_MORE_OFTEN: f64 = 4.0;

/// The time that a change of the throttle takes to show in agents' reports.
const LAG: Duration = Duration::from_millis(400);

/// The log-likelihood ratio that decides whether less traffic has reduced the rejections.
const DECIDES: f64 = 3.0;

/// The time after which a test is decided, however few requests it has had.
const LONGEST_TEST: Duration = Duration::from_millis(1500);

/// The share of its throughput that a backend may lose in a test of the throttle, and under a throttle
/// that has passed its test.
const LOST_IN_TEST: f64 = 0.15;
const LOST_LATER: f64 = 0.4;

/// A removed throttle is restored if the odds of a rejection grow by this factor.
const RELAPSE: f64 = 3.0;

/// How long throttling is suspended after it has not helped. The first pause is short, because the first
/// test compares against the start of the fault, when a backend serves more than it can sustain.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LATER_PAUSE: Duration = Duration::from_secs(30);

/// Checks whether throttling one backend actually reduces its overload responses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct OverloadCause {
    state: State,
    /// Whether the throttle has met a traffic spike, with which it then ends.
    has_surged: bool,
    /// When the backend was last throttled, and how it did then.
    throttled: Option<(Timestamp, Before)>,
    /// Whether errors count as rejections.
    pub(super) includes_errors: bool,
    /// When they last did so under a throttle.
    errors_throttled_at: Option<Timestamp>,
    /// When a test last showed that less traffic does not help.
    refuted_at: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum State {
    /// The backend is not throttled.
    #[default]
    Free,
    /// The throttle has been tightened, and stays unchanged until the effect is known.
    Testing {
        cut_at: Option<Timestamp>,
        before: Before,
    },
    /// Load is the confirmed cause. The backend serves `accepted` requests per second.
    Throttled { accepted: f64 },
    /// Throttling did not help at a demand of `wanted` requests per second.
    Paused { until: Timestamp, wanted: f64 },
}

/// How a backend did before its throttle was tightened or removed.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Before {
    /// The share of requests that the backend rejected.
    refused: f64,
    /// The requests per second that the backend served.
    accepted: f64,
    /// How long to suspend throttling if tightening the throttle turns out not to help.
    pause: Duration,
}

/// The statistics from which a throttle's effect is judged.
pub(super) struct Statistics<'a> {
    pub(super) view: &'a FleetView,
    pub(super) throttled: &'a Window,
    pub(super) suspects: &'a [Suspect],
    /// The load over the throttle's normal period.
    pub(super) load: Load,
    pub(super) in_flight: &'a InFlight,
    pub(super) queue: QueueState,
    pub(super) now: Timestamp,
}

impl Statistics<'_> {
    fn since(&self, from: Timestamp) -> Load {
        let ended = Load {
            directed: self.load.directed,
            confirmed: self.load.confirmed,
            span: self.now.since(from),
            ..Load::since(self.view, self.throttled, self.suspects, from)
        };
        self.in_flight.as_sent(ended, self.now)
    }

    /// Returns the current load, marked so that the throttle is removed.
    fn not_by_load(&self) -> Load {
        Load {
            confirmed: false,
            ..self.load
        }
    }

    /// Returns the load of the shortest recent period that `is_enough`.
    fn latest(&self, is_enough: impl Fn(&Load) -> bool) -> Option<Load> {
        let spans = (1..).map(|steps| LAG * steps);
        let spans = spans.take_while(|span| *span < self.load.span + LAG);
        spans
            .map(|span| self.since(self.now - span))
            .find(is_enough)
    }

    /// Returns the load since the last rejection, unless that was very recent.
    fn calm(&self) -> Option<Load> {
        let spans = (3..=8).map(|steps| self.since(self.now - SPACING * steps));
        spans.take_while(|load| load.overloads() == 0).last()
    }

    /// Returns the recent load if many URLs and clients are being rejected.
    fn overload(&self) -> Option<Load> {
        if !self.load.confirmed || self.load.overloads() < START_REJECTIONS {
            return None;
        }
        let load = self.latest(|load| load.overloads() >= START_REJECTIONS)?;
        (load.refused() >= START_SHARE && load.span <= START_WITHIN && self.is_of_all())
            .then_some(load)
    }

    fn is_of_all(&self) -> bool {
        let mut accused = self.view.accused();
        let refusals =
            |one: &OutlierCandidate| one.window.total_since(Timestamp::default()).overloads;
        accused.retain(|one| refusals(one) > 1);
        // Only entries of one kind and level can be added up, because all others overlap.
        let class = |one: &OutlierCandidate| (one.kind, one.level());
        accused.sort_by_cached_key(|one| (class(one), std::cmp::Reverse(refusals(one))));
        let mut classes = accused.chunk_by(|a, b| class(a) == class(b));
        let exception = classes.find_map(|worst| {
            (1..=worst.len().min(MAX_OUTLIERS)).find_map(|few| self.confined_to(&worst[..few]))
        });
        !exception.is_some_and(Exception::decides)
    }

    /// Returns an exception if the `accused` are rejected clearly more often than all other requests.
    fn confined_to(&self, accused: &[OutlierCandidate]) -> Option<Exception> {
        // The accused are tracked only from their first rejection on.
        let first = accused.iter().filter_map(|one| one.window.slots().next());
        let first = first.map(|(slot, _)| slot_start(slot)).min();
        let from = first.unwrap_or_default().max(self.now - self.load.span);
        let mut all = Counts::default();
        for pop in &self.view.pops {
            all += pop.total.total_since(from);
        }
        // Rejections return at once, so a pending request has been accepted.
        all.requests += self.in_flight.grown_since(from).max(0).unsigned_abs();
        let theirs = accused.iter().map(|one| one.window.total_since(from));
        let others = theirs.fold(all, Counts::saturating_sub);
        let refused = |counts: Counts| counts.overloads as f64 / counts.requests as f64;
        // A small sample of other requests may have no rejections by chance.
        let nats = -(others.requests as f64) * (1.0 - refused(all)).ln();
        // Any sample will do if the accused are new or small, and nobody else is rejected.
        let share: Option<f64> = accused.iter().map(OutlierCandidate::known_share).sum();
        let is_theirs = share.is_some_and(|share| share <= SMALL_PART) && others.overloads == 0;
        let is_group = accused[0].level().is_some();
        let slice = Slice {
            axis: accused[0].axis(),
            faults: Share::of(all.overloads - others.overloads, all.overloads),
            rest: Share::of(others.overloads, others.requests),
            stands_for_all: others.requests == 0
                || !(nats >= DECIDES || is_theirs)
                || (is_group && share.is_none_or(|share| share >= NEARLY_ALL)),
        };
        let more_often = if is_group {
            GROUP_MORE_OFTEN
        } else {
            MORE_OFTEN
        };
        locate(Action::Throttle, slice, |rest| {
            more_often * rest.rate() >= refused(all)
        })
    }
}

impl OverloadCause {
    /// Decides whether errors count as rejections. They continue to while they are throttled, because
    /// the higher demand soon becomes the normal one.
    pub(super) fn judge_errors(&mut self, queue: &QueueState, is_throttled: bool, now: Timestamp) {
        if self.includes_errors && is_throttled {
            self.errors_throttled_at = Some(now);
        }
        let were_throttled = self
            .errors_throttled_at
            .is_some_and(|at| now.since(at) < LONGEST);
        self.includes_errors = (queue.keeps_throughput() || were_throttled)
            && self
                .refuted_at
                .is_none_or(|at| now.since(at) >= LATER_PAUSE)
            && Mechanism::ThrottleErrors.is_on();
    }

    /// Returns the load to which the throttle is adjusted, or `None` to leave it at `admission`.
    pub(super) fn load(&mut self, admission: f64, statistics: &Statistics<'_>) -> Option<Load> {
        let queue = &statistics.queue;
        self.has_surged = queue.is_surging() || (self.has_surged && admission < 1.0);
        // Throttling is also suspended briefly, because the retries of rejected clients would look like
        // another spike.
        if self.has_surged && !queue.is_in_demand && Exception::ThrottleSpikeOver.decides() {
            self.state = State::paused(statistics.now + FIRST_PAUSE, &statistics.load);
            self.throttled = None;
            return Some(statistics.not_by_load());
        }
        if admission >= 1.0 {
            return (self.resume(statistics)).or_else(|| self.state.load(admission, statistics));
        }
        if !matches!(self.state, State::Paused { .. }) {
            self.throttled = Some((statistics.now, Before::of(&statistics.load)));
        }
        let was_testing = matches!(self.state, State::Testing { .. });
        let load = self.state.load(admission, statistics);
        if was_testing && matches!(self.state, State::Paused { .. }) {
            self.refuted_at = Some(statistics.now);
        }
        load
    }

    /// Restores a throttle that was just removed, if the backend rejects far more without it.
    fn resume(&mut self, statistics: &Statistics<'_>) -> Option<Load> {
        let is_recent = |(at, _): &(Timestamp, Before)| statistics.now.since(*at) < FIRST_PAUSE;
        let (ended, before) = self.throttled.filter(is_recent)?;
        let load = statistics.overload()?;
        let after = statistics.since(ended);
        let odds = |refused: f64| refused / (1.0 - refused);
        if !before.has_worsened(&after)
            || odds(after.refused()) <= RELAPSE * odds(before.refused)
            || !Mechanism::ThrottleAgain.decides()
        {
            return None;
        }
        self.state = State::Throttled {
            accepted: before.accepted,
        };
        Some(load)
    }
}

impl State {
    fn load(&mut self, admission: f64, statistics: &Statistics<'_>) -> Option<Load> {
        let now = statistics.now;
        let not_by_load = statistics.not_by_load();
        let is_cut = admission < 1.0;
        let accepted_now = statistics.load.per_second(statistics.load.accepted);
        match *self {
            Self::Testing { cut_at, before } if is_cut => {
                let cut_at = cut_at.unwrap_or(now);
                let after = statistics.since(cut_at + before.settles_in());
                let accepted = after.per_second(after.accepted);
                let refuted = || {
                    if Exception::ThrottleNoEffect.decides() {
                        Self::paused(now + before.pause, &after)
                    } else {
                        Self::Throttled { accepted }
                    }
                };
                *self = match before.helps(&after, now.since(cut_at)) {
                    None => {
                        let cut_at = Some(cut_at);
                        *self = Self::Testing { cut_at, before };
                        return None;
                    }
                    Some(true) => Self::Throttled { accepted },
                    // The throttle is already at its minimum, so it cannot be tightened further.
                    _ if admission <= MARGIN * FLOOR => refuted(),
                    // The backend probably spends its capacity on rejections, so try less traffic.
                    _ if before.has_worsened(&after) => {
                        return self.cut(after, accepted);
                    }
                    _ if !after.is_worse_than(before.accepted, LOST_IN_TEST) => {
                        return self.cut(after, before.accepted);
                    }
                    _ => refuted(),
                };
                self.load(admission, statistics)
            }
            Self::Throttled { accepted } if is_cut => {
                let is_of_few = statistics.load.refused() >= START_SHARE && !statistics.is_of_all();
                if is_of_few
                    || (statistics.load.is_worse_than(accepted, LOST_LATER)
                        && Exception::ThrottleNoEffect.decides())
                {
                    return Some(not_by_load);
                }
                // Rates over one second are noisy, so a rise is followed slowly.
                let accepted = accepted + (accepted_now - accepted).max(0.0) / 50.0;
                *self = Self::Throttled { accepted };
                Some(statistics.calm().unwrap_or(statistics.load))
            }
            Self::Paused { until, wanted }
                if now < until
                    && statistics.load.per_second(statistics.load.wanted) < 1.5 * wanted =>
            {
                Some(not_by_load)
            }
            // Another replica has set and tested this throttle.
            Self::Free | Self::Paused { .. } if is_cut => {
                *self = Self::Throttled { accepted: 0.0 };
                Some(statistics.load)
            }
            _ => match statistics
                .overload()
                .filter(|_| Mechanism::Throttle.decides())
            {
                Some(load) => self.start(load, statistics),
                None => {
                    // A brief dip in the rejections must not erase a failed test.
                    let has_failed =
                        matches!(*self, Self::Paused { until, .. } if now < until + LATER_PAUSE);
                    if !has_failed || statistics.load.overloads() == 0 {
                        *self = Self::Free;
                    }
                    Some(not_by_load)
                }
            },
        }
    }

    /// Starts the first test. After a spike, the throttle admits at least the normal request rate,
    /// because a backend that clears its backlog seems to have too little throughput.
    fn start(&mut self, load: Load, statistics: &Statistics<'_>) -> Option<Load> {
        let usual = statistics
            .queue
            .baseline_share(START_WITHIN)
            .unwrap_or_default();
        let accepted = load.accepted.max((usual * load.wanted as f64) as u64);
        self.cut(load, load.per_second(load.accepted));
        Some(Load { accepted, ..load })
    }

    fn paused(until: Timestamp, load: &Load) -> Self {
        // A large rise in demand ends the pause. The plan's figure is a floor, because a short sample
        // may be low by chance.
        let wanted = load.per_second(load.wanted).max(load.directed.total());
        Self::Paused { until, wanted }
    }

    fn cut(&mut self, load: Load, accepted: f64) -> Option<Load> {
        let before = Before {
            refused: load.refused(),
            accepted,
            pause: match self {
                Self::Testing { before, .. } => before.pause,
                Self::Paused { .. } => LATER_PAUSE,
                Self::Free | Self::Throttled { .. } => FIRST_PAUSE,
            },
        };
        *self = Self::Testing {
            cut_at: None,
            before,
        };
        Some(load)
    }
}

impl Load {
    /// Returns whether clients are worse off than when the backend served `accepted` requests per second.
    /// A throttle cannot serve more than that, so only that much of the demand counts.
    fn is_worse_than(&self, accepted: f64, tolerance: f64) -> bool {
        let wanted = (accepted * self.span.as_secs_f64()).min(self.wanted as f64);
        Goodput::new(wanted, self.accepted as f64).is_worse_than(Goodput::new(1.0, 1.0), tolerance)
    }
}

impl Before {
    fn of(load: &Load) -> Self {
        Self {
            refused: load.refused(),
            accepted: load.per_second(load.accepted),
            pause: FIRST_PAUSE,
        }
    }

    /// Returns the wait before a test is measured. A backend that rejects much has a backlog to reject
    /// first.
    fn settles_in(&self) -> Duration {
        LAG.div_f64((1.0 - self.refused).max(0.25))
    }

    /// Returns whether a test that began `age` ago has reduced the rejections, if that is known yet.
    fn helps(&self, after: &Load, age: Duration) -> Option<bool> {
        let fallen = (self.refused / 2.0).min(2.0 * (MARGIN - 1.0));
        let nats = self.nats_for(fallen, after);
        let is_known = nats.abs() >= DECIDES && after.span >= LAG;
        (is_known || age > self.settles_in() + LONGEST_TEST).then_some(nats >= 0.0)
    }

    /// Returns whether the rejections have risen by more than chance can explain.
    fn has_worsened(&self, after: &Load) -> bool {
        after.overloads() >= START_REJECTIONS
            && (1.0 - LOST_IN_TEST) * after.refused() > self.refused
            && self.nats_for(after.refused(), after) >= DECIDES
    }

    /// Returns the log-likelihood ratio by which `load` favours the rate `refused` over the earlier one.
    fn nats_for(&self, refused: f64, load: &Load) -> f64 {
        let now = refused.clamp(0.01, 0.99);
        let before = self.refused.clamp(0.01, 0.95);
        load.overloads() as f64 * (now / before).ln()
            + load.accepted as f64 * ((1.0 - now) / (1.0 - before)).ln()
    }
}
