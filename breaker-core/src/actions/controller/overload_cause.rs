//! Determines whether a backend's 503 and 429 responses are caused by load, in which case
//! throttling helps.
//!
//! Load is not the cause if only a few URLs, clients, methods or path prefixes get these responses.
//! Otherwise the controller tests it by sending less traffic. Throttling continues only if the
//! backend then rejects a smaller share of requests, or still serves as many as before.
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
    evidence::Suspect,
    outliers::{self, NEARLY_ALL, OutlierCandidate, SMALL_PART},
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

/// If a backend's overload responses are concentrated on at most this many URLs or clients, those
/// URLs or clients are taken as the cause, and the backend does not count as overloaded.
const MAX_OUTLIERS: usize = 6;

/// The factor by which the overall rejection rate must exceed that without the accused. Groups need
/// more, because their successes count towards the rest at agents that have seen no rejection yet.
const MORE_OFTEN: f64 = 2.0;
const GROUP_MORE_OFTEN: f64 = 4.0;

/// The time that a change of the throttle takes to become visible in agents' reports. The change's
/// effect is measured over multiples of this duration.
const LAG: Duration = Duration::from_millis(400);

/// The strength of evidence needed to decide whether sending less traffic reduced a backend's
/// rejections, as a log-likelihood ratio in nats.
const DECIDES: f64 = 3.0;

/// The maximum duration of a test of whether a tighter throttle reduces a backend's overload
/// responses. It is counted from when the throttle takes effect. After this time, the test is
/// decided even if there were very few requests.
const LONGEST_TEST: Duration = Duration::from_millis(1500);

/// Tightening the throttle counts as unhelpful if the backend's throughput then drops below this
/// share of what it was before.
const HELD: f64 = 0.85;

/// The throttle is removed if the backend's throughput drops below this share of its earlier level,
/// even if throttling helped at first.
const LOST: f64 = 0.6;

/// A throttle that was just removed is restored if the backend's ratio of rejected to accepted
/// requests then grows by more than this factor.
const RELAPSE: f64 = 3.0;

/// The admitted share below which a throttle is removed in one step once the backend stops
/// rejecting requests. Relaxing the throttle gradually from so low a share would take seconds.
const DEEP: f64 = 0.2;

/// How long to suspend throttling after a test shows that it does not help: `FIRST_PAUSE` the first
/// time, and `LATER_PAUSE` after that. A large rise in demand ends the pause early.
///
/// The first pause is short because the first test is unreliable. It compares against the start of
/// the fault, when the backend briefly served more than it can sustain.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LATER_PAUSE: Duration = Duration::from_secs(30);

/// Checks whether throttling one backend actually reduces its overload responses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct OverloadCause {
    state: State,
    /// Whether a traffic spike has been seen while the current throttle has been active. If so, the
    /// throttle is removed once the spike is over.
    has_surged: bool,
    /// The last time at which the backend was throttled, with its rejection rate and throughput at
    /// that time. Used to detect whether removing the throttle made things worse.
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
    /// A test is running to see whether a tighter throttle reduces the backend's rejections. The
    /// throttle has been or is about to be tightened, and then stays unchanged until the effect is
    /// known.
    Testing {
        cut_at: Option<Timestamp>,
        before: Before,
    },
    /// The backend is throttled, because load was confirmed as the cause of its rejections.
    /// `accepted` is its throughput under the throttle, in requests per second.
    Throttled { accepted: f64 },
    /// Throttling is suspended until `until`, because it did not reduce the backend's rejections.
    /// `wanted` is the demand at which throttling failed to help, in requests per second.
    Paused { until: Timestamp, wanted: f64 },
}

/// A backend's rejection rate and throughput from before the throttle was tightened or removed.
/// They are compared with later values to judge the effect of that change.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Before {
    /// The share of requests that the backend rejected.
    refused: f64,
    /// The requests per second that the backend served.
    accepted: f64,
    /// How long to suspend throttling if tightening the throttle turns out not to help.
    pause: Duration,
}

