//! Tracks which clients, kinds of request and resources demand most of a backend's time. Among queued
//! requests of the same priority, their requests are served last.

use fleet_rules::{Priority, heavy_clients::is_heavy, rules::Mechanism};

use crate::admit::{latency::request_class::resource, service::RequestInfo};

/// The size of each hash table that tracks the backend's time by client, kind of request or resource.
const COUNTERS: usize = 256;

/// The number of requests after which the recorded use of backend time by each client and kind of
/// request is halved, so that old traffic fades out. The number is large enough that the requests for
/// one web page do not make their client heavy.
const HALVED_AFTER: u32 = 384;

/// The number of imaginary requests that are added to the total when a client's share of the load
/// is computed. Without them, the first few clients would each seem to cause a large share.
const DOUBT: f32 = 8.0;

/// The share of the backend's time above which a client or a kind of request dominates the backend. A
/// request gains one weight if its client is [heavy](is_heavy), one if its client dominates, one if its
/// kind dominates, and one if its resource is hot. Requests with a higher weight are served later.
const DOMINANT: f32 = 0.5;

/// The penalty (weight) that puts a long-running request behind all other queued requests of the
/// same priority. Requests with a higher weight are served later, and this weight exceeds the sum
/// of all other weights.
const LONG: usize = 5;

/// The latency multiple that identifies long-running kinds of request, which are served last in the
/// queue. A kind is long-running if its latency exceeds `TIMES_BASE * base + 1 s`, where `base` is
/// the backend's baseline latency. For a `base` of 100 ms, the threshold is 1.4 s.
const TIMES_BASE: f32 = 4.0;

/// Identifies a sub-queue, which holds the requests of one priority and one weight. A request's
/// weight is higher if its client or its kind of request demands more of the backend's time.
/// Sub-queues that sort lower are served first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SubQueueId {
    pub(super) priority: Priority,
    weight: usize,
}

/// Tracks how many seconds of backend time recent requests have demanded, so that the heaviest
/// users can be served last. Totals are kept per client, per kind of request and per sub-queue.
#[derive(Debug)]
pub(super) struct Weights {
    clients: [f32; COUNTERS],
    /// The mean time that each client's requests really took, and the same for all requests.
    took: [f32; COUNTERS],
    all_took: f32,
    kinds: [f32; COUNTERS],
    /// The time per path with an identifier, such as `/orders/1234`.
    resources: [f32; COUNTERS],
    lines: [[f32; 2 * LONG]; Priority::ALL.len()],
    all: f32,
    requests: u32,
    heavy: Option<HeavyKind>,
}

/// The kind of request that was last expected to demand more than half of the backend's time.
///
/// That expectation rests on baselines, and a rare kind may have learned its baseline during the
/// overload. The kind is therefore named only if the time that was measured since confirms it.
#[derive(Debug, Default)]
struct HeavyKind {
    counter: usize,
    url: u64,
    /// The hash of the URL's method and route.
    group: u32,
    /// The seconds that the backend has recently spent on this kind, and on all requests.
    own_time: f32,
    all_time: f32,
    /// The numbers of recent attempts of this kind, and of all kinds.
    own_attempts: f32,
    attempts: f32,
}

impl HeavyKind {
    /// Returns whether several requests of this kind took half as long again as the other requests.
    fn is_slower(&self) -> bool {
        let others = (self.all_time - self.own_time) / (self.attempts - self.own_attempts);
        self.own_attempts > DOUBT / 2.0 && self.own_time / self.own_attempts > 1.5 * others
    }
}

fn index(hash: u64) -> usize {
    (hash ^ hash >> 32) as usize % COUNTERS
}

impl Default for Weights {
    fn default() -> Self {
        Self {
            clients: [0.0; COUNTERS],
            took: [0.0; COUNTERS],
            all_took: 0.0,
            kinds: [0.0; COUNTERS],
            resources: [0.0; COUNTERS],
            lines: Default::default(),
            all: 0.0,
            requests: 0,
            heavy: None,
        }
    }
}

