//! A backend's latency without a queue, and how many requests it works on side by side.
//!
//! That number survives a slow database, so requests that are sent beside no more than that show the latency. When a
//! slowdown begins there is a quicker sign: requests in flight rise, and their latency does not rise with them.

use std::collections::VecDeque;

use super::{
    blend,
    cohorts::{Cohort, NOISE},
};

/// So many requests in flight count as no queue.
pub(super) const FEW: f64 = 2.5;

/// Calm cohorts that show what is usual.
const KNOWN_FROM: f64 = 4.0;

/// Seconds after which a changed figure is the usual one, by two thirds.
pub(super) const USUAL_AFTER: f64 = 120.0;

/// The weight of one cohort.
const WEIGHT: f64 = 0.2;

/// A latency below this share of the base is a recovery, and no chance.
const RECOVERED: f64 = 0.6;

/// Late cohorts that are compared.
const COMPARED: usize = 16;

/// Latency grows with the requests in flight to the power of 1 in a queue. It is flat below this power, if that is so
/// many standard errors from 1.
const FLAT: f64 = 0.4;
const CERTAINTY: f64 = 2.5;

/// The variance of a request's log latency that is assumed beside the measured one.
const VARIANCE: f64 = 0.4;

/// A cohort of so many requests is as sure as any, as all of them meet the same queue.
const SURE: f64 = 100.0;

/// A queue within so many latencies refutes that the latency of smaller ones was flat.
const REFUTED_WITHIN: f64 = 8.0;

#[derive(Debug, Clone, Default)]
pub(super) struct Baseline {
    pub(super) latency: f64,
    pub(super) parallel: f64,
    /// The latency may include a queue.
    pub(super) is_doubtful: bool,
    /// Of calm times, and their cohorts so far.
    pub(super) usual_latency: f64,
    usual_rate: f64,
    calm: f64,
    late: VecDeque<Cohort>,
    before_flat: Option<BeforeFlat>,
}

/// What holds again if a queue shows before `until`.
#[derive(Debug, Clone, Copy)]
struct BeforeFlat {
    latency: f64,
    parallel: f64,
    until: f64,
}

impl Baseline {
    /// By a backend's first requests, which may have met a queue.
    pub(super) fn of(first: &Cohort) -> Self {
        Self {
            latency: first.latency,
            parallel: first.in_flight,
            is_doubtful: true,
            ..Self::default()
        }
    }

    /// Whether calm times have not shown this latency, so that only fewer requests can confirm it.
    pub(super) fn is_unusual(&self) -> bool {
        self.parallel > 1.5 * FEW
            && (self.calm < KNOWN_FROM || ratio(self.latency, self.usual_latency) > 1.0 + FLAT)
    }

    /// Learns from a cohort of a calm time, which was sent over so many `seconds`.
    pub(super) fn learn_calm(&mut self, cohort: &Cohort, rate: f64, seconds: f64) {
        self.calm += 1.0;
        self.is_doubtful &= self.calm != KNOWN_FROM;
        let weight = self.calm.recip().max(seconds / USUAL_AFTER);
        blend(&mut self.usual_rate, rate, weight);
        blend(&mut self.usual_latency, cohort.latency, weight);
        blend(&mut self.latency, cohort.latency, weight);
        blend(&mut self.parallel, cohort.in_flight, weight);
    }

    /// Learns from any cohort. `is_unqueued`: too few were in flight for a queue. Returns whether the backend has
    /// slowed down by more than the `allowed` delay.
    pub(super) fn learn(&mut self, cohort: &Cohort, is_unqueued: bool, allowed: f64) -> bool {
        let latency = self.believed(cohort.latency);
        if ratio(latency, self.latency) < RECOVERED {
            // What was taken for work may have been a queue.
            self.parallel *= ratio(latency, self.latency);
            self.latency = latency;
            self.is_doubtful |= !is_unqueued;
        } else if !is_unqueued {
            let lower = latency.min(self.latency);
            blend(&mut self.latency, lower, WEIGHT / 2.0);
        } else if cohort.latency <= self.latency + allowed {
            blend(&mut self.latency, cohort.latency, WEIGHT);
        } else if !cohort.is_wasted() {
            self.latency = cohort.latency;
            self.is_doubtful |= cohort.in_flight > self.parallel;
            self.parallel = self.parallel.min(cohort.in_flight);
            return true;
        }
        false
    }

    /// The backend serves this rate without a queue.
    pub(super) fn learn_rate(&mut self, rate: f64) {
        let more = self.parallel.max(rate * self.latency);
        blend(&mut self.parallel, more, WEIGHT);
    }

