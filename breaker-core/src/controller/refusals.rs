//! Whether a backend's 503s and 429s are caused by load, so that the throttle helps.
//!
//! They are not if they belong to a few URLs or callers. Otherwise only a test can tell: after each
//! cut of the admission, a smaller share must be refused, or as many must be served as before. The
//! end of a throttle is a test, too: if the refusals multiply then, it resumes.

use std::time::Duration;

use super::in_flight::InFlight;
use crate::{
    accused::{self, Accused, AccusedKind},
    evidence::Suspect,
    queue::QueueState,
    throttle::{FLOOR, LONGEST, Load, MARGIN, SHORTEST, SPACING},
    time::Timestamp,
    vantage::FleetView,
    window::{Counts, Window, slot_start},
};

/// The throttle starts at this share of refusals, and at so many within this time. A cut for fewer would
/// cost more callers than it serves before its effect is known.
const START_SHARE: f64 = 0.2;
const START_REFUSALS: u64 = 20;
const START_WITHIN: Duration = Duration::from_millis(2400);

/// Refusals of at most so many URLs or callers are theirs, not the backend's.
const MAX_OUTLIERS: usize = 6;

/// Time until reports show a cut; also the step in which spans are chosen.
const LAG: Duration = Duration::from_millis(400);

/// Evidence that decides a test, in nats.
const DECIDES: f64 = 3.0;

/// A test takes no longer than this once the cut shows, however few requests there are.
const LONGEST_TEST: Duration = Duration::from_millis(1500);

/// A cut after which it serves less than this share of what it did fails its test.
const HELD: f64 = 0.85;

/// A throttle under which it serves less than this share of what it did ends, whatever its test said.
const LOST: f64 = 0.6;

/// A throttle resumes if its end multiplies the refusals for each accepted request by this.
const RELAPSE: f64 = 3.0;

/// A lower admission would take seconds to rise by the margin.
const DEEP: f64 = 0.2;

/// After a first failed test, and after later ones, the same demand is not metered for this long. The
/// first compares with the onset of the trouble, when the backend still served more than it can now.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
const LATER_PAUSE: Duration = Duration::from_secs(30);

/// Tests the throttle of one backend by its effect.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct Refusals {
    state: State,
    /// There was a surge since the cut.
    has_surged: bool,
    /// When the backend was last throttled, and how it fared.
    throttled: Option<(Timestamp, Before)>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq)]
enum State {
    /// Nothing is metered.
    #[default]
    Free,
    /// The admission is cut, or about to be, and stays until its effect is known.
    Testing {
        cut_at: Option<Timestamp>,
        before: Before,
    },
    /// Load was the cause, and it has served so many requests a second since.
    Metered {
        accepted: f64,
        /// The cut that showed it.
        test: Option<(Timestamp, Before)>,
    },
    /// Load was not the cause at this demand, in requests a second.
    Paused { until: Timestamp, wanted: f64 },
}

/// A backend before a cut, or before the end of a throttle.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Before {
    /// The share that it refused.
    refused: f64,
    /// Requests a second that it served.
    accepted: f64,
    /// The pause after this test, if it fails.
    pause: Duration,
}

/// The figures of one look.
pub(super) struct Figures<'a> {
    pub(super) view: &'a FleetView,
    pub(super) metered: &'a Window,
    pub(super) suspects: &'a [Suspect],
    /// Over the throttle's own span.
    pub(super) load: Load,
    pub(super) in_flight: &'a InFlight,
    pub(super) queue: QueueState,
    pub(super) now: Timestamp,
}

