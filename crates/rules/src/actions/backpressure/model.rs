//! Estimates how many requests a backend processes in parallel (its workers), and its latency
//! without queueing (its base latency). The model is `latency = base × max(1, requests in flight /
//! workers)`.
//!
//! One high latency measurement can mean either queueing or slower processing. Only measurements at
//! different concurrency levels distinguish the two. The model therefore keeps a probability for
//! every (workers, base latency) pair on a grid, and updates it with each measurement by Bayes'
//! rule.
//!
//! Either value may change between measurements. The base latency changes more often: for example,
//! a slow database does not change the number of workers.
//!
//! The backend's baseline comes from the cohorts that were measured in steady state. The limit algorithm
//! detects queueing by comparing with this baseline.

use std::cmp::Ordering;

use super::{
    Normal, blend,
    cohorts::{Cohort, NOISE},
};
use crate::evidence::normal_load::{NormalLoad, kept_after};

/// The spacing of the grid of candidate values from which a backend's capacity is estimated. The
/// spacing is logarithmic, about 15 % per step. One axis is the latency without queueing (5 ms to
/// 80 s), and the other is the number of parallel workers (half a worker to a million). The grid
/// takes 29 KB.
const STEP: f64 = 0.14;
pub(super) const LEAST_BASE: f64 = 0.005;
const BASES: usize = 70;
const LEAST_WORKERS: f64 = 0.5;
const WORKERS: usize = 104;

/// The number of parts into which each step of the capacity model's latency grid is divided.
/// Predicted latencies are computed at this finer resolution.
const PARTS: usize = 4;

/// How likely the capacity model considers a change in a backend's latency without queueing, per
/// response time. `BASE_JUMPS` is the probability of a sudden change to any value. `BASE_DRIFTS` is
/// the probability of a small change, to the next higher or next lower candidate value.
const BASE_JUMPS: f32 = 0.03;
const BASE_DRIFTS: f32 = 0.05;

/// The model's assumptions about how likely a backend is to change during one response time.
pub(super) struct Changes {
    /// How likely a change is in the number of requests that the backend can process in parallel.
    /// `workers_jump` is the probability of a sudden change to any value. `workers_drift` is the
    /// probability of a small change, to the next higher or next lower candidate value.
    workers_jump: f32,
    workers_drift: f32,
    /// A bias towards lower base latencies. Agents that learn separately would otherwise take each
    /// other's queue for a slowdown, and outbid each other. Each update reduces the probability of a
    /// base latency by this share times its index.
    fades: f32,
}

/// How likely a backend's capacity is assumed to change when the concurrency-limit algorithm sees
/// all of the backend's requests.
pub(super) const WHOLE: Changes = Changes {
    workers_jump: 0.0015,
    workers_drift: 0.03,
    fades: 0.0,
};

/// The assumptions used when the backend also gets requests that the limit algorithm cannot see.
/// That traffic takes up a varying part of the backend's capacity, so the model expects larger and
/// more frequent changes.
pub(super) const SHARED: Changes = Changes {
    workers_jump: 0.03,
    workers_drift: 0.3,
    fades: 0.008,
};

/// The probability that the backend's latency changes again right after a sudden change. The value
/// is high because a slowdown usually develops over several measurements.
const CHANGES_AGAIN: f32 = 0.45;

/// The probability that a backend has as many workers as in its last overload.
const UNCHANGED: f32 = 0.7;

/// The exponent that sets how sharply the modelled latency starts to rise as a backend fills up. A
/// higher exponent gives a sharper bend. The rise is gradual because requests start to wait before
/// all of the backend's workers are busy.
const BEND: i32 = 4;

/// Describe how far a measured latency may differ from the model's prediction. `ERROR` is the
/// relative error that remains even with many samples. `FREEDOM` is the degrees of freedom of the
/// Student's t distribution that the error is assumed to follow.
const ERROR: f64 = 0.12;
const FREEDOM: f64 = 8.0;

/// The model's estimate of a backend's latency without queueing, and of how many requests the
/// backend can process in parallel.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Estimate {
    /// The backend's latency without queueing, in seconds.
    pub(super) base: f64,
    /// The number of requests that the backend processes in parallel, or 0 if unknown.
    pub(super) workers: f64,
}

