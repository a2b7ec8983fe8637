//! Counts the responses that clients get, per route, and keeps a sample request for each route.
//! Each core writes only its own counters, so no lock is needed.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    time::Instant,
};

use breaker_core::rollout::{LATENCY_BUCKETS, ResponseClass, Totals, bucket_of};
use fleet_config::model::Fleet;
use parking_lot::Mutex;
use rampmeter_api::v1::RequestSample;

use crate::clock;

/// The maximum number of characters of the host or path that are kept in a route's sample request.
const LONGEST: usize = 200;

/// The per-route response counters for one version of the fleet file.
#[derive(Debug, Default)]
pub struct ResponseCounters {
    pub(crate) fleet: Arc<Fleet>,
    cores: usize,
    /// One set of counters per route and core, ordered by route and then by core. Requests that
    /// match no route come first. Each set is allocated on its first request.
    counts: Box<[OnceLock<Box<Counts>>]>,
}

#[derive(Debug)]
pub(crate) struct Counts {
    started: AtomicU64,
    answers: [AtomicU64; 5],
    latencies: [AtomicU64; LATENCY_BUCKETS],
    has_sample: AtomicBool,
    /// A recent request that serves as an example of this route's traffic. Requests store it with
    /// `try_lock`, so they never block on the mutex.
    sample: Mutex<Option<RequestSample>>,
}

fn add_one(count: &AtomicU64) {
    count.store(count.load(Relaxed) + 1, Relaxed);
}

impl ResponseCounters {
    pub(crate) fn new(fleet: Arc<Fleet>, cores: usize) -> Self {
        let counts = (0..cores * (1 + fleet.routes().count()))
            .map(|_| OnceLock::new())
            .collect();
        Self {
            fleet,
            cores,
            counts,
        }
    }

    /// Returns the fleet file whose routes are being counted.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    #[inline]
    fn of(&self, route: Option<usize>) -> &[OnceLock<Box<Counts>>] {
        let first = route.map_or(0, |number| self.cores * (number + 1));
        &self.counts[first..first + self.cores]
    }

    /// Counts the start of a request for the route with the given index. If the route needs a new
    /// sample request, `describe` is called to get the request's host, method and path.
    #[inline]
    pub fn begin(
        &self,
        core: usize,
        route: Option<usize>,
        describe: impl FnOnce() -> Option<[String; 3]>,
    ) -> Option<Counted<'_>> {
        let counts = self.of(route).get(core)?.get_or_init(|| {
            Box::new(Counts {
                started: AtomicU64::new(0),
                answers: Default::default(),
                latencies: [const { AtomicU64::new(0) }; _],
                has_sample: AtomicBool::new(false),
                sample: Mutex::default(),
            })
        });
        add_one(&counts.started);
        if !counts.has_sample.load(Relaxed)
            && let Some(mut sample) = counts.sample.try_lock()
        {
            counts.has_sample.store(true, Relaxed);
            *sample = describe().map(sample_of);
        }
        Some(Counted {
            counts,
            started: clock::instant(),
            answer: ResponseClass::Failed,
        })
    }

    /// Returns the route's counts summed over all cores, or `None` if the route has had no
    /// requests.
    pub(crate) fn totals(&self, route: Option<usize>) -> Option<Totals> {
        let each = self
            .of(route)
            .iter()
            .filter_map(OnceLock::get)
            .map(|counts| {
                let mut totals = Totals::default();
                totals.started = counts.started.load(Relaxed);
                totals.answers = counts.answers.each_ref().map(|count| count.load(Relaxed));
                totals.latencies = counts.latencies.each_ref().map(|count| count.load(Relaxed));
                totals
            });
        each.reduce(|sum, one| sum.with(&one, u64::wrapping_add))
    }

    /// Removes and returns the route's sample request, an example of the route's traffic. The next
    /// request for the route then becomes the new sample.
    pub(crate) fn take_sample(&self, route: Option<usize>) -> Option<RequestSample> {
        self.of(route)
            .iter()
            .filter_map(OnceLock::get)
            .fold(None, |found, counts| {
                let sample = counts.sample.lock().take();
                counts.has_sample.store(false, Relaxed);
                found.or(sample)
            })
    }
}

/// A request that has been counted for its route but has no response yet. If this value is dropped
/// without a call to `end`, the client has disconnected and the request counts as failed.
#[derive(Debug)]
pub struct Counted<'a> {
    counts: &'a Counts,
    started: Instant,
    answer: ResponseClass,
}

impl Counted<'_> {
    /// Records the request's outcome once the response headers are ready.
    #[inline]
    pub fn end(mut self, answer: ResponseClass) {
        self.answer = answer;
        if answer == ResponseClass::Served {
            add_one(&self.counts.latencies[bucket_of(clock::elapsed(self.started))]);
        }
    }
}

impl Drop for Counted<'_> {
    #[inline]
    fn drop(&mut self) {
        add_one(&self.counts.answers[self.answer as usize]);
    }
}

#[cold]
fn sample_of([host, method, path]: [String; 3]) -> RequestSample {
    let mut sample = RequestSample::default();
    [sample.host, sample.method, sample.path] =
        [host, method, masked(&path)].map(|text| text.chars().take(LONGEST).collect());
    sample
}

/// Hides personal data in a URL path by masking segments that look like identifiers, tokens or
/// email addresses. Digits become `1` and letters become `a` or `A`, so that regular expressions in
/// routes still match.
fn masked(path: &str) -> String {
    let segments = path.split('/').map(|segment| {
        let digits = segment.bytes().filter(u8::is_ascii_digit).count();
        let is_personal = digits > 2
            || segment.contains(['@', '%'])
            || (segment.len() >= 20 && !segment.contains('.'));
        String::from_iter(segment.chars().map(|char| match char {
            '0'..='9' if is_personal => '1',
            'a'..='z' if is_personal => 'a',
            'A'..='Z' if is_personal => 'A',
            other => other,
        }))
    });
    Vec::from_iter(segments).join("/")
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_sample_has_no_identifiers() {
        assert_eq!(
            super::masked("/v2/users/40721/ed@x.io/pay.v1.PaymentsService/9f-3C2"),
            "/v2/users/11111/aa@a.aa/pay.v1.PaymentsService/1a-1A1"
        );
    }
}
