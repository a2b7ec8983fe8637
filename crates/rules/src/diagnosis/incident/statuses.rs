//! Finds a redirect or a client error that has suddenly replaced a route's usual responses.
//!
//! Clients can cause such responses at will, so their number proves nothing. A scanner only adds
//! responses, whereas a bad deployment turns good responses into bad ones. A change therefore needs
//! both: one status code has become much more common, and the other responses have become rarer than
//! in any recent period of the same length.
//!
//! Responses wait in a short window before they join the baseline. The baseline is frozen while a
//! change lasts, until [`ACCEPTED_AFTER`] has passed. Responses count when they are reported, which
//! leaves rates true however late the agents report.

use std::{
    collections::{BTreeMap, VecDeque},
    mem,
    time::Duration,
};

use super::{Responses, SHARP, SPAN};
use crate::{Timestamp, diagnosis::comparison::CERTAIN, traffic::HISTORY};

/// A change that lasts this long is taken to be intended, and becomes the new baseline.
pub const ACCEPTED_AFTER: Duration = Duration::from_hours(1);

/// The baseline covers the last one to two generations of this many seconds.
const GENERATION: f64 = 900.0;

/// A period lasts at least [`SPAN`], and until it has this many responses.
const PERIOD_RESPONSES: f64 = 30.0;

/// The factor by which the status code's rate must rise. Otherwise, a steady scanner would look like
/// a change whenever the real clients pause.
const MORE_OFTEN: f64 = 1.5;

/// The rate of the other responses must fall to this share of the quietest period's rate.
const QUIETER: f64 = 0.85;

/// While a status code's share is raised, the window grows to this many times its normal length, so
/// that a partial change can gather enough evidence.
const LONGEST_WINDOW: f64 = 6.0;

/// A change has ended once the status code's share is within this distance of its usual share.
const BACK_WITHIN: f64 = 0.1;

/// A status code that has become much more common.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StatusChange {
    /// The status code, or the first digit of several codes.
    pub status: u16,
    /// The code's share of the responses before the change.
    pub usual: f64,
    /// The code's share of the latest responses.
    pub share: f64,
    /// The latest rate of responses with this code.
    pub per_second: f64,
    /// The approximate start of the change.
    pub since: Timestamp,
}

impl StatusChange {
    /// Creates a change whose rate is not known yet.
    pub const fn new(status: u16, usual: f64, share: f64, since: Timestamp) -> Self {
        Self {
            status,
            usual,
            share,
            per_second: 0.0,
            since,
        }
    }
}

/// The usual and the recent status codes of a route or a service.
#[derive(Debug, Clone)]
pub struct StatusMix([Watch; 2]);

impl Default for StatusMix {
    fn default() -> Self {
        // A service may normally respond with redirects, so each class has its own baseline.
        Self([4, 3].map(|class| Watch {
            class,
            ..Watch::default()
        }))
    }
}

impl StatusMix {
    /// Adds the responses that have been reported since the last call.
    pub fn add(&mut self, responses: &Responses, now: Timestamp) {
        self.0.iter_mut().for_each(|one| one.add(responses, now));
    }

    /// Continues a change that was found earlier, for example before a restart.
    pub fn resume(&mut self, change: StatusChange, now: Timestamp) {
        let class = class_of(change.status);
        if let Some(watch) = self.0.iter_mut().find(|one| one.class == class) {
            watch.begin(change, now);
        }
    }

    /// Ends the changes that have become normal, or whose status code no longer occurs.
    pub fn expire(&mut self, now: Timestamp) {
        for watch in &mut self.0 {
            let Some(change) = watch.change else { continue };
            let is_accepted = now.since(change.since) >= ACCEPTED_AFTER;
            if is_accepted {
                watch.generations = Default::default();
            }
            if is_accepted || now.since(watch.last_changed) >= HISTORY {
                (watch.change, watch.period, watch.updated) = Default::default();
            }
        }
    }

