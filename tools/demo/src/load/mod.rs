//! An open-loop load generator. Requests are sent on schedule however slow the responses are,
//! because real clients do not wait for each other. The outcome of every request is recorded.

mod client;
mod record;

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use fastrand::Rng;
use parking_lot::Mutex;
use tokio::{
    sync::{Semaphore, watch},
    task::JoinHandle,
};

use crate::machine;
use client::Client;

pub use record::{Answered, Record, Tally};

/// The maximum number of requests in flight. Further requests are recorded as overruns and not
/// sent. 4,096 requests are four seconds of the fastest load, and fit within the usual file
/// descriptor limit.
pub(crate) const MAX_IN_FLIGHT: u32 = 4096;

/// A server to send requests to.
#[derive(Debug, Clone)]
pub struct Target {
    /// The target's name, which appears in records and in each request's `x-demo-agent` header.
    pub name: Arc<str>,
    /// The target's socket address.
    pub address: SocketAddr,
    /// The target's share of the requests, relative to the weights of the other targets.
    pub weight: f64,
}

impl Target {
    /// Creates a target with a weight of 1.
    pub fn new(name: &str, address: SocketAddr) -> Self {
        Self {
            name: name.into(),
            address,
            weight: 1.0,
        }
    }
}

/// A simulated client, which represents one user or a group of users.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The client's name, which appears in records.
    pub name: Arc<str>,
    /// The client's share of the requests, relative to the weights of the other clients.
    pub weight: f64,
    /// The headers added to each of this client's requests.
    pub fields: Vec<(http::HeaderName, http::HeaderValue)>,
}

impl Caller {
    /// Creates a client with a weight of 1 whose requests carry the header `field`.
    ///
    /// # Panics
    ///
    /// Panics if the header name or value is invalid.
    pub fn new(name: &str, field: &str, value: &str) -> Self {
        Self {
            name: name.into(),
            weight: 1.0,
            fields: Vec::new(),
        }
        .with(field, value)
    }

    /// Adds another header to this client's requests.
    ///
    /// # Panics
    ///
    /// Panics if the header name or value is invalid.
    #[must_use]
    pub fn with(mut self, field: &str, value: &str) -> Self {
        let name = field.parse().expect("the name of a header field");
        let value = value.parse().expect("the value of a header field");
        self.fields.push((name, value));
        self
    }

    /// Sets this client's share of the requests, relative to the weights of the other clients.
    #[must_use]
    pub fn weighing(self, weight: f64) -> Self {
        Self { weight, ..self }
    }
}

/// How the intervals between requests are chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pacing {
    /// Equal intervals, with targets chosen by weighted round robin.
    Even,
    /// Poisson arrivals, with targets chosen at random by weight.
    Poisson,
}

/// A description of the traffic to generate.
#[derive(Debug, Clone)]
pub struct Load {
    /// The servers to send requests to.
    pub targets: Vec<Target>,
    /// The simulated clients, one of which is chosen at random by weight for each request. If the
    /// list is empty, requests carry no client headers.
    pub callers: Vec<Caller>,
    /// The total request rate over all targets, per second.
    pub rate: f64,
    /// How the intervals between requests are chosen.
    pub pacing: Pacing,
    /// The random seed. The same seed produces the same schedule.
    pub seed: u64,
    /// The HTTP method of every request.
    pub method: http::Method,
    /// The `Host` header of every request, or `None` to use the target's address.
    pub host: Option<String>,
    /// The path of every request.
    pub path: String,
    /// The time after which a client gives up on a request.
    pub timeout: Duration,
    /// The number of requests after which the load stops, or `None` for no limit.
    pub count: Option<u64>,
    /// The time after which the load stops.
    pub duration: Duration,
}