impl Figures<'_> {
    fn since(&self, from: Timestamp) -> Load {
        let ended = Load {
            directed: self.load.directed,
            confirmed: self.load.confirmed,
            span: self.now.since(from),
            ..Load::since(self.view, self.metered, self.suspects, from)
        };
        self.in_flight.as_sent(ended, self.now)
    }

    /// The load that ends a throttle.
    fn not_by_load(&self) -> Load {
        Load {
            confirmed: false,
            ..self.load
        }
    }

    /// The shortest recent span of which `is_enough` holds.
    fn latest(&self, is_enough: impl Fn(&Load) -> bool) -> Option<Load> {
        let spans = (1..).map(|steps| LAG * steps);
        let spans = spans.take_while(|span| *span < self.load.span + LAG);
        spans
            .map(|span| self.since(self.now - span))
            .find(is_enough)
    }

    /// The load since the last refusal, if that was a while ago.
    fn calm(&self) -> Option<Load> {
        let spans = (3..=8).map(|steps| self.since(self.now - SPACING * steps));
        spans.take_while(|load| load.overloads() == 0).last()
    }

    /// The latest load, if the backend refuses many requests of many URLs and callers.
    fn overload(&self) -> Option<Load> {
        if !self.load.confirmed || self.load.overloads() < START_REFUSALS {
            return None;
        }
        let load = self.latest(|load| load.overloads() >= START_REFUSALS)?;
        (load.refused() >= START_SHARE && load.span <= START_WITHIN && self.is_of_all())
            .then_some(load)
    }

    fn is_of_all(&self) -> bool {
        !self.belongs_to_few(AccusedKind::Url) && !self.belongs_to_few(AccusedKind::Caller)
    }

    /// Whether the others fare clearly better than the few URLs or callers with most refusals.
    fn belongs_to_few(&self, kind: AccusedKind) -> bool {
        let mut accused = Vec::new();
        for pop in &self.view.pops {
            accused::merge(&mut accused, &pop.accused);
        }
        let refusals = |one: &Accused| one.window.total_since(Timestamp::default()).overloads;
        accused.retain(|one| one.kind == kind && refusals(one) > 1);
        accused.sort_by_cached_key(|one| std::cmp::Reverse(refusals(one)));
        (1..=accused.len().min(MAX_OUTLIERS)).any(|few| self.others_fare_better(&accused[..few]))
    }

    fn others_fare_better(&self, accused: &[Accused]) -> bool {
        // Their requests are counted from their first refusal on.
        let first = accused.iter().filter_map(|one| one.window.slots().next());
        let first = first.map(|(slot, _)| slot_start(slot)).min();
        let from = first.unwrap_or_default().max(self.now - self.load.span);
        let mut all = Counts::default();
        for pop in &self.view.pops {
            all += pop.total.total_since(from);
        }
        // Requests that wait were not refused, however late their answers come.
        all.requests += self.in_flight.grown_since(from).max(0).unsigned_abs();
        let theirs = accused.iter().map(|one| one.window.total_since(from));
        let others = theirs.fold(all, Counts::saturating_sub);
        let refused = |counts: Counts| counts.overloads as f64 / counts.requests as f64;
        // Too few others may all be served by chance.
        let nats = -(others.requests as f64) * (1.0 - refused(all)).ln();
        nats >= DECIDES && 2.0 * refused(others) < refused(all)
    }
}

impl Refusals {
    /// The load that the throttle goes by, whose `admission` is in force; `None`: it stays as it is.
    pub(super) fn load(&mut self, admission: f64, figures: &Figures<'_>) -> Option<Load> {
        let queue = &figures.queue;
        self.has_surged = queue.is_surging() || (self.has_surged && admission < 1.0);
        let is_too_deep = admission < DEEP && figures.calm().is_some();
        // The share was cut for a crowd or a burst of refusals, and would leave the backend idle now. It
        // rests, as retries of refused callers look like the next crowd.
        if is_too_deep || (self.has_surged && !queue.is_in_demand) {
            self.state = State::paused(figures.now + FIRST_PAUSE, &figures.load);
            self.throttled.take_if(|_| self.has_surged);
            return Some(figures.not_by_load());
        }
        if admission >= 1.0 {
            return (self.resume(figures)).or_else(|| self.state.load(admission, figures));
        }
        if !matches!(self.state, State::Paused { .. }) {
            self.throttled = Some((figures.now, Before::of(&figures.load)));
        }
        self.state.load(admission, figures)
    }

    /// The load for a throttle that has just ended, if the backend fares much worse without it.
    fn resume(&mut self, figures: &Figures<'_>) -> Option<Load> {
        let is_recent = |(at, _): &(Timestamp, Before)| figures.now.since(*at) < FIRST_PAUSE;
        let (ended, before) = self.throttled.filter(is_recent)?;
        let (load, after) = (figures.overload()?, figures.since(ended));
        let odds = |refused: f64| refused / (1.0 - refused);
        if !before.has_worsened(&after) || odds(after.refused()) <= RELAPSE * odds(before.refused) {
            return None;
        }
        self.state = State::untested(before.accepted);
        Some(load)
    }
}