#[derive(Debug, Clone)]
pub(super) struct Model {
    /// The probability of each combination of worker count and latency that the backend might have.
    /// The outer index selects the number of parallel workers, and the inner index selects the
    /// latency without queueing.
    cells: Vec<[f32; BASES]>,
    /// How likely each candidate value is after a sudden change in the backend: `new_base` for the
    /// latency without queueing, and `new_workers` for the number of parallel workers.
    new_base: [f32; BASES],
    new_workers: [f32; WORKERS],
    /// The probability that the backend's latency without queueing changed suddenly just before the
    /// latest measurement.
    has_jumped: f32,
    variance: f64,
}

impl Model {
    /// Creates a model of a backend's capacity. The model starts from `estimate` if that includes
    /// the number of parallel workers. Otherwise it starts from the backend's normal behaviour
    /// (`baseline`), the current request `rate`, and the workers that are `remembered` from an earlier overload.
    pub(super) fn new(
        baseline: &LoadBaseline,
        estimate: Estimate,
        rate: f64,
        remembered: Option<f64>,
    ) -> Self {
        let latency = baseline.latency().max(LEAST_BASE);
        // Choose the weight for capacity estimates that contradict the backend's normal behaviour,
        // by assuming a lower latency or fewer parallel workers. Such estimates count as unlikely
        // once the normal behaviour is known.
        let unlikely = if baseline.is_known() { 0.03 } else { 1.0 };
        let new_base = distribution(|at| {
            let times = base_at(at) / latency;
            let any = if times > 1.0 {
                times.powf(-0.25)
            } else {
                unlikely * times.sqrt()
            };
            // Make the backend's normal latency an especially likely result of a sudden latency
            // change, because such a change is often a return to normal.
            any + 4.0 * near_one(times)
        });
        // Make large worker counts gradually less likely: a backend with at least n workers has a
        // 50 % chance of having at least 4n.
        let any_workers = |fewer: f64| {
            distribution::<WORKERS>(|at| {
                let times = workers_at(at) / baseline.least_workers(rate);
                if times > 1.0 {
                    times.sqrt().recip()
                } else {
                    fewer * times
                }
            })
        };
        let is_known = estimate.workers > 0.0;
        let near = |workers: f64| {
            distribution::<WORKERS>(|at| near_one(workers_at(at) / workers.max(LEAST_WORKERS)))
        };
        let workers = if is_known {
            near(estimate.workers)
        } else if let Some(same) = remembered.map(near) {
            let other = any_workers(unlikely);
            std::array::from_fn(|at| UNCHANGED * same[at] + (1.0 - UNCHANGED) * other[at])
        } else {
            any_workers(unlikely)
        };
        let base = if is_known {
            estimate.base.max(LEAST_BASE)
        } else {
            latency
        };
        let bases = distribution(|at| near_one(base_at(at) / base));
        Self {
            cells: Vec::from_iter(workers.iter().map(|row| bases.map(|column| row * column))),
            new_base,
            new_workers: any_workers(0.3),
            has_jumped: f32::from(!is_known),
            variance: baseline.variance,
        }
    }

    /// Updates the model's probabilities by Bayes' rule from the latency measured for `cohort`, a
    /// group of requests. `seconds` is the time between the previous group and this one.
    pub(super) fn learn(&mut self, cohort: &Cohort, seconds: f64, changes: &Changes) {
        let latencies = (seconds / (cohort.latency + NOISE)).clamp(0.1, 1.0) as f32;
        let base_jumps = latencies * BASE_JUMPS + CHANGES_AGAIN * self.has_jumped;
        let before = self.cells.clone();
        let by_base = self.by_base();
        let fits = self.fits(cohort);
        let mut total = 0.0;
        let mut jumped = 0.0;
        let unevenness = self.unevenness();
        for (w, row) in self.cells.iter_mut().enumerate() {
            let load = cohort.in_flight / workers_at(w as f64);
            let ahead = (load.powi(BEND).ln_1p() / f64::from(BEND)).exp_m1();
            let queue = ((unevenness * ahead).ln_1p() / STEP * PARTS as f64).round() as usize;
            let [fewer, same, more] =
                [w.saturating_sub(1), w, (w + 1).min(WORKERS - 1)].map(|w| &before[w]);
            let of_row: f32 = same.iter().sum();
            for (b, cell) in row.iter_mut().enumerate() {
                let drifted = BASE_DRIFTS
                    * (same[b.saturating_sub(1)] + same[(b + 1).min(BASES - 1)])
                    + changes.workers_drift * (fewer[b] + more[b]);
                let new_base = base_jumps * of_row * self.new_base[b];
                let new_workers = changes.workers_jump
                    * self.new_workers[w]
                    * (by_base[b] + BASE_JUMPS * self.new_base[b]);
                let fit = fits[queue.saturating_add(b * PARTS).min(fits.len() - 1)];

                let faded = changes.fades * b as f32 * *cell;
                *cell = fit * (*cell + new_base + latencies * (drifted + new_workers - faded));
                total += *cell;
                jumped += fit * new_base;
            }
        }
        self.has_jumped = jumped / total;
        self.cells
            .iter_mut()
            .flatten()
            .for_each(|cell| *cell /= total);
    }

