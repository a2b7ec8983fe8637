//! What a replica counts.

mod released;

use std::{
    collections::BTreeMap,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use breaker_core::{BackendName, breaker::StateName};
use program::metrics::{Families, Histogram, Labels};
use rampmeter_api::v1::Scope;

#[doc(hidden)]
pub use self::released::Page;

/// Upper bounds of the buckets of every duration, in microseconds: from a
/// memory store's answer to the slowest call that is allowed.
const BOUNDS_US: [u64; 10] = [
    100, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 100_000, 250_000, 1_000_000,
];

/// The states of a breaker.
pub(crate) const STATES: [StateName; 3] = [StateName::Closed, StateName::Open, StateName::HalfOpen];

/// What a breaker decides for: the whole fleet, or one POP.
const SCOPES: [Scope; 2] = [Scope::Fleet, Scope::Pop];

/// Transitions by scope and state, in the order of [`SCOPES`] and [`STATES`].
type Transitions = [[u64; STATES.len()]; SCOPES.len()];

/// Counts up.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Counts `n` more.
    pub fn add(&self, n: u64) {
        self.0.fetch_add(n, Ordering::Relaxed);
    }

    /// The count.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Durations, in buckets.
#[derive(Debug, Default)]
pub struct Durations {
    buckets: [Counter; BOUNDS_US.len()],
    count: Counter,
    sum_us: Counter,
}

impl Durations {
    /// Adds one duration.
    pub fn observe(&self, took: Duration) {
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

/// Calls of one kind.
#[derive(Debug, Default)]
struct Calls {
    failed: Counter,
    took: Durations,
}

/// Everything this replica counts.
#[derive(Debug, Default)]
pub struct Metrics {
    /// Reports taken in.
    pub reports: Counter,
    /// Of those, with trouble.
    pub reports_urgent: Counter,
    /// Reports dropped because their sequence was seen.
    pub reports_repeated: Counter,
    /// Figures of backends and services that are not configured.
    pub unknown_backends: Counter,
    /// Figures cut to what can be true.
    pub figures_cut: Counter,
    /// Transitions this replica committed, by the state they lead to.
    pub opened: Counter,
    /// See [`Metrics::opened`].
    pub half_opened: Counter,
    /// See [`Metrics::opened`].
    pub closed: Counter,
    /// Trial leases this replica granted.
    pub trials: Counter,
    /// Commits that another replica was faster with.
    pub commits_lost: Counter,
    /// From a decision to its acknowledgement by an agent.
    pub convergence: Durations,
    /// From a report of trouble to the end of the round that looked at it.
    pub decide: Durations,
    /// Quota leases this replica granted or renewed.
    pub quota_grants: Counter,
    /// Connections turned away at the gRPC port.
    pub turned_away: Counter,
    transitions: Mutex<BTreeMap<BackendName, Transitions>>,
    calls: Mutex<BTreeMap<&'static str, Calls>>,
}

impl Metrics {
    /// A call to the store ended.
    pub fn store_call(&self, call: &'static str, ok: bool, took: Duration) {
        let mut calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = calls.entry(call).or_default();
        calls.took.observe(took);
        if !ok {
            calls.failed.add(1);
        }
    }

    /// This replica committed a transition, for the fleet or for one POP.
    pub fn transition(&self, backend: &BackendName, scope: Scope, to: StateName) {
        let total = match to {
            StateName::Open => &self.opened,
            StateName::HalfOpen => &self.half_opened,
            StateName::Closed => &self.closed,
        };
        total.add(1);
        let mut all = self.transitions();
        let of_backend = all.entry(backend.clone()).or_default();
        for (of, counts) in SCOPES.iter().zip(of_backend) {
            for (state, count) in STATES.iter().zip(counts) {
                *count += u64::from((*of, *state) == (scope, to));
            }
        }
    }

    /// Transitions of a backend that this replica committed, by scope and the state they lead to.
    pub(super) fn transitions_of(
        &self,
        backend: &BackendName,
    ) -> impl Iterator<Item = (Scope, StateName, u64)> + use<> {
        let counts = self.transitions().get(backend).copied();
        let by_scope = SCOPES.into_iter().zip(counts.unwrap_or_default());
        by_scope.flat_map(|(scope, counts)| {
            let by_state = STATES.into_iter().zip(counts);
            by_state.map(move |(state, count)| (scope, state, count))
        })
    }

    /// Forgets other backends.
    pub(crate) fn retain(&self, keep: impl Fn(&BackendName) -> bool) {
        self.transitions().retain(|name, _| keep(name));
    }

    fn transitions(&self) -> MutexGuard<'_, BTreeMap<BackendName, Transitions>> {
        self.transitions
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds all counters.
    pub(super) fn add_to(&self, all: &mut Families) {
        for (name, help, counter) in [
            ("reports", "Reports taken in.", &self.reports),
            (
                "reports_urgent",
                "Reports with trouble.",
                &self.reports_urgent,
            ),
            (
                "reports_repeated",
                "Reports dropped because their sequence was seen.",
                &self.reports_repeated,
            ),
            (
                "reports_unknown_backend",
                "Figures of backends and services that are not configured.",
                &self.unknown_backends,
            ),
            (
                "figures_cut",
                "Figures cut to what can be true.",
                &self.figures_cut,
            ),
            ("trials_granted", "Trial leases granted here.", &self.trials),
            (
                "commits_lost",
                "Commits another replica was faster with.",
                &self.commits_lost,
            ),
            (
                "quota_leases_granted",
                "Quota leases granted or renewed here.",
                &self.quota_grants,
            ),
            (
                "connections_refused",
                "Connections turned away at the gRPC port.",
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
            "Transitions this replica committed.",
        )
        .by(
            &["to"],
            by_state.map(|(state, counter)| (Labels::of([state]), counter.get())),
        );
        let help = "From a decision to its acknowledgement by an agent.";
        all.histogram("rampmeter_control_convergence_seconds", help)
            .set(self.convergence.histogram());
        let help = "From waking up for a report of trouble to its decision.";
        all.histogram("rampmeter_control_decide_seconds", help)
            .set(self.decide.histogram());
        let calls = self.calls.lock().unwrap_or_else(PoisonError::into_inner);
        let calls = || {
            calls
                .iter()
                .map(|(call, of_call)| (Labels::of([call]), of_call))
        };
        all.histogram(
            "rampmeter_control_store_call_seconds",
            "Calls to the store.",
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
        let (east, west) = (name("pay/us-east"), name("pay/us-west"));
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