    /// Takes the result of a test with fewer requests in flight. Returns the factor by which the latency has fallen.
    pub(super) fn tested(&mut self, cohort: &Cohort) -> f64 {
        let lower = self.believed(cohort.latency).min(self.latency);
        let factor = ratio(lower, std::mem::replace(&mut self.latency, lower));
        self.is_doubtful = factor < 1.0 - FLAT / 2.0;
        self.parallel *= factor;
        factor
    }

    /// A cohort is quicker than usual by chance.
    fn believed(&self, latency: f64) -> f64 {
        if self.calm < KNOWN_FROM {
            latency
        } else {
            latency.max(self.usual_latency)
        }
    }

    /// Compares a late cohort with those just before it; `None` ends such a run. If latency is flat, the backend is slow
    /// and has no queue. A `rate` above the usual one explains a queue, so more evidence is needed then.
    /// Returns the most requests in flight at a flat latency.
    pub(super) fn compare(&mut self, late: Option<Cohort>, rate: f64, now: f64) -> Option<f64> {
        self.late
            .truncate(if late.is_some() { COMPARED - 1 } else { 0 });
        let late = late?;
        self.late.push_front(late);
        let certainty = CERTAINTY
            * (rate / self.usual_rate.max(f64::MIN_POSITIVE))
                .powi(2)
                .clamp(1.0, 3.0);
        let newest = &*self.late.make_contiguous();
        let (latency, parallel) =
            (2..=newest.len()).find_map(|count| flat(&newest[..count], certainty))?;
        let is_sure = late.count >= SURE;
        self.before_flat = Some(BeforeFlat {
            latency: if is_sure { latency } else { self.latency },
            parallel: if is_sure {
                parallel
            } else {
                (self.parallel * parallel).sqrt()
            },
            until: now + REFUTED_WITHIN * (latency + NOISE),
        });
        (self.latency, self.parallel, self.is_doubtful) = (latency, parallel, !is_sure);
        self.late.clear();
        Some(parallel)
    }

    /// Whether a late cohort has met a queue: latency was flat a moment ago only up to far fewer in flight, or it has risen
    /// in step with them through three cohorts.
    pub(super) fn shows_queue(&self, cohort: &Cohort, now: f64) -> bool {
        let rises = |(newer, older): &(&Cohort, &Cohort)| {
            let more = newer.in_flight / older.in_flight;
            more > 1.0 + FLAT / 2.0 && ratio(newer.latency, older.latency) > more.powf(1.0 - FLAT)
        };
        let was_flat = self.before_flat.is_some_and(|before| now < before.until);
        (was_flat && cohort.in_flight > 2.0 * self.parallel)
            || self
                .late
                .iter()
                .zip(self.late.iter().skip(1))
                .take_while(rises)
                .count()
                >= 2
    }

    /// The backend has shown a queue. Returns whether its latency had just been taken for flat.
    pub(super) fn refute_flat(&mut self, now: f64) -> bool {
        let before = self.before_flat.take().filter(|before| now < before.until);
        if let Some(before) = before {
            self.latency = self.latency.min(before.latency);
            self.parallel = self.parallel.min(before.parallel);
        }
        before.is_some()
    }
}

pub(super) fn ratio(latency: f64, other: f64) -> f64 {
    (latency + NOISE) / (other + NOISE)
}

/// Their latency and their most requests in flight, if the one does not depend on the other: least squares on logarithms.
fn flat(cohorts: &[Cohort], certainty: f64) -> Option<(f64, f64)> {
    let sum = |term: &dyn Fn(f64, f64) -> f64| {
        let weighted = |cohort: &Cohort| {
            cohort.count.min(SURE) * term(cohort.in_flight.ln_1p(), (cohort.latency + NOISE).ln())
        };
        cohorts.iter().map(weighted).sum::<f64>()
    };
    let count = sum(&|_, _| 1.0);
    let (mean_x, mean_y) = (sum(&|x, _| x) / count, sum(&|_, y| y) / count);
    let spread = sum(&|x, _| (x - mean_x).powi(2));
    let slope = sum(&|x, y| (x - mean_x) * (y - mean_y)) / spread;
    let residue = sum(&|x, y| (y - mean_y - slope * (x - mean_x)).powi(2));
    let error = ((residue + 2.0 * VARIANCE) / cohorts.len() as f64 / spread).sqrt();
    let most = cohorts
        .iter()
        .map(|cohort| cohort.in_flight)
        .fold(0.0, f64::max);
    let is_wide = cohorts.iter().any(|cohort| 2.0 * cohort.in_flight < most);
    (is_wide && slope.abs() < FLAT && slope.max(0.0) + certainty * error < 1.0)
        .then(|| (mean_y.exp() - NOISE, most))
}