    /// Returns the ongoing changes.
    pub fn changes(&self) -> impl Iterator<Item = StatusChange> {
        self.0.iter().filter_map(|watch| watch.change)
    }
}

const fn class_of(status: u16) -> u16 {
    if status < 100 { status } else { status / 100 }
}

/// The responses within some time.
#[derive(Debug, Clone, Default)]
struct Counts {
    seconds: f64,
    /// The responses of the watched class, by status code.
    watched: BTreeMap<u16, f64>,
    others: f64,
}

impl Counts {
    fn new(class: u16, responses: &Responses, took: Duration) -> Self {
        let mut counts = Self {
            seconds: took.as_secs_f64(),
            ..Self::default()
        };
        for (&status, &count) in &responses.statuses {
            // 304 is a success, and 429 is reported as an overload or an exceeded quota.
            let is_exempt = matches!(status, 304 | 429);
            match class_of(status) {
                own if own == class && !is_exempt => {
                    counts.watched.insert(status, count as f64);
                }
                // A scanner's 404s must not hide a redirect loop.
                4 if !is_exempt => {}
                _ => counts.others += count as f64,
            }
        }
        counts
    }

    fn add(&mut self, other: &Self) {
        self.seconds += other.seconds;
        self.others += other.others;
        for (status, count) in &other.watched {
            *self.watched.entry(*status).or_default() += count;
        }
    }

    fn of(&self, status: u16) -> f64 {
        self.watched.get(&status).copied().unwrap_or_default()
    }

    fn all(&self) -> f64 {
        self.others + self.watched.values().sum::<f64>()
    }

    fn share(&self, status: u16) -> f64 {
        self.of(status) / self.all().max(1.0)
    }

    fn others_per_second(&self) -> f64 {
        self.others / self.seconds
    }

    fn is_raised(&self, status: u16, usual: &Self) -> bool {
        self.share(status) >= usual.share(status) + SHARP
    }

    fn is_more_frequent(&self, status: u16, usual: &Self) -> bool {
        self.of(status) * usual.seconds > MORE_OFTEN * usual.of(status) * self.seconds
    }

    /// Returns whether the rate of `count` differs from its usual rate by more than chance.
    fn differs(&self, usual: &Self, count: impl Fn(&Self) -> f64) -> bool {
        let rate = (count(self) + count(usual)) / (self.seconds + usual.seconds);
        let counted = [self, usual].into_iter().filter(|one| count(one) > 0.0);
        let evidence = counted.map(|one| count(one) * (count(one) / (rate * one.seconds)).ln());
        evidence.sum::<f64>() >= CERTAIN
    }

    /// Returns whether `status` has taken the place of other responses.
    fn is_displaced_by(&self, status: u16, usual: &Self, quietest: &Self) -> bool {
        self.is_more_frequent(status, usual)
            && self.differs(usual, |counts| counts.of(status))
            && self.others_per_second() <= QUIETER * quietest.others_per_second()
            && self.differs(usual, |counts| counts.others)
    }
}

/// A part of the baseline.
#[derive(Debug, Clone, Default)]
struct Generation {
    sum: Counts,
    /// The period with the lowest rate of other responses.
    quietest: Option<Counts>,
}

/// The state of the rule for one class of status codes.
#[derive(Debug, Clone, Default)]
struct Watch {
    class: u16,
    updated: Option<Timestamp>,
    /// The responses that have not joined the baseline yet, oldest first.
    window: VecDeque<Counts>,
    /// The incomplete period of the baseline, or of the ongoing change.
    period: Counts,
    /// The current and the previous generation.
    generations: [Generation; 2],
    change: Option<StatusChange>,
    /// When the change's status code was last reported.
    last_changed: Timestamp,
}