impl Load {
    /// Creates a load of 200 GET requests per second with Poisson arrivals, which lasts at most
    /// five minutes.
    pub fn new(targets: Vec<Target>) -> Self {
        Self {
            targets,
            callers: Vec::new(),
            rate: 200.0,
            pacing: Pacing::Poisson,
            seed: 1,
            method: http::Method::GET,
            host: None,
            path: "/".to_owned(),
            timeout: Duration::from_secs(10),
            count: None,
            duration: Duration::from_secs(300),
        }
    }

    /// Starts sending requests on the current tokio runtime.
    pub fn start(self) -> Running {
        self.spawn(None)
    }

    /// Starts a load that slows down if the machine cannot keep up, and reports its delays to
    /// [`machine`]. Requests that were missed during a stall are not made up for, and a request
    /// waits while `max_in_flight` others are pending. A starved machine therefore builds up no
    /// backlog.
    pub(crate) fn start_yielding(self, max_in_flight: u32) -> Running {
        self.spawn(Some(max_in_flight))
    }

    fn spawn(self, yields_at: Option<u32>) -> Running {
        let records = Arc::new(Records::default());
        let stop = watch::Sender::new(false);
        let sender = tokio::spawn(send_all(self, yields_at, records.clone(), stop.subscribe()));
        Running {
            records,
            stop,
            sender,
        }
    }
}

/// A load that is being sent. Dropping this value stops the load.
#[derive(Debug)]
pub struct Running {
    records: Arc<Records>,
    stop: watch::Sender<bool>,
    sender: JoinHandle<()>,
}

impl Running {
    /// Returns the completed requests that were sent at or after `start`, in the order in which
    /// they were sent.
    pub fn since(&self, start: Instant) -> Vec<Record> {
        let mut records = self.records.from(0).0;
        records.retain(|record| record.at >= start);
        records.sort_by_key(|record| record.at);
        records
    }

    /// Returns the requests that completed at or after `start`, in order of completion. This is
    /// cheap if `start` is recent.
    pub fn lately(&self, start: Instant) -> Vec<Record> {
        let records = self.records.0.lock();
        let first = records.partition_point(|record| record.at + record.latency < start);
        records[first..].to_vec()
    }

    /// Returns the records from position `cursor` on, in order of completion, and the cursor for
    /// the next call.
    pub fn next(&self, cursor: usize) -> (Vec<Record>, usize) {
        self.records.from(cursor)
    }

    /// Stops sending new requests. The records remain available.
    pub fn end(&self) {
        self.stop.send_replace(true);
    }

    /// Stops sending, waits for the requests in flight, and returns all records in the order in
    /// which they were sent.
    pub async fn stop(self) -> Vec<Record> {
        self.end();
        self.finish().await
    }

    /// Waits until the load has reached its count or duration and all requests have completed, and
    /// returns the records.
    pub async fn finish(mut self) -> Vec<Record> {
        // Ignore a panic in the sending task, which shows up as missing records.
        let _ = (&mut self.sender).await;
        let mut records = std::mem::take(&mut *self.records.0.lock());
        records.sort_by_key(|record| record.at);
        records
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.sender.abort();
    }
}

/// The records of completed requests, in order of completion. Their number is bounded by the count
/// and duration of the [`Load`].
#[derive(Debug, Default)]
struct Records(Mutex<Vec<Record>>);

impl Records {
    fn push(&self, record: Record) {
        self.0.lock().push(record);
    }

    fn from(&self, cursor: usize) -> (Vec<Record>, usize) {
        let records = self.0.lock();
        (records[cursor.min(records.len())..].to_vec(), records.len())
    }
}

