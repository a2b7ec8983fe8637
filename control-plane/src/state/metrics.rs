//! The counters and histograms that a replica keeps about its own work, for export to Prometheus or
//! OTLP.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU64, Ordering},
    time::Duration,
};

use fleet_rules::{BackendName, breaker::StateName};
use metrics_export::{Families, Histogram, Labels};
use parking_lot::Mutex;
use rampmeter_api::v1::Scope;

/// The upper bounds of the buckets of every duration histogram, in microseconds. The smallest suits
/// a call to the in-memory store, and the largest is the longest that a store call may take.
const BOUNDS_US: [u64; 10] = [
    100, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000,
];

/// All states of a breaker, in the order in which transition counts are stored.
pub(crate) const STATES: [StateName; 3] = [StateName::Closed, StateName::Open, StateName::HalfOpen];

/// The scopes that a breaker transition can apply to: the whole fleet, or one POP.
const SCOPES: [Scope; 2] = [Scope::Fleet, Scope::Pop];

/// Counts of breaker transitions, indexed by scope and new state in the order of [`SCOPES`] and
/// [`STATES`].
type Transitions = [[u64; STATES.len()]; SCOPES.len()];

/// A monotonically increasing counter that can be shared between threads.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Increments the counter by `n`.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// Returns the counter's current value.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// A histogram of durations with fixed buckets.
#[derive(Debug, Default)]
pub(crate) struct Durations {
    buckets: [Counter; BOUNDS_US.len()],
    count: Counter,
    sum_us: Counter,
}

impl Durations {
    /// Records one duration in the histogram.
    pub(crate) fn observe(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        if let Some(at) = BOUNDS_US.iter().position(|bound| micros <= *bound) {
            self.buckets[at].add(1);
        }
        self.count.add(1);
        self.sum_us.add(micros);
    }

    fn histogram(&self) -> Histogram {
        let below = self.buckets.iter().scan(0, |below, bucket| {
            *below += bucket.get();
            Some(*below)
        });
        let buckets: Vec<_> = BOUNDS_US.into_iter().zip(below).collect();
        Histogram::of_micros(buckets, self.count.get(), self.sum_us.get())
    }
}

/// The error count and latency histogram for one kind of store call.
#[derive(Debug, Default)]
struct Calls {
    failed: Counter,
    took: Durations,
}

/// All counters and histograms of this replica.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    /// The number of reports received from agents.
    pub reports: Counter,
    /// The number of reports that contained failed or slow requests and were evaluated immediately.
    pub reports_urgent: Counter,
    /// The number of reports dropped as duplicates because their sequence number had already been
    /// seen.
    pub reports_repeated: Counter,
    /// The number of reports by endpoint and route that were not passed on to the other replicas.
    pub reports_not_forwarded: Counter,
    /// The number of report entries that named a backend or service that is not configured.
    pub unknown_backends: Counter,
    /// The number of reported values that were implausible and have been capped.
    pub figures_cut: Counter,
    /// The number of breaker transitions to OPEN that this replica committed.
    pub opened: Counter,
    /// The number of breaker transitions to HALF_OPEN that this replica committed.
    pub half_opened: Counter,
    /// The number of breaker transitions to CLOSED that this replica committed.
    pub closed: Counter,
    /// The number of times that this replica has allowed an agent to send a trial request, which
    /// tests whether a backend has recovered.
    pub trials: Counter,
    /// The number of commits that failed because another replica changed the record first.
    pub commits_lost: Counter,
    /// The time from a decision until an agent acknowledges it.
    pub convergence: Durations,
    /// The time from a report of failed or slow requests until the end of the evaluation that it
    /// triggered.
    pub decide: Durations,
    /// The number of times that this replica has granted or renewed an agent's share of a quota.
    pub quota_grants: Counter,
    /// The number of connections rejected at the gRPC port.
    pub turned_away: Counter,
    transitions: Mutex<BTreeMap<BackendName, Transitions>>,
    calls: Mutex<BTreeMap<&'static str, Calls>>,
}

impl Metrics {
    /// Records the duration and result of a completed call to the store.
    pub(crate) fn store_call(&self, call: &'static str, ok: bool, took: Duration) {
        let mut calls = self.calls.lock();
        let calls = calls.entry(call).or_default();
        calls.took.observe(took);
        if !ok {
            calls.failed.add(1);
        }
    }

    /// Records that this replica committed a breaker transition, for the fleet or for one POP.
    pub(crate) fn transition(&self, backend: &BackendName, scope: Scope, to: StateName) {
        let total = match to {
            StateName::Open => &self.opened,
            StateName::HalfOpen => &self.half_opened,
            StateName::Closed => &self.closed,
        };
        total.add(1);
        let mut all = self.transitions.lock();
        let of_backend = all.entry(backend.clone()).or_default();
        for (of, counts) in SCOPES.iter().zip(of_backend) {
            for (state, count) in STATES.iter().zip(counts) {
                *count += u64::from((*of, *state) == (scope, to));
            }
        }
    }

