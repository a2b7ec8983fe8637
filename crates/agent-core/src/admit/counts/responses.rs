//! Counts the responses that clients get, per route, and keeps a sample request for each route.
//! Each core writes only its own counters, so no lock is needed. It also passes each response on to
//! the background task, which tells methods, paths and status codes apart.

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
    time::Duration,
};

use fleet_config::model::Fleet;
use fleet_rules::rollout::{CLIENT_GROUPS, LATENCY_BUCKETS, ResponseClass, Totals, bucket_of};
use parking_lot::Mutex;
use rampmeter_api::v1::RequestSample;

pub use super::finished::{Asked, Responder};
use super::finished::{Finished, FinishedBuffer};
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
    counts: Box<[OnceLock<Arc<Counts>>]>,
    /// The key of each route.
    pub(crate) keys: Box<[u64]>,
    /// Each core's responses. The buffers outlast a fleet file, as the requests in flight do.
    pub(crate) finished: Vec<Arc<FinishedBuffer>>,
}

#[derive(Debug)]
pub(crate) struct Counts {
    /// The route's key, or 0 for the requests that match no route.
    route: u64,
    finished: Arc<FinishedBuffer>,
    started: AtomicU64,
    answers: [AtomicU64; 5],
    latencies: [AtomicU64; LATENCY_BUCKETS],
    late_errors: [AtomicU64; 5],
    retried: AtomicU64,
    moved: AtomicU64,
    clients: [ClientCounts; CLIENT_GROUPS],
    /// The first latency bucket whose requests count as slow.
    slow_bucket: AtomicUsize,
    has_sample: AtomicBool,
    /// A recent request that serves as an example of this route's traffic. Requests store it with
    /// `try_lock`, so they never block on the mutex.
    sample: Mutex<Option<RequestSample>>,
}

#[derive(Debug, Default)]
struct ClientCounts {
    started: AtomicU64,
    served_well: AtomicU64,
    client_errors: AtomicU64,
}

/// How a request reached the backend that served it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Delivery {
    /// The first attempt went to the preferred region.
    #[default]
    Direct,
    /// The first attempt went to another region.
    Moved,
    /// The first attempt failed.
    Retried,
}

fn add_one(count: &AtomicU64) {
    count.store(count.load(Relaxed) + 1, Relaxed);
}

impl ResponseCounters {
    /// Creates the counters for the fleet file that follows this one.
    pub(crate) fn next(&self, fleet: Arc<Fleet>, cores: usize) -> Self {
        let mut finished = self.finished.clone();
        finished.resize_with(cores.max(finished.len()), Arc::default);
        let counts = (0..cores * (1 + fleet.routes().count()))
            .map(|_| OnceLock::new())
            .collect();
        Self {
            keys: fleet.routes().map(|entry| entry.route.key()).collect(),
            fleet,
            cores,
            counts,
            finished,
        }
    }

    /// Returns the fleet file whose routes are being counted.
    pub fn fleet(&self) -> &Fleet {
        &self.fleet
    }

    #[inline]
    fn of(&self, route: Option<usize>) -> &[OnceLock<Arc<Counts>>] {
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
        self.begin_for_client(core, route, (0, Asked::default()), describe)
    }