async fn send_all(
    load: Load,
    yields_at: Option<u32>,
    records: Arc<Records>,
    mut stop: watch::Receiver<bool>,
) {
    let clients: Vec<_> = load
        .targets
        .iter()
        .map(|target| Arc::new(Client::new(target, &load)))
        .collect();
    let max_in_flight = yields_at.unwrap_or(MAX_IN_FLIGHT);
    let in_flight = Arc::new(Semaphore::new(max_in_flight as usize));
    let mut schedule = Schedule::new(&load);
    let mut callers = Callers::new(&load);
    let end = Instant::now() + load.duration;
    for _ in 0..load.count.unwrap_or(u64::MAX) {
        let (due, target) = schedule.next();
        let caller = callers.pick();
        if due >= end {
            break;
        }
        tokio::select! {
            () = tokio::time::sleep_until(due.into()) => {}
            // This branch also fires if the `Running` handle has been dropped.
            _ = stop.changed() => break,
        }
        if yields_at.is_some() {
            // Only this task takes permits, so one is still free after this wait.
            drop(in_flight.acquire().await);
            let delay = due.elapsed();
            machine::record(delay);
            if delay >= machine::STALL {
                schedule.due += delay;
            }
        }
        let client = clients[target].clone();
        let records = records.clone();
        match in_flight.clone().try_acquire_owned() {
            Ok(permit) => drop(tokio::spawn(async move {
                records.push(client.send(caller.as_ref()).await);
                drop(permit);
            })),
            Err(_) => records.push(client.overrun(caller.as_ref())),
        }
    }
    // Wait for the requests in flight. This cannot hang, because every request has a timeout.
    let _ = in_flight.acquire_many(max_in_flight).await;
}

/// Returns a random index into `weights`, with a probability in proportion to its weight.
fn pick(random: &mut Rng, weights: &[f64]) -> usize {
    let mut point = random.f64() * weights.iter().sum::<f64>();
    let found = weights.iter().position(|weight| {
        point -= weight;
        point < 0.0
    });
    found.unwrap_or(weights.len() - 1)
}

/// Chooses the simulated client for each request.
struct Callers {
    callers: Vec<Arc<Caller>>,
    weights: Vec<f64>,
    random: Rng,
}

impl Callers {
    fn new(load: &Load) -> Self {
        Self {
            callers: load.callers.iter().cloned().map(Arc::new).collect(),
            weights: load.callers.iter().map(|caller| caller.weight).collect(),
            // Use a different seed from the schedule's, so that the choice of client is independent
            // of the intervals.
            random: Rng::with_seed(load.seed ^ 0x0CA1_1E25),
        }
    }

    fn pick(&mut self) -> Option<Arc<Caller>> {
        if self.callers.is_empty() {
            return None;
        }
        Some(self.callers[pick(&mut self.random, &self.weights)].clone())
    }
}

/// Decides when each request is sent, and to which target.
struct Schedule {
    due: Instant,
    gap: Duration,
    pacing: Pacing,
    random: Rng,
    weights: Vec<f64>,
    /// For even pacing, how many requests each target is behind its share.
    owed: Vec<f64>,
}

impl Schedule {
    fn new(load: &Load) -> Self {
        let weights: Vec<_> = load.targets.iter().map(|target| target.weight).collect();
        Self {
            due: Instant::now(),
            gap: Duration::from_secs_f64(1.0 / load.rate),
            pacing: load.pacing,
            random: Rng::with_seed(load.seed),
            owed: vec![0.0; weights.len()],
            weights,
        }
    }

    fn next(&mut self) -> (Instant, usize) {
        let (gap, target) = match self.pacing {
            Pacing::Even => (self.gap, self.most_owed()),
            Pacing::Poisson => (
                self.gap.mul_f64(-(1.0 - self.random.f64()).ln()),
                pick(&mut self.random, &self.weights),
            ),
        };
        self.due += gap;
        (self.due, target)
    }

    /// Picks the next target by smooth weighted round robin.
    fn most_owed(&mut self) -> usize {
        let mut best = 0;
        for (index, weight) in self.weights.iter().enumerate() {
            self.owed[index] += weight;
            if self.owed[index] > self.owed[best] {
                best = index;
            }
        }
        self.owed[best] -= self.weights.iter().sum::<f64>();
        best
    }
}

#[cfg(test)]
mod tests;