impl Weights {
    /// Adds a request's expected use of backend time to the counts, and returns the sub-queue in
    /// which the request should wait. `takes` is the baseline latency of this kind of request, in
    /// seconds.
    pub(super) fn add(
        &mut self,
        info: &RequestInfo,
        path: &str,
        takes: Option<f32>,
        base: Option<f64>,
    ) -> SubQueueId {
        if self.requests == 2 * HALVED_AFTER {
            self.requests = HALVED_AFTER;
            let counts = self
                .clients
                .iter_mut()
                .chain(&mut self.kinds)
                .chain(&mut self.resources)
                .chain(self.lines.as_flattened_mut());
            counts
                .chain([&mut self.all])
                .for_each(|count| *count /= 2.0);
        }
        let mean = (self.all / self.requests as f32).max(1e-3);
        let is_long = takes
            .zip(base)
            .is_some_and(|(takes, base)| takes > TIMES_BASE * base as f32 + 1.0);
        let takes = takes.unwrap_or(mean);
        let [caller, kind] = [info.client, info.kind.url].map(index);
        let resource = resource(path).map(index);
        let dominates = |time: f32| time > DOMINANT * (self.all + DOUBT * mean);
        let is_heavy_kind = dominates(self.kinds[kind]);
        // Express the time as a number of average requests.
        let is_heavy = |time: f32| is_heavy((time / mean).into(), self.requests.into());
        // Requests for one resource often wait for the same lock, and would fill every slot. A resource
        // that is the only one of its kind is just a fixed path with a number in it.
        let is_hot = resource
            .map(|at| self.resources[at])
            .is_some_and(|time| is_heavy(time) && time < self.kinds[kind]);
        let heaviness = usize::from(is_heavy(self.clients[caller]))
            + usize::from(is_hot)
            + usize::from(dominates(self.clients[caller]))
            + usize::from(is_heavy_kind);
        let weight = heaviness * usize::from(heaviness > 0 && Mechanism::HeavyClients.decides())
            + LONG * usize::from(is_long && Mechanism::LongRequests.decides());
        if is_heavy_kind
            && self
                .heavy
                .as_ref()
                .is_none_or(|known| known.counter != kind)
        {
            self.heavy = Some(HeavyKind {
                counter: kind,
                url: info.kind.url,
                group: info.kind.group(),
                ..HeavyKind::default()
            });
        }
        // Measured times include the wait inside the backend, so only their ratio is used.
        let slower = self.took[caller] / self.all_took.max(1e-3);
        self.clients[caller] += if slower > 2.0 {
            takes.max(slower * mean)
        } else {
            takes
        };
        self.kinds[kind] += takes;
        if let Some(resource) = resource {
            self.resources[resource] += takes;
        }
        self.lines[info.priority as usize][weight] += takes;
        self.all += takes;
        self.requests += 1;
        SubQueueId {
            priority: info.priority,
            weight,
        }
    }

    /// Returns whether the backend has capacity for all requests of the sub-queue `line`. `share`
    /// is the fraction of the demand at that priority that the backend can serve. Sub-queues with a
    /// lower weight are served first, so their demand is counted too.
    pub(super) fn fits(&self, line: SubQueueId, share: f64) -> bool {
        let lines = &self.lines[line.priority as usize];
        lines[..=line.weight].iter().sum::<f32>() <= share as f32 * lines.iter().sum::<f32>()
    }

    /// Returns the share of the sub-queue `line` that lies within the `share` of its priority's demand that
    /// is served first. The result is below 0 or above 1 if none or all of the sub-queue does.
    pub(super) fn share_of(&self, line: SubQueueId, share: f64) -> f64 {
        let lines = &self.lines[line.priority as usize];
        let lighter: f32 = lines[..line.weight].iter().sum();
        f64::from((share as f32 * lines.iter().sum::<f32>() - lighter) / lines[line.weight])
    }

    /// Records that the backend spent `seconds` on a request, given the hashes of its client and URL.
    pub(super) fn spent(&mut self, client: u64, url: u64, seconds: f32) {
        let took = &mut self.took[index(client)];
        *took += (seconds - *took) / (DOUBT / 2.0);
        self.all_took += (seconds - self.all_took) / (DOUBT / 2.0 * DOUBT);
        if let Some(heavy) = &mut self.heavy {
            let kept = 1.0 - 1.0 / HALVED_AFTER as f32;
            let own = f32::from(u8::from(url == heavy.url));
            heavy.own_time = heavy.own_time * kept + own * seconds;
            heavy.own_attempts = heavy.own_attempts * kept + own;
            heavy.all_time = heavy.all_time * kept + seconds;
            heavy.attempts = heavy.attempts * kept + 1.0;
        }
    }

    /// Returns the URL whose requests take more than half of the backend's time, with its group and
    /// its share of the time. Returns `None` if no URL dominates, or if there is only one URL.
    pub(super) fn heavy_url(&self) -> Option<(u64, u32, f32)> {
        let heavy = self.heavy.as_ref().filter(|heavy| heavy.attempts > DOUBT)?;
        let dominates = |share: f32| share > DOMINANT && share < 1.0;
        let expected = self.kinds[heavy.counter] / self.all;
        let measured = heavy.own_time / heavy.all_time;
        // The backend's own queue adds the same wait to every request, which can hide an expensive
        // kind's share, but not that the kind is slower.
        let confirmed = heavy.is_slower().then_some(expected);
        let share = dominates(measured).then_some(measured).or(confirmed)?;
        dominates(expected).then_some((heavy.url, heavy.group, share))
    }
}