impl Watch {
    fn add(&mut self, responses: &Responses, now: Timestamp) {
        // The first responses are left out, because the time that they cover is unknown.
        let Some(updated) = self.updated.replace(now) else {
            return;
        };
        let news = Counts::new(self.class, responses, now.since(updated));
        if let Some(change) = self.change {
            return self.follow(change, &news, now);
        }
        let quietest = self.quietest();
        let span = quietest.map_or(SPAN.as_secs_f64(), |period| period.seconds);
        match self.window.back_mut() {
            Some(newest) if newest.seconds < span / 2.0 => newest.add(&news),
            _ => self.window.push_back(news),
        }
        let mut usual = self.generations[0].sum.clone();
        usual.add(&self.generations[1].sum);
        if let Some(change) = self.find(&usual, now) {
            return self.begin(change, now);
        }
        let is_raised = |part: &Counts| {
            let mut statuses = part.watched.keys();
            usual.seconds > 0.0 && statuses.any(|status| part.is_raised(*status, &usual))
        };
        while let Some(oldest) = self.window.front() {
            let rest: f64 = self.window.iter().skip(1).map(|part| part.seconds).sum();
            let length = if is_raised(oldest) {
                LONGEST_WINDOW
            } else {
                1.0
            };
            if rest < length * span {
                break;
            }
            self.period.add(oldest);
            self.window.pop_front();
            self.learn();
        }
    }

    fn quietest(&self) -> Option<&Counts> {
        let periods = self.generations.iter().flat_map(|one| &one.quietest);
        periods.min_by(|a, b| a.others_per_second().total_cmp(&b.others_per_second()))
    }

    /// Returns a change that began within the window and still lasts.
    fn find(&self, usual: &Counts, now: Timestamp) -> Option<StatusChange> {
        let (quietest, newest) = (self.quietest()?, self.window.back()?);
        let mut recent = Counts::default();
        self.window.iter().rev().find_map(|first| {
            // The first part may hold a report that covers a much longer time.
            let later = recent.clone();
            recent.add(first);
            let parts = [first, &recent, newest];
            let status = newest.watched.keys().copied().find(|status| {
                recent.seconds >= quietest.seconds
                    && parts.iter().all(|part| part.is_raised(*status, usual))
                    && later.is_more_frequent(*status, usual)
                    && recent.is_displaced_by(*status, usual, quietest)
            })?;
            Some(StatusChange {
                status,
                usual: usual.share(status),
                share: recent.share(status),
                per_second: recent.of(status) / recent.seconds,
                since: now - Duration::from_secs_f64(recent.seconds),
            })
        })
    }

    /// Adds the period to the baseline, if the period is complete.
    fn learn(&mut self) {
        if self.period.seconds < SPAN.as_secs_f64() || self.period.others < PERIOD_RESPONSES {
            return;
        }
        let period = mem::take(&mut self.period);
        let [current, previous] = &mut self.generations;
        if current.sum.seconds >= GENERATION {
            *previous = mem::take(current);
        }
        current.sum.add(&period);
        let is_quietest = |known: &Counts| period.others_per_second() < known.others_per_second();
        if current.quietest.as_ref().is_none_or(is_quietest) {
            current.quietest = Some(period);
        }
    }

    fn begin(&mut self, change: StatusChange, now: Timestamp) {
        (self.window, self.period) = Default::default();
        (self.change, self.last_changed) = (Some(change), now);
    }

    /// Updates or ends the change whenever a period is complete.
    fn follow(&mut self, change: StatusChange, news: &Counts, now: Timestamp) {
        if news.of(change.status) > 0.0 {
            self.last_changed = now;
        }
        self.period.add(news);
        if self.period.seconds < SPAN.as_secs_f64() || self.period.all() < PERIOD_RESPONSES {
            return;
        }
        let period = mem::take(&mut self.period);
        let share = period.share(change.status);
        self.change = (share >= change.usual + BACK_WITHIN).then(|| StatusChange {
            share,
            per_second: period.of(change.status) / period.seconds,
            ..change
        });
    }
}
