//! Finds out how many requests an overloaded backend can serve while no limit protects it.
//!
//! Without a limit, the backend's queue grows until every request waits for longer than its client
//! does. The backend then works only for clients that have left, and looks like one that hangs. Its
//! throughput is visible only before that collapse: a response that queued for 3 s proves that the
//! backend was busy for those 3 s, so the responses of that period are all that it can serve. A
//! concurrency limit would have kept that throughput.
//!
//! A backend that falls silent without such responses has an unknown throughput. So has a backend
//! that kept up with its demand until its responses became too slow for its clients.

use std::time::Duration;

use fleet_rules::Timestamp;

use super::sample::Sample;

/// Responses have queued if they take this multiple of their baseline latency, plus `NOISE` seconds.
const SLOWER: f64 = 2.0;
const NOISE: f64 = 0.1;

/// Throughput is measured over the responses' latency, up to `MEASURED_OVER`, and over the `LONGER`
/// multiples of that period.
const MEASURED_OVER: Duration = Duration::from_secs(5);
const LONGER: [f64; 4] = [1.125, 1.25, 1.375, 1.5];

/// Fewer responses than this say too little about the throughput.
const LEAST_RESPONSES: f64 = 3.5;

/// A backend keeps up with its demand if it serves at least this share of it.
const KEEPS_UP: f64 = 0.75;

/// A backend has collapsed if its clients get less than this share of its throughput. Above that
/// share, the difference could be an error of the measurement, and no gain is claimed.
const COLLAPSED: f64 = 0.4;

/// A queue grows if it gains at least this share of the demand.
const GROWS: f64 = 0.03;

/// The time for which agents let a backlog grow before they reject requests.
const SUSTAINED_AFTER: Duration = Duration::from_secs(8);

/// What is known about one backend's current overload.
#[derive(Debug, Default)]
pub(super) struct Overload {
    throughput: Option<Throughput>,
    /// When the first queued response was seen, and how many requests were waiting then.
    began: Option<(Timestamp, f64)>,
    /// The number of waiting requests up to which the queue's growth has been counted.
    counted: f64,
    /// Since when clients have been timing out.
    losing_since: Option<Timestamp>,
}

#[derive(Debug, Clone, Copy)]
struct Throughput {
    rate: f64,
    /// Whether the backend could not keep up with its demand, so that `rate` is its maximum.
    is_maximum: bool,
}

/// The state of a backend for which a concurrency limit would make a difference.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Overloaded {
    /// Clients still wait for their responses, but `growth` more requests have joined the queue.
    Queueing { throughput: f64, growth: f64 },
    /// Clients time out, although the backend can serve `throughput` requests per second.
    Collapsed { throughput: f64 },
}

impl Overload {
    /// Continues with the throughput of a collapsed backend that was measured before a restart.
    pub(super) fn resume(throughput: Option<f64>, now: Timestamp) -> Self {
        Self {
            throughput: throughput.map(|rate| Throughput {
                rate,
                is_maximum: true,
            }),
            losing_since: throughput.map(|_| now - MEASURED_OVER),
            ..Self::default()
        }
    }

    /// Returns whether the backend's maximum throughput has been measured.
    pub(super) fn is_known(&self) -> bool {
        self.throughput.is_some_and(|known| known.is_maximum)
    }

    /// Takes in the next sample.
    pub(super) fn observe(&mut self, sample: &Sample) -> Option<Overloaded> {
        let served = sample.served_in(MEASURED_OVER, sample.now);
        let queued = sample
            .latency
            .map(|of| (of.recent, of.recent > SLOWER * of.baseline + NOISE));
        let is_healthy = matches!(queued, Some((_, false))) && served >= KEEPS_UP * sample.demand;
        if is_healthy || sample.mean_demand <= 0.0 {
            *self = Self::default();
            return None;
        }
        let timeouts = sample.timeouts();
        let is_losing = sample.is_notable(timeouts) && timeouts > sample.errors();
        self.losing_since = is_losing.then(|| self.losing_since.unwrap_or(sample.now));
        // In a queue, a response has waited about as long as it took the waiting requests to arrive.
        // Quicker responses have overtaken those requests, and say nothing about them.
        let latency = queued.filter(|(latency, is_slow)| {
            *is_slow && 2.0 * latency * sample.demand >= sample.waiting
        });
        let measured =
            latency.and_then(|(latency, _)| Some((latency, self.measure(sample, latency)?)));

        let throughput = self.throughput.filter(|known| known.is_maximum)?.rate;
        if is_losing && served < COLLAPSED * throughput.min(sample.demand) {
            return Some(Overloaded::Collapsed { throughput });
        }
        let (latency, rate) = measured?;
        let (began, _) = self.began?;
        let is_sustained = sample.now.since(began) >= SUSTAINED_AFTER
            && rate < (1.0 - GROWS) * sample.demand
            && sample
                .queue_timeout
                .is_none_or(|most| latency > most.as_secs_f64())
            && self.has_grown(sample, 4.0);
        is_sustained.then(|| {
            let growth = (sample.waiting - self.counted).max(0.0);
            self.counted += growth;
            Overloaded::Queueing { throughput, growth }
        })
    }

    /// Measures the throughput while the latest responses, which took `latency` seconds, were queued.
    fn measure(&mut self, sample: &Sample, latency: f64) -> Option<f64> {
        let span = Duration::from_secs_f64(latency.min(MEASURED_OVER.as_secs_f64()));
        let end = sample.last_served()?;
        let rate = sample.served_in(span, end);
        if rate * span.as_secs_f64() < LEAST_RESPONSES {
            return None;
        }
        if self.began.is_none() {
            self.began = Some((sample.now, sample.waiting));
            self.counted = sample.waiting;
        }
        // Workers often finish in bursts, and the period ends with one, which makes `rate` too high.
        // A slightly longer period includes the pause before the first burst.
        let lowest = LONGER.map(|factor| sample.served_in(span.mul_f64(factor), end));
        let lowest = lowest.into_iter().fold(rate, f64::min);
        // Once clients time out, responses go unseen, so only a higher rate is news. The maximum of
        // many noisy measurements would be too high, so only the first few count.
        let is_news = self.losing_since.is_none_or(|since| {
            sample.now.since(since) < MEASURED_OVER
                && self.throughput.is_none_or(|known| lowest > known.rate)
        });
        if is_news {
            let is_maximum = rate < KEEPS_UP * sample.demand || self.has_grown(sample, 2.0);
            self.throughput = Some(Throughput {
                rate: lowest,
                is_maximum,
            });
        }
        Some(rate)
    }

    /// Returns whether the queue has grown steadily, by more than one second's requests and by more
    /// than the given number of standard deviations.
    fn has_grown(&self, sample: &Sample, deviations: f64) -> bool {
        self.began.is_some_and(|(began, waiting)| {
            let seconds = (GROWS * sample.now.since(began).as_secs_f64()).max(1.0);
            let least = (seconds * sample.demand).max(deviations * sample.waiting.sqrt());
            sample.waiting - waiting >= least
        })
    }
}