/// The current statistics from which the controller judges whether throttling reduces a backend's
/// overload responses.
pub(super) struct Statistics<'a> {
    pub(super) view: &'a FleetView,
    pub(super) metered: &'a Window,
    pub(super) suspects: &'a [Suspect],
    /// The backend's recent demand and accepted requests, measured over the period that the
    /// throttle normally uses.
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
            ..Load::since(self.view, self.metered, self.suspects, from)
        };
        self.in_flight.as_sent(ended, self.now)
    }

    /// Returns load statistics that will cause the throttle to be removed. They are the current
    /// statistics, marked to say that overload is not confirmed as the cause of the backend's
    /// rejections.
    fn not_by_load(&self) -> Load {
        Load {
            confirmed: false,
            ..self.load
        }
    }

    /// Looks back over longer and longer periods that end now, and returns the backend's load
    /// statistics for the first period that satisfies `is_enough`.
    fn latest(&self, is_enough: impl Fn(&Load) -> bool) -> Option<Load> {
        let spans = (1..).map(|steps| LAG * steps);
        let spans = spans.take_while(|span| *span < self.load.span + LAG);
        spans
            .map(|span| self.since(self.now - span))
            .find(is_enough)
    }

    /// Returns the backend's load statistics for the latest period without any overload response,
    /// or `None` if there was such a response very recently.
    fn calm(&self) -> Option<Load> {
        let spans = (3..=8).map(|steps| self.since(self.now - SPACING * steps));
        spans.take_while(|load| load.overloads() == 0).last()
    }

    /// Returns the recent load if the backend is rejecting many requests across many URLs and
    /// clients.
    fn overload(&self) -> Option<Load> {
        if !self.load.confirmed || self.load.overloads() < START_REJECTIONS {
            return None;
        }
        let load = self.latest(|load| load.overloads() >= START_REJECTIONS)?;
        (load.refused() >= START_SHARE && load.span <= START_WITHIN && self.is_of_all())
            .then_some(load)
    }

    fn is_of_all(&self) -> bool {
        let mut accused = Vec::new();
        for pop in &self.view.pops {
            outliers::merge(&mut accused, &pop.accused);
        }
        let refusals =
            |one: &OutlierCandidate| one.window.total_since(Timestamp::default()).overloads;
        accused.retain(|one| refusals(one) > 1);
        // Only entries of one kind and level can be added up, because all others overlap.
        let class = |one: &OutlierCandidate| (one.kind, one.level());
        accused.sort_by_cached_key(|one| (class(one), std::cmp::Reverse(refusals(one))));
        let mut classes = accused.chunk_by(|a, b| class(a) == class(b));
        let is_of_few = classes.any(|worst| {
            (1..=worst.len().min(MAX_OUTLIERS)).any(|few| self.others_fare_better(&worst[..few]))
        });
        !(is_of_few && Exception::ThrottleFewSources.decides())
    }

    /// Returns whether the `accused` are rejected clearly more often than all other requests.
    fn others_fare_better(&self, accused: &[OutlierCandidate]) -> bool {
        // Compare these URLs or clients with the remaining traffic only from their first rejection
        // onwards, because their requests were not tracked before then.
        let first = accused.iter().filter_map(|one| one.window.slots().next());
        let first = first.map(|(slot, _)| slot_start(slot)).min();
        let from = first.unwrap_or_default().max(self.now - self.load.span);
        let mut all = Counts::default();
        for pop in &self.view.pops {
            all += pop.total.total_since(from);
        }
        // Count pending requests as accepted by the backend, however late their responses arrive.
        // Rejections return immediately, so a request that is still pending was not rejected.
        all.requests += self.in_flight.grown_since(from).max(0).unsigned_abs();
        let theirs = accused.iter().map(|one| one.window.total_since(from));
        let others = theirs.fold(all, Counts::saturating_sub);
        let refused = |counts: Counts| counts.overloads as f64 / counts.requests as f64;
        // Require a large enough sample of requests from other URLs or clients. A small sample
        // could contain no rejections by chance, even at an overloaded backend.
        let nats = -(others.requests as f64) * (1.0 - refused(all)).ln();
        // Any sample will do if the accused are new or small, and nobody else is rejected.
        let share: Option<f64> = accused.iter().map(OutlierCandidate::known_share).sum();
        let is_theirs = share.is_some_and(|share| share <= SMALL_PART) && others.overloads == 0;
        let more_often = match accused[0].level() {
            None => MORE_OFTEN,
            Some(_) if share.is_some_and(|share| share < NEARLY_ALL) => GROUP_MORE_OFTEN,
            Some(_) => return false,
        };
        (nats >= DECIDES || is_theirs) && more_often * refused(others) < refused(all)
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

    /// Returns the backend's load statistics from which to adjust the throttle, or `None` to leave
    /// the throttle unchanged. `admission` is the share of requests that the throttle currently
    /// admits.
    pub(super) fn load(&mut self, admission: f64, statistics: &Statistics<'_>) -> Option<Load> {
        let queue = &statistics.queue;
        self.has_surged = queue.is_surging() || (self.has_surged && admission < 1.0);
        let is_too_deep =
            admission < DEEP && statistics.calm().is_some() && Exception::ThrottleCalm.decides();
        // Remove the throttle, because the traffic spike or burst of rejections that caused it is
        // over. Also suspend throttling briefly, because the retries of rejected clients would look
        // like another spike.
        if is_too_deep
            || (self.has_surged && !queue.is_in_demand && Exception::ThrottleSpikeOver.decides())
        {
            self.state = State::paused(statistics.now + FIRST_PAUSE, &statistics.load);
            self.throttled.take_if(|_| self.has_surged);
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

    /// Checks whether a throttle that was just removed must be restored, because the backend
    /// rejects far more requests without it. If so, returns the load statistics from which to set
    /// it.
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
                    // The rejection rate rose despite the throttle. The backend is probably
                    // spending more of its capacity on rejecting requests, so tighten the throttle
                    // further and test again.
                    _ if before.has_worsened(&after) => {
                        return self.cut(after, accepted);
                    }
                    _ if accepted >= HELD * before.accepted => {
                        return self.cut(after, before.accepted);
                    }
                    _ => refuted(),
                };
                self.load(admission, statistics)
            }
            Self::Throttled { accepted } if is_cut => {
                let is_of_few = statistics.load.refused() >= START_SHARE && !statistics.is_of_all();
                if is_of_few
                    || (accepted_now < LOST * accepted
                        && Exception::ThrottleLosesThroughput.decides())
                {
                    return Some(not_by_load);
                }
                // Follow a rise in throughput slowly, because rates measured over one second are
                // noisy.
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
            // A throttle is active that this replica did not set, so another replica set it. Keep
            // the throttle without first testing whether it helps.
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
                    // Check whether throttling recently failed to help. If so, stay in the `Paused`
                    // state while the backend still rejects any requests, so that a brief dip in
                    // the rejection rate does not erase the record of that failure.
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

    /// Starts throttling, as a test of whether less traffic reduces the backend's rejections.
    /// During or just after a traffic spike, the throttle admits at least the normal request rate.
    /// A limit based on the measured throughput would be too low at that time, because the backend
    /// is still clearing the spike's backlog.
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
        // Record the current demand, because a large rise above this level ends the pause in
        // throttling. Use at least the demand that the failover plan sends to this backend. A short
        // sample may be low by chance, and normal traffic would then look like a rise.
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

impl Before {
    fn of(load: &Load) -> Self {
        Self {
            refused: load.refused(),
            accepted: load.per_second(load.accepted),
            pause: FIRST_PAUSE,
        }
    }

    /// Returns how long to wait after tightening the throttle before measuring the effect. The wait
    /// grows with the backend's rejection rate, because it may still have a backlog of requests to
    /// reject. Waiting then costs little, since few requests were being served.
    fn settles_in(&self) -> Duration {
        LAG.div_f64((1.0 - self.refused).max(0.25))
    }

    /// Returns whether tightening the throttle has reduced the backend's rejection rate, or `None`
    /// if it is too early to tell. `age` is how long ago the throttle was tightened.
    fn helps(&self, after: &Load, age: Duration) -> Option<bool> {
        let fallen = (self.refused / 2.0).min(2.0 * (MARGIN - 1.0));
        let nats = self.nats_for(fallen, after);
        let is_known = nats.abs() >= DECIDES && after.span >= LAG;
        (is_known || age > self.settles_in() + LONGEST_TEST).then_some(nats >= 0.0)
    }

    /// Returns whether the backend's rejection rate in `after` exceeds the earlier rate in `self`
    /// by more than chance can explain.
    fn has_worsened(&self, after: &Load) -> bool {
        after.overloads() >= START_REJECTIONS
            && HELD * after.refused() > self.refused
            && self.nats_for(after.refused(), after) >= DECIDES
    }

    /// Returns how strongly the observed `load` suggests that the backend's rejection rate has
    /// changed to `refused`. The result is a log-likelihood ratio in nats. A positive value favours
    /// the rate `refused`, and a negative value favours the earlier rate stored in `self`.
    fn nats_for(&self, refused: f64, load: &Load) -> f64 {
        let now = refused.clamp(0.01, 0.99);
        let before = self.refused.clamp(0.01, 0.95);
        load.overloads() as f64 * (now / before).ln()
            + load.accepted as f64 * ((1.0 - now) / (1.0 - before)).ln()
    }
}
