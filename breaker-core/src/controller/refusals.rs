//! Whether a backend's 503s and 429s are caused by load, so that the throttle helps.
//!
//! They are not if they belong to a few URLs or callers. Otherwise only a test can tell: after each
//! cut of the admission, a smaller share must be refused, or as many must be served as before.

use std::time::Duration;

use crate::{
    accused::{self, Accused, AccusedKind},
    evidence::Suspect,
    throttle::{LONGEST, Load, MARGIN, SPACING},
    time::Timestamp,
    vantage::FleetView,
    window::{Counts, Window, slot_start},
};

/// The throttle starts at this share of refusals, and at so many. A cut for fewer would cost more
/// callers than it serves before its effect is known.
const START: (f64, u64) = (0.2, 20);

/// Time until reports show a cut; also the step in which spans are chosen.
const LAG: Duration = Duration::from_millis(400);

/// Evidence that decides a test, in nats.
const DECIDES: f64 = 3.0;

/// A cut after which it serves less than this share of what it did fails its test.
const HELD: f64 = 0.85;

/// A throttle under which it serves less than this share of what it did ends, and is tested anew.
const LOST: f64 = 0.6;

/// After a first failed test, and after later ones, the same demand is not metered for this long. The
/// first compares with the onset of the trouble, when the backend still served more than it can now.
const PAUSES: (Duration, Duration) = (Duration::from_secs(2), Duration::from_secs(30));

/// Tests the throttle of one backend by its effect.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) enum Refusals {
    /// Nothing is metered.
    #[default]
    Free,
    /// The admission is cut, or about to be, and stays until its effect is known.
    Testing {
        cut_at: Option<Timestamp>,
        before: Before,
    },
    /// Load was the cause, and it has served so many requests a second since.
    Metered { accepted: f64 },
    /// Load was not the cause at this demand, in requests a second.
    Paused { until: Timestamp, wanted: f64 },
}

/// A backend before a cut.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Before {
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
    /// See [`with_growth`].
    pub(super) growth: f64,
    pub(super) now: Timestamp,
}

/// The load by requests that were sent, from those that have `ended` and the `growth` a second of those
/// in flight. Refusals come at once and answers late, so ended requests would flatter every cut.
pub(super) fn with_growth(ended: Load, growth: f64) -> Load {
    let more = (growth * ended.span.as_secs_f64()).max(-(ended.accepted as f64)) as i64;
    Load {
        wanted: ended.wanted.saturating_add_signed(more),
        tried: ended.tried.saturating_add_signed(more),
        accepted: ended.accepted.saturating_add_signed(more),
        ..ended
    }
}