    /// Makes the model less certain that the backend is full. A sixth of the probability moves to
    /// the hypothesis that the measured group of requests (`cohort`) was served without queueing.
    pub(super) fn doubt_queue(&mut self, baseline: &LoadBaseline, cohort: &Cohort) {
        let baseline = baseline.with(cohort.latency, cohort.in_flight);
        let other = Self::new(&baseline, Estimate::default(), 0.0, None).cells;
        for (cell, other) in self.cells.iter_mut().flatten().zip(other.iter().flatten()) {
            *cell += (other - *cell) / 6.0;
        }
    }

    /// Expects the number of workers to change by `factor`. A fifth of the probability stays where it
    /// is, because more endpoints add no capacity if they all wait for one database.
    pub(super) fn scale_workers(&mut self, factor: f64) {
        let rows = (factor.ln() / STEP).round() as isize;
        for (from, row) in self.cells.clone().iter().enumerate() {
            let to = from.saturating_add_signed(rows).min(WORKERS - 1);
            for (b, cell) in row.iter().enumerate() {
                self.cells[from][b] -= 0.8 * cell;
                self.cells[to][b] += 0.8 * cell;
            }
        }
    }

    /// Returns the model's median estimates of the backend's latency without queueing and of its
    /// number of parallel workers.
    pub(super) fn estimate(&self) -> Estimate {
        Estimate {
            base: base_at(quantile(self.by_base(), 0.5)),
            workers: workers_at(quantile(self.cells.iter().map(|row| row.iter().sum()), 0.5)),
        }
    }

    /// Estimates the ideal concurrency limit, at which requests queue for exactly the allowed
    /// delay. Returns the two given quantiles of that estimate. `allowed` computes the allowed
    /// delay from the latency without queueing.
    pub(super) fn ideal_limit(
        &self,
        quantiles: [f32; 2],
        allowed: impl Fn(f64) -> f64,
    ) -> [f64; 2] {
        let mut shares = [0.0; WORKERS + BASES];
        for b in 0..BASES {
            let base = base_at(b as f64);
            let waiting =
                ((allowed(base) / base / self.unevenness()).ln_1p() / STEP).round() as usize;
            for (share, row) in shares.iter_mut().skip(waiting).zip(&self.cells) {
                *share += row[b];
            }
        }
        quantiles.map(|share| {
            let slots = workers_at(quantile(shares, share));
            // Add a margin to the concurrency limit (`slots`). A backend with few workers and
            // variable request costs needs extra queued requests to stay busy.
            slots + (slots * self.variance / 2.0).sqrt()
        })
    }

    /// Returns the ratio of the backend's mean processing time to its modelled latency without
    /// queueing. The modelled latency mostly reflects fast requests, so it must be scaled by this
    /// ratio to predict how long a queue takes to clear.
    fn unevenness(&self) -> f64 {
        self.variance.exp().min(2.0)
    }

    fn by_base(&self) -> [f32; BASES] {
        std::array::from_fn(|b| self.cells.iter().map(|row| row[b]).sum())
    }

