//! Estimates a backend's workers and base latency from `latency = base × max(1, requests in flight / workers)`.
//!
//! One late cohort fits a queue as well as a slowdown; cohorts with different requests in flight tell them apart. So the
//! model keeps the probability of every pair on a grid, and updates it with each cohort by Bayes' rule. Between cohorts
//! either figure may change, the base latency more often: a slow database leaves the workers as they are.

use super::{
    cohorts::{Cohort, NOISE},
    usual::Usual,
};

/// The grid is logarithmic with steps of 15 %: from 5 ms to 80 s, and from half a worker to a million. It takes 29 KB.
const STEP: f64 = 0.14;
pub(super) const LEAST_BASE: f64 = 0.005;
const BASES: usize = 70;
const LEAST_WORKERS: f64 = 0.5;
const WORKERS: usize = 104;

/// Latencies are predicted in so many parts of a step.
const PARTS: usize = 4;

/// The chances that within one latency the base latency takes any new value, and each neighbouring one.
const BASE_JUMPS: f32 = 0.03;
const BASE_DRIFTS: f32 = 0.05;

/// What else changes within one latency.
pub(super) struct Changes {
    /// As for the base latency.
    workers_jump: f32,
    workers_drift: f32,
    /// Slowdowns end: each step of base latency loses this share of its probability. At a steady limit nothing else
    /// would keep the estimate from wandering upwards.
    fades: f32,
}

/// The law sees all requests.
pub(super) const WHOLE: Changes = Changes {
    workers_jump: 0.0015,
    workers_drift: 0.02,
    fades: 0.0015,
};

/// It shares a queue with requests that it does not see. They take workers, and their queue looks like a slowdown.
pub(super) const SHARED: Changes = Changes {
    workers_jump: 0.03,
    workers_drift: 0.3,
    fades: 0.008,
};

/// The chance that a base latency which has just changed does so again: a slowdown spans several cohorts.
const CHANGES_AGAIN: f32 = 0.3;

/// Requests begin to wait before all workers are busy. A higher power gives a sharper bend.
const BEND: i32 = 4;

/// The relative error of a prediction however large the cohort is, and the degrees of freedom of its t distribution.
const ERROR: f64 = 0.12;
const FREEDOM: f64 = 8.0;

/// A backend as the model sees it.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Estimate {
    /// The latency without a queue.
    pub(super) base: f64,
    /// Requests that it works on side by side; 0: not known.
    pub(super) workers: f64,
}

#[derive(Debug, Clone)]
pub(super) struct Model {
    /// Probabilities by workers and base latency.
    cells: Vec<[f32; BASES]>,
    /// Where each figure lands if it jumps.
    new_base: [f32; BASES],
    new_workers: [f32; WORKERS],
    /// The probability that the base latency jumped before the last cohort.
    has_jumped: f32,
    variance: f64,
}

impl Model {
    /// Starts from an `estimate` if its workers are known, else from the end of a calm time with this `rate` of requests.
    pub(super) fn new(usual: &Usual, estimate: Estimate, rate: f64) -> Self {
        let latency = usual.latency.max(LEAST_BASE);
        // The weight of a backend that is quicker or smaller than its calm times allow.
        let unlikely = if usual.is_known() { 0.03 } else { 1.0 };
        let new_base = distribution(|at| {
            let times = base_at(at) / latency;
            let any = if times > 1.0 {
                times.powf(-0.25)
            } else {
                unlikely * times.sqrt()
            };
            // Many changes are recoveries.
            any + 4.0 * near_one(times)
        });
        // A backend with n workers has even chances of having 4 n.
        let any_workers = |fewer: f64| {
            distribution::<WORKERS>(|at| {
                let times = workers_at(at) / usual.least_workers(rate);
                if times > 1.0 {
                    times.sqrt().recip()
                } else {
                    fewer * times
                }
            })
        };
        let is_known = estimate.workers > 0.0;
        let workers = match is_known {
            true => {
                distribution(|at| near_one(workers_at(at) / estimate.workers.max(LEAST_WORKERS)))
            }
            false => any_workers(unlikely),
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
            variance: usual.variance,
        }
    }

    /// Learns from a cohort that was sent so many `seconds` after the last one.
    pub(super) fn learn(&mut self, cohort: &Cohort, seconds: f64, changes: &Changes) {
        let latencies = (seconds / (cohort.latency + NOISE)).clamp(0.1, 1.0) as f32;
        let base_jumps = latencies * BASE_JUMPS + CHANGES_AGAIN * self.has_jumped;
        let (before, by_base, fits) = (self.cells.clone(), self.by_base(), self.fits(cohort));
        let (mut total, mut jumped, unevenness) = (0.0, 0.0, self.unevenness());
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

    /// Gives a tenth of the probability back to a backend that has served this cohort without a queue.
    pub(super) fn doubt_queue(&mut self, mut usual: Usual, cohort: &Cohort) {
        (usual.latency, usual.in_flight) = (cohort.latency, cohort.in_flight);
        let other = Self::new(&usual, Estimate::default(), 0.0).cells;
        for (cell, other) in self.cells.iter_mut().flatten().zip(other.iter().flatten()) {
            *cell += (other - *cell) / 10.0;
        }
    }

    /// The medians.
    pub(super) fn estimate(&self) -> Estimate {
        Estimate {
            base: base_at(quantile(self.by_base(), 0.5)),
            workers: workers_at(quantile(self.cells.iter().map(|row| row.iter().sum()), 0.5)),
        }
    }

    /// Quantiles of the requests in flight that wait for the `allowed` delay of each base latency.
    pub(super) fn places(&self, quantiles: [f32; 2], allowed: impl Fn(f64) -> f64) -> [f64; 2] {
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
            let places = workers_at(quantile(shares, share));
            // Few workers with uneven work need spare requests to stay busy.
            places + (places * self.variance / 2.0).sqrt()
        })
    }

    /// The mean work over the base latency, which follows quick answers. A waiting request waits for the mean.
    fn unevenness(&self) -> f64 {
        self.variance.exp().min(2.0)
    }

    fn by_base(&self) -> [f32; BASES] {
        std::array::from_fn(|b| self.cells.iter().map(|row| row[b]).sum())
    }

    /// The likelihood of a cohort for each predicted latency, up to four times the longest base.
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

/// A bell curve as wide as a step.
fn near_one(ratio: f64) -> f64 {
    (-0.5 * (ratio.ln() / STEP).powi(2)).exp()
}

/// Probabilities by the weight of each index. None is 0.
fn distribution<const N: usize>(weight: impl Fn(f64) -> f64) -> [f32; N] {
    let weights: [f64; N] = std::array::from_fn(|at| weight(at as f64).max(1e-9));
    let sum: f64 = weights.iter().sum();
    weights.map(|weight| (weight / sum) as f32)
}

/// The fractional index below which so much of the probability is.
fn quantile(shares: impl IntoIterator<Item = f32>, mut below: f32) -> f64 {
    let mut index = -0.5;
    for share in shares {
        if share >= below {
            return index + f64::from(below / share);
        }
        (below, index) = (below - share, index + 1.0);
    }
    index
}