impl Figures<'_> {
    fn since(&self, from: Timestamp) -> Load {
        let ended = Load {
            directed: self.load.directed,
            confirmed: self.load.confirmed,
            span: self.now.since(from),
            ..Load::since(self.view, self.metered, self.suspects, from)
        };
        with_growth(ended, self.growth)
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
        let spans = (3..=7).map(|steps| self.since(self.now - SPACING * steps));
        spans.take_while(|load| load.overloads() == 0).last()
    }

    /// The latest load, if the backend refuses many requests of many URLs and callers.
    fn overload(&self) -> Option<Load> {
        if !self.load.confirmed || self.load.overloads() < START.1 {
            return None;
        }
        let load = self.latest(|load| load.overloads() >= START.1)?;
        (load.refused() >= START.0 && self.is_of_all()).then_some(load)
    }

    fn is_of_all(&self) -> bool {
        !self.belongs_to_few(AccusedKind::Url) && !self.belongs_to_few(AccusedKind::Caller)
    }

    /// Whether a few URLs or callers are mostly refused, and the others fare clearly better.
    fn belongs_to_few(&self, kind: AccusedKind) -> bool {
        let mut accused = Vec::new();
        for pop in &self.view.pops {
            accused::merge(&mut accused, &pop.accused);
        }
        let is_refused = |one: &Accused| {
            let own = one.window.total_since(Timestamp::default());
            own.overloads > 1 && 2 * own.overloads > own.requests
        };
        accused.retain(|one| one.kind == kind && is_refused(one));
        // Their requests are counted from their first refusal on.
        let first = accused.iter().filter_map(|one| one.window.slots().next());
        let first = first.map(|(slot, _)| slot_start(slot)).min();
        let from = first.unwrap_or_default().max(self.now - self.load.span);
        let mut all = Counts::default();
        for pop in &self.view.pops {
            all += pop.total.total_since(from);
        }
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
        let now = figures.now;
        let not_by_load = Load {
            confirmed: false,
            ..figures.load
        };
        let is_cut = admission < 1.0;
        let accepted_now = figures.load.per_second(figures.load.accepted);
        match *self {
            Self::Testing { cut_at, before } if is_cut => {
                let cut_at = cut_at.unwrap_or(now);
                let after = figures.since(cut_at + before.settles_in());
                let accepted = after.per_second(after.accepted);
                let paused = Self::Paused {
                    until: now + before.pause,
                    wanted: after.per_second(after.wanted),
                };
                *self = match before.helps(&after) {
                    None if now.since(cut_at) < LONGEST => {
                        let cut_at = Some(cut_at);
                        *self = Self::Testing { cut_at, before };
                        return None;
                    }
                    Some(true) => Self::Metered { accepted },
                    _ if !figures.is_of_all() => paused,
                    // Refusing has eaten more of its capacity meanwhile, so the cut was too small to tell.
                    _ if HELD * after.refused() > before.refused => {
                        return self.cut(after, accepted);
                    }
                    _ if accepted >= HELD * before.accepted => {
                        return self.cut(after, before.accepted);
                    }
                    _ => paused,
                };
                self.load(admission, figures)
            }
            Self::Metered { accepted } if is_cut && accepted_now < LOST * accepted => {
                Some(not_by_load)
            }
            Self::Metered { accepted } if is_cut => {
                // It follows a rise slowly, as rates of a second scatter.
                let accepted = accepted + (accepted_now - accepted).max(0.0) / 50.0;
                *self = Self::Metered { accepted };
                Some(figures.calm().unwrap_or(figures.load))
            }
            Self::Paused { until, wanted }
                if now < until && figures.load.per_second(figures.load.wanted) < 1.5 * wanted =>
            {
                Some(not_by_load)
            }
            // Another replica has metered it so far.
            Self::Free if is_cut => {
                *self = Self::Metered { accepted: 0.0 };
                Some(figures.load)
            }
            _ => match figures.overload() {
                Some(load) => self.cut(load, load.per_second(load.accepted)),
                None => {
                    *self = Self::Free;
                    Some(not_by_load)
                }
            },
        }
    }

    fn cut(&mut self, load: Load, accepted: f64) -> Option<Load> {
        let before = Before {
            refused: load.refused(),
            accepted,
            pause: match self {
                Self::Testing { before, .. } => before.pause,
                Self::Paused { .. } => PAUSES.1,
                Self::Free | Self::Metered { .. } => PAUSES.0,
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
    /// Time until a cut shows. A backend that refuses most requests may have a backlog of refusals to
    /// write, and waiting for it costs few callers.
    fn settles_in(&self) -> Duration {
        LAG.div_f64((1.0 - self.refused).max(0.25))
    }

    /// Whether the share of refusals has fallen since; `None`: it is not known yet.
    fn helps(&self, after: &Load) -> Option<bool> {
        let unchanged = self.refused.clamp(0.01, 0.95);
        let fallen = (unchanged / 2.0).min(2.0 * (MARGIN - 1.0));
        let nats = after.overloads() as f64 * (fallen / unchanged).ln()
            + after.accepted as f64 * ((1.0 - fallen) / (1.0 - unchanged)).ln();
        (nats.abs() >= DECIDES && after.span >= LAG).then_some(nats > 0.0)
    }
}