    /// Returns a lookup table that rates how well each possible predicted latency explains a
    /// measurement. Each entry is the likelihood of the latency measured for the group of requests
    /// `cohort`. To allow for queueing, the table extends to four times the model's largest latency
    /// without queueing.
    fn fits(&self, cohort: &Cohort) -> [f32; (BASES + 10) * PARTS] {
        let variance = self.variance / cohort.count.max(1.0) + ERROR * ERROR;
        std::array::from_fn(|at| {
            let predicted = base_at(at as f64 / PARTS as f64);
            let error = ((cohort.latency + NOISE / 2.0) / (predicted + NOISE / 2.0)).ln();
            (1.0 + error * error / variance / FREEDOM).powf(-FREEDOM.midpoint(1.0)) as f32
        })
    }
}

fn base_at(index: f64) -> f64 {
    LEAST_BASE * (STEP * index).exp()
}

fn workers_at(index: f64) -> f64 {
    LEAST_WORKERS * (STEP * index).exp()
}

/// Returns a weight that is 1 when `ratio` is 1 and falls off on both sides as a bell curve, one
/// step of the model's grid wide. Used to concentrate probability around an expected value.
fn near_one(ratio: f64) -> f64 {
    (-0.5 * (ratio.ln() / STEP).powi(2)).exp()
}

/// Returns a probability distribution over `N` indices, each in proportion to `weight(index)`. No
/// probability is exactly 0, so that no value is ruled out for good.
fn distribution<const N: usize>(weight: impl Fn(f64) -> f64) -> [f32; N] {
    let weights: [f64; N] = std::array::from_fn(|at| weight(at as f64).max(1e-9));
    let sum: f64 = weights.iter().sum();
    weights.map(|weight| (weight / sum) as f32)
}

/// Returns a quantile of the probability distribution `shares`: the fractional index at which the
/// cumulative probability reaches `below`.
fn quantile(shares: impl IntoIterator<Item = f32>, mut below: f32) -> f64 {
    let mut index = -0.5;
    for share in shares {
        if share >= below {
            return index + f64::from(below / share);
        }
        below -= share;
        index += 1.0;
    }
    index
}

/// The number of latency measurements in steady state that are needed before the backend's learned
/// normal behaviour is trusted.
const KNOWN_FROM: f64 = 4.0;

/// The variance of log(latency) that is assumed until the variance has been measured.
const VARIANCE: f64 = 0.3;

/// A backend in steady state is assumed to have capacity for at least this multiple of its current
/// load.
const HEADROOM: f64 = 1.25;

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct LoadBaseline {
    normal: NormalLoad,
    /// The variance of the logarithm of a single request's latency.
    pub(super) variance: f64,
    /// The mean difference between the measured and the normal responses per second.
    fluctuation: f64,
    cohorts: f64,
}

impl LoadBaseline {
    /// Takes `latency` and `in_flight` as a first guess at the baseline, unless a baseline exists. The
    /// guess may include queueing, so the first measurement outweighs it.
    pub(super) fn guess(&mut self, latency: f64, in_flight: f64) {
        if self.in_flight() == 0.0 {
            *self = self.with(latency, in_flight);
            self.variance = VARIANCE;
        }
    }

    /// Returns this baseline with another latency and number of requests in flight.
    pub(super) fn with(&self, latency: f64, in_flight: f64) -> Self {
        let mut other = Self {
            normal: NormalLoad::default(),
            ..*self
        };
        other.add(latency, in_flight, self.rate(), 1e-3);
        other
    }

    /// Lets the next few seconds outweigh the past, because the backend gets other requests now.
    pub(super) fn loosen(&mut self) {
        let (latency, in_flight, rate) = (self.latency(), self.in_flight(), self.rate());
        (self.normal, self.cohorts) = (NormalLoad::default(), KNOWN_FROM);
        self.add(latency, in_flight, rate, 1.0);
    }

    pub(super) fn save(&self) -> Option<Normal> {
        self.is_known().then(|| Normal {
            latency: self.latency(),
            variance: self.variance,
            in_flight: self.in_flight(),
            rate: self.rate(),
        })
    }

    /// Returns the baseline that another replica has saved, with the weight of a minute's measurements.
    pub(super) fn restore(saved: Normal) -> Self {
        let mut baseline = Self {
            variance: saved.variance,
            cohorts: 60.0,
            ..Self::default()
        };
        baseline.add(saved.latency, saved.in_flight, saved.rate, 60.0);
        baseline
    }