impl State {
    fn load(&mut self, admission: f64, figures: &Figures<'_>) -> Option<Load> {
        let (now, not_by_load) = (figures.now, figures.not_by_load());
        let is_cut = admission < 1.0;
        let accepted_now = figures.load.per_second(figures.load.accepted);
        match *self {
            Self::Testing { cut_at, before } if is_cut => {
                let cut_at = cut_at.unwrap_or(now);
                let after = figures.since(cut_at + before.settles_in());
                let accepted = after.per_second(after.accepted);
                let paused = Self::paused(now + before.pause, &after);
                *self = match before.helps(&after, now.since(cut_at)) {
                    None => {
                        let cut_at = Some(cut_at);
                        *self = Self::Testing { cut_at, before };
                        return None;
                    }
                    Some(true) => Self::Metered {
                        accepted,
                        test: Some((cut_at, before)),
                    },
                    // No further cut is possible.
                    _ if admission <= MARGIN * FLOOR => paused,
                    // Refusing has eaten more of its capacity meanwhile, so the cut was too small to tell.
                    _ if before.has_worsened(&after) => {
                        return self.cut(after, accepted);
                    }
                    _ if accepted >= HELD * before.accepted => {
                        return self.cut(after, before.accepted);
                    }
                    _ => paused,
                };
                self.load(admission, figures)
            }
            Self::Metered { accepted, test } if is_cut => {
                if let Some((cut_at, before)) = test.filter(|(at, _)| now.since(*at) < LONGEST) {
                    let after = figures.since(cut_at + before.settles_in());
                    if before.passed_by_chance(&after) {
                        *self = Self::paused(now + before.pause, &after);
                        return Some(not_by_load);
                    }
                }
                let is_of_few = figures.load.refused() >= START_SHARE && !figures.is_of_all();
                if accepted_now < LOST * accepted || is_of_few {
                    return Some(not_by_load);
                }
                // It follows a rise slowly, as rates of a second scatter.
                let accepted = accepted + (accepted_now - accepted).max(0.0) / 50.0;
                *self = Self::Metered { accepted, test };
                Some(figures.calm().unwrap_or(figures.load))
            }
            Self::Paused { until, wanted }
                if now < until && figures.load.per_second(figures.load.wanted) < 1.5 * wanted =>
            {
                Some(not_by_load)
            }
            // Another replica has metered it so far.
            Self::Free | Self::Paused { .. } if is_cut => {
                *self = Self::untested(0.0);
                Some(figures.load)
            }
            _ => match figures.overload() {
                Some(load) => self.start(load, figures),
                None => {
                    // A failed test counts while the refusals go on, also through a lull.
                    let has_failed =
                        matches!(*self, Self::Paused { until, .. } if now < until + LATER_PAUSE);
                    if !has_failed || figures.load.overloads() == 0 {
                        *self = Self::Free;
                    }
                    Some(not_by_load)
                }
            },
        }
    }

    /// The first cut lets the usual demand through if there is or was a surge: while a backend works that
    /// off, it accepts less than it can.
    fn start(&mut self, load: Load, figures: &Figures<'_>) -> Option<Load> {
        let usual = figures.queue.usual_share(START_WITHIN).unwrap_or_default();
        let accepted = load.accepted.max((usual * load.wanted as f64) as u64);
        self.cut(load, load.per_second(load.accepted));
        Some(Load { accepted, ..load })
    }

    const fn untested(accepted: f64) -> Self {
        Self::Metered {
            accepted,
            test: None,
        }
    }

    fn paused(until: Timestamp, load: &Load) -> Self {
        // A short span may have few requests by chance, and the usual demand would end the pause.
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
                Self::Free | Self::Metered { .. } => FIRST_PAUSE,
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

    /// Time until a cut shows. A backend that refuses most requests may have a backlog of refusals to
    /// write, and waiting for it costs few callers.
    fn settles_in(&self) -> Duration {
        LAG.div_f64((1.0 - self.refused).max(0.25))
    }

    /// Whether the share of refusals has fallen since a cut of this age; `None`: it is not known yet.
    fn helps(&self, after: &Load, age: Duration) -> Option<bool> {
        let fallen = (self.refused / 2.0).min(2.0 * (MARGIN - 1.0));
        let nats = self.nats_for(fallen, after);
        let is_known = nats.abs() >= DECIDES && after.span >= LAG;
        (is_known || age > self.settles_in() + LONGEST_TEST).then_some(nats >= 0.0)
    }

    /// Whether all requests since a cut refute its test: fewer are served, and the refusals go on.
    fn passed_by_chance(&self, after: &Load) -> bool {
        after.span >= SHORTEST
            && after.per_second(after.accepted) < HELD * self.accepted
            && after.refused() >= HELD * START_SHARE
    }

    /// Whether the share of refusals has risen by more than chance explains.
    fn has_worsened(&self, after: &Load) -> bool {
        after.overloads() >= START_REFUSALS
            && HELD * after.refused() > self.refused
            && self.nats_for(after.refused(), after) >= DECIDES
    }

    /// How much better this share of refusals explains a load than the share before does.
    fn nats_for(&self, refused: f64, load: &Load) -> f64 {
        let (now, before) = (refused.clamp(0.01, 0.99), self.refused.clamp(0.01, 0.95));
        load.overloads() as f64 * (now / before).ln()
            + load.accepted as f64 * ((1.0 - now) / (1.0 - before)).ln()
    }
}