    /// Counts the start of a request like [`Self::begin`]. `client` is a hash that identifies the
    /// request's client.
    #[inline]
    pub fn begin_for_client(
        &self,
        core: usize,
        route: Option<usize>,
        (client, asked): (u64, Asked),
        describe: impl FnOnce() -> Option<[String; 3]>,
    ) -> Option<Counted<'_>> {
        let counts = self.of(route).get(core)?.get_or_init(|| {
            Arc::new(Counts {
                route: route.map_or(0, |number| self.keys[number]),
                finished: self.finished[core].clone(),
                started: AtomicU64::new(0),
                answers: Default::default(),
                latencies: [const { AtomicU64::new(0) }; _],
                late_errors: Default::default(),
                retried: AtomicU64::new(0),
                moved: AtomicU64::new(0),
                clients: Default::default(),
                slow_bucket: AtomicUsize::new(LATENCY_BUCKETS),
                has_sample: AtomicBool::new(false),
                sample: Mutex::default(),
            })
        });
        add_one(&counts.started);
        add_one(&counts.of_client(client).started);
        if !counts.has_sample.load(Relaxed)
            && let Some(mut sample) = counts.sample.try_lock()
        {
            counts.has_sample.store(true, Relaxed);
            *sample = describe().map(sample_of);
        }
        Some(Counted {
            counts,
            request: Finished {
                route: counts.route,
                client,
                asked,
                started: clock::instant(),
                waited_us: 0,
                status: 0,
                class: ResponseClass::Failed,
                responder: Responder::Agent(None),
                weight: 1,
            },
            is_passed_on: false,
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
                let mut totals = Totals {
                    started: counts.started.load(Relaxed),
                    answers: counts.answers.each_ref().map(|count| count.load(Relaxed)),
                    latencies: counts.latencies.each_ref().map(|count| count.load(Relaxed)),
                    late_errors: counts
                        .late_errors
                        .each_ref()
                        .map(|count| count.load(Relaxed)),
                    retried: counts.retried.load(Relaxed),
                    moved: counts.moved.load(Relaxed),
                    ..Default::default()
                };
                for (total, group) in totals.clients.iter_mut().zip(&counts.clients) {
                    total.started = group.started.load(Relaxed);
                    total.served_well = group.served_well.load(Relaxed);
                    total.client_errors = group.client_errors.load(Relaxed);
                }
                totals
            });
        each.reduce(|sum, one| sum.with(&one, u64::wrapping_add))
    }

    /// Sets the latency from which the route's requests count as slow.
    pub(crate) fn set_slow_from(&self, route: usize, latency: Duration) {
        for counts in self.of(Some(route)).iter().filter_map(OnceLock::get) {
            counts.slow_bucket.store(bucket_of(latency), Relaxed);
        }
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

impl Counts {
    #[inline]
    fn of_client(&self, client: u64) -> &ClientCounts {
        &self.clients[(client % CLIENT_GROUPS as u64) as usize]
    }

    #[inline]
    fn finish(&self, request: Finished) {
        if self.route != 0 {
            self.finished.0.add(request);
        }
    }
}

/// A request that has been counted for its route but has no response yet. If this value is dropped
/// without a call to `end`, the client has disconnected and the request counts as failed.
#[derive(Debug)]
pub struct Counted<'a> {
    counts: &'a Arc<Counts>,
    request: Finished,
    /// Whether a [`ServedResponse`] finishes the request.
    is_passed_on: bool,
}

impl Counted<'_> {
    /// Records the response's status code, and who made the response.
    #[inline]
    pub fn responded(&mut self, status: u16, responder: Responder) {
        self.request.status = status;
        self.request.responder = responder;
    }

    /// Records the request's outcome once the response headers are ready.
    #[inline]
    pub fn end(mut self, answer: ResponseClass) {
        self.record(answer, Delivery::Direct);
    }

    /// Records that the response headers show success. The returned value can report an error in
    /// the rest of the response.
    #[inline]
    pub fn served(mut self, delivery: Delivery) -> ServedResponse {
        self.is_passed_on = true;
        ServedResponse {
            was_served_well: self.record(ResponseClass::Served, delivery),
            counts: self.counts.clone(),
            request: self.request,
        }
    }

    /// Returns whether the request was served promptly and directly.
    #[inline]
    fn record(&mut self, answer: ResponseClass, delivery: Delivery) -> bool {
        let waited = clock::elapsed(self.request.started);
        self.request.class = answer;
        self.request.waited_us = waited.as_micros().try_into().unwrap_or(u32::MAX);
        let group = self.counts.of_client(self.request.client);
        if answer == ResponseClass::ClientError {
            add_one(&group.client_errors);
        }
        if answer != ResponseClass::Served {
            return false;
        }
        let bucket = bucket_of(waited);
        add_one(&self.counts.latencies[bucket]);
        let is_prompt = bucket < self.counts.slow_bucket.load(Relaxed);
        match delivery {
            Delivery::Direct if is_prompt => add_one(&group.served_well),
            Delivery::Direct => {}
            Delivery::Moved => add_one(&self.counts.moved),
            Delivery::Retried => add_one(&self.counts.retried),
        }
        is_prompt && delivery == Delivery::Direct
    }
}

impl Drop for Counted<'_> {
    #[inline]
    fn drop(&mut self) {
        add_one(&self.counts.answers[self.request.class as usize]);
        if !self.is_passed_on {
            self.counts.finish(self.request);
        }
    }
}

/// A response that was counted as served, but whose body or trailers can still bring an error. The
/// value must stay on the core that counted the request.
#[derive(Debug)]
pub struct ServedResponse {
    counts: Arc<Counts>,
    request: Finished,
    was_served_well: bool,
}

impl ServedResponse {
    /// Records that the response ended with an error of the given class.
    #[cold]
    pub fn fail(mut self, class: ResponseClass) {
        self.request.class = class;
        add_one(&self.counts.late_errors[class as usize]);
        let group = self.counts.of_client(self.request.client);
        group
            .served_well
            .fetch_sub(self.was_served_well.into(), Relaxed);
        if class == ResponseClass::ClientError {
            add_one(&group.client_errors);
        }
    }
}

impl Drop for ServedResponse {
    #[inline]
    fn drop(&mut self) {
        self.counts.finish(self.request);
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