    pub(super) fn is_known(&self) -> bool {
        self.cohorts >= KNOWN_FROM
    }

    pub(super) fn latency(&self) -> f64 {
        self.normal.latency.get()
    }

    pub(super) fn in_flight(&self) -> f64 {
        self.normal.in_flight()
    }

    pub(super) fn rate(&self) -> f64 {
        self.normal.rate.get()
    }

    pub(super) fn scale(&mut self, factor: f64) {
        self.normal.scale(factor);
        self.fluctuation *= factor;
    }

    /// Compares `responses` per second with what the backend normally serves. The rates count as equal if
    /// their difference is small, can be explained by chance, or is usual for this backend. Any rate counts
    /// as equal while the baseline is unknown.
    pub(super) fn compare(&self, responses: f64) -> Ordering {
        let tolerance = (self.rate() / 5.0)
            .max(self.rate().sqrt())
            .max(self.fluctuation);
        if self.is_known() && (responses - self.rate()).abs() > tolerance {
            responses.total_cmp(&self.rate())
        } else {
            Ordering::Equal
        }
    }

    /// Returns a lower bound on how many requests the backend can process in parallel, based on its
    /// normal concurrency. `rate` is the current request rate. If that rate is normal, the bound
    /// also includes the backend's usual random peaks.
    pub(super) fn least_workers(&self, rate: f64) -> f64 {
        let peaks = f64::from(rate < HEADROOM * self.rate()) * self.in_flight().sqrt();
        (HEADROOM * self.in_flight() + peaks).max(1.0)
    }

    /// Updates the baseline from `cohort`, a group of requests that was sent over `seconds` while the
    /// backend was in steady state and served `rate` requests per second.
    pub(super) fn learn(&mut self, cohort: &Cohort, rate: f64, seconds: f64) {
        // The first cohort after a pause must not get the weight of the whole pause.
        let seconds = if self.cohorts == 0.0 {
            0.1
        } else {
            seconds.clamp(0.1, 10.0)
        };
        self.cohorts += 1.0;
        let error = ((cohort.latency + LEAST_BASE) / (self.latency() + LEAST_BASE)).ln();
        // Count at most 20 samples when estimating the variance, because requests that are sent
        // together do not have independent latencies.
        let variance = (cohort.count.min(20.0) * error * error).clamp(0.1, 2.0);
        let weight = self
            .cohorts
            .max(10.0)
            .recip()
            .max(1.0 - kept_after(seconds));
        blend(&mut self.variance, variance, weight);
        self.add(cohort.latency, cohort.in_flight, rate, seconds);
        let difference = (rate - self.rate()).abs();
        blend(&mut self.fluctuation, difference, weight);
    }

    /// Moves the baseline towards `cohort`, a group of requests that was slow even though it did not
    /// queue. A young baseline moves no faster than an old one.
    pub(super) fn adapt(&mut self, cohort: &Cohort, seconds: f64) {
        let weight = self.normal.rate.weight * (1.0 - kept_after(seconds.clamp(0.0, 10.0)));
        self.add(cohort.latency, cohort.in_flight, self.rate(), weight);
    }

    fn add(&mut self, latency: f64, in_flight: f64, rate: f64, seconds: f64) {
        self.normal.learn_latency(latency, seconds, seconds);
        self.normal
            .learn_load(rate * seconds, rate, in_flight, seconds);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lull_between_usual_bursts_is_no_fall_in_throughput() {
        let cohort = Cohort {
            count: 10.0,
            in_flight: 1.0,
            latency: 0.1,
            ..Cohort::default()
        };
        for (rates, expected) in [
            ([12.0; 4], Ordering::Less),
            ([6.0, 30.0, 6.0, 6.0], Ordering::Equal),
        ] {
            let mut baseline = LoadBaseline::default();
            for rate in rates.repeat(20) {
                baseline.learn(&cohort, rate, 1.0);
            }
            assert_eq!(baseline.compare(6.0), expected);
            assert_eq!(baseline.compare(40.0), Ordering::Greater);
        }
    }
}