    /// Returns how many transitions of a backend's breaker this replica has committed, by scope and
    /// new state.
    pub(crate) fn transitions_of(
        &self,
        backend: &BackendName,
    ) -> impl Iterator<Item = (Scope, StateName, u64)> + use<> {
        let counts = self.transitions.lock().get(backend).copied();
        let by_scope = SCOPES.into_iter().zip(counts.unwrap_or_default());
        by_scope.flat_map(|(scope, counts)| {
            let by_state = STATES.into_iter().zip(counts);
            by_state.map(move |(state, count)| (scope, state, count))
        })
    }

    /// Drops the transition counts of backends for which `keep` returns false.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.transitions.lock().retain(|name, _| keep(name));
    }

    /// Adds all of this replica's counters and histograms to `all` for export.
    pub(crate) fn add_to(&self, all: &mut Families) {
        for (name, help, counter) in [
            ("reports", "Reports received from agents.", &self.reports),
            (
                "reports_urgent",
                "Reports from agents that were evaluated immediately because they contained \
                 failed or slow requests.",
                &self.reports_urgent,
            ),
            (
                "reports_repeated",
                "Reports dropped as duplicates because their sequence number had already been \
                 seen.",
                &self.reports_repeated,
            ),
            (
                "reports_not_forwarded",
                "Reports by endpoint and route that the other replicas did not get, because too \
                 many arrived at once.",
                &self.reports_not_forwarded,
            ),
            (
                "reports_unknown_backend",
                "Entries in agents' reports that named a backend or service that is not \
                 configured.",
                &self.unknown_backends,
            ),
            (
                "figures_cut",
                "Values in agents' reports that were implausible and have been capped.",
                &self.figures_cut,
            ),
            (
                "trials_granted",
                "Times that this replica allowed an agent to send a trial request, which tests \
                 whether a backend has recovered.",
                &self.trials,
            ),
            (
                "commits_lost",
                "Writes to the store that were discarded because another replica changed the \
                 record first.",
                &self.commits_lost,
            ),
            (
                "quota_leases_granted",
                "Shares of a quota that this replica granted to agents or renewed.",
                &self.quota_grants,
            ),
            (
                "connections_refused",
                "Connections rejected at the gRPC port.",
                &self.turned_away,
            ),
        ] {
            all.counter(format!("rampmeter_control_{name}_total"), help)
                .set(counter.get());
        }
        let by_state = [
            ("OPEN", &self.opened),
            ("HALF_OPEN", &self.half_opened),
            ("CLOSED", &self.closed),
        ];
        all.counter(
            "rampmeter_control_transitions_total",
            "Breaker state transitions committed by this replica.",
        )
        .by(
            &["to"],
            by_state.map(|(state, counter)| (Labels::of([state]), counter.get())),
        );
        let help = "Time from a control plane decision until an agent acknowledges that decision.";
        all.histogram("rampmeter_control_convergence_seconds", help)
            .set(self.convergence.histogram());
        let help = "Time from starting to process a report of failed or slow requests until the \
             resulting decision.";
        all.histogram("rampmeter_control_decide_seconds", help)
            .set(self.decide.histogram());
        let calls = self.calls.lock();
        let calls = || {
            calls
                .iter()
                .map(|(call, of_call)| (Labels::of([call]), of_call))
        };
        all.histogram(
            "rampmeter_control_store_call_seconds",
            "Duration of calls to the store.",
        )
        .by(
            &["call"],
            calls().map(|(labels, call)| (labels, call.took.histogram())),
        );
        all.counter(
            "rampmeter_control_store_errors_total",
            "Calls to the store that failed.",
        )
        .by(
            &["call"],
            calls().map(|(labels, call)| (labels, call.failed.get())),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transitions_are_counted_by_backend_and_scope_and_in_all() {
        let metrics = Metrics::default();
        let name = |name: &str| BackendName::parse(name).expect("a valid name");
        let east = name("pay/us-east");
        let west = name("pay/us-west");
        for to in [StateName::Open, StateName::HalfOpen, StateName::Open] {
            metrics.transition(&east, Scope::Fleet, to);
        }
        metrics.transition(&east, Scope::Pop, StateName::Open);
        metrics.transition(&west, Scope::Fleet, StateName::Open);
        let counts = |name| {
            let all = metrics.transitions_of(name);
            all.map(|(_, _, count)| count).collect::<Vec<_>>()
        };
        assert_eq!(counts(&east), [0, 2, 1, 0, 1, 0]);
        assert_eq!(counts(&west), [0, 1, 0, 0, 0, 0]);
        assert_eq!((metrics.opened.get(), metrics.half_opened.get()), (4, 1));
        metrics.retain(|kept| *kept == west);
        assert_eq!(counts(&east), [0; 6]);
        assert_eq!(metrics.opened.get(), 4);
    }
}
