//! Envoys and HAProxys as agents. An adapter only translates: their counts into an agent's reports, and decisions into
//! [weights](breaker_core::weights).
//!
//! | file | what |
//! |---|---|
//! | `proxy.rs` | one such proxy as an agent: its session, reports and trials |
//! | `steering.rs` | a service's weights, from the table of decisions |
//! | `envoy/` | load reports in, runtime layers out |
//! | `haproxy/` | log lines in, answers to agent checks out |

pub(crate) mod envoy;
pub(crate) mod haproxy;
mod outcomes;
mod proxy;
mod rate_limit;
pub(crate) mod steering;

use std::{
    collections::BTreeMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{BackendName, Timestamp, ids::ServiceName, weights::Recent};
use fleet_config::Kind;
use program::metrics::{Families, Labels};
use rampmeter_api::v1;

pub use self::haproxy::{HaProxyOptions, Sender};
use crate::{metrics::Counter, plane::Plane};

/// How a replica serves Envoys and HAProxys.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct AdapterOptions {
    /// The shortest time between two reports of an Envoy; `None`: the default.
    pub envoy_report_interval: Option<Duration>,
    /// By default no port is open for them.
    pub haproxy: HaProxyOptions,
}

/// What the adapters of a replica share.
#[derive(Debug, Default)]
pub(crate) struct Adapters {
    pub(crate) envoys: envoy::Envoys,
    /// By the outcomes of all its Envoys and HAProxys.
    recent: Mutex<BTreeMap<BackendName, Recent>>,
    /// Their requests by service and [`FATES`].
    requests: Mutex<BTreeMap<ServiceName, [u64; FATES.len()]>>,
    /// By [`KINDS`] and [`Message`].
    messages: [[Counter; Message::ALL.len()]; KINDS.len()],
}

/// Those of an agent's metric that alerts need.
const FATES: [&str; 4] = ["succeeded", "failed", "refused", "drilled"];

const KINDS: [Kind; 2] = [Kind::Envoy, Kind::HaProxy];

/// What became of a report, a log line or a question.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Message {
    Taken,
    Malformed,
    Oversized,
    /// Its sender sends too many.
    Flooding,
    /// Its sender is not on the list, or has no POP.
    Forbidden,
    /// It names no backend of the fleet file.
    Unmapped,
}

impl Message {
    const ALL: [(Self, &str); 6] = [
        (Self::Taken, "taken"),
        (Self::Malformed, "malformed"),
        (Self::Oversized, "oversized"),
        (Self::Flooding, "flooding"),
        (Self::Forbidden, "forbidden"),
        (Self::Unmapped, "unmapped"),
    ];
}

impl Adapters {
    fn count(&self, kind: Kind, message: Message) {
        self.messages[usize::from(kind == KINDS[1])][message as usize].add(1);
    }

    fn count_requests(&self, service: &ServiceName, report: &v1::ServiceReport) {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        let sums = requests.entry(service.clone()).or_default();
        for (sum, more) in sums
            .iter_mut()
            .zip([report.succeeded, report.failed, report.refused])
        {
            *sum += more;
        }
    }

    /// Whether Envoys or HAProxys have lately found a backend full.
    pub(crate) fn is_full(&self, name: &BackendName, now: Timestamp) -> bool {
        self.recent()
            .get(name)
            .is_some_and(|recent| recent.is_full(now))
    }

    fn recent(&self) -> MutexGuard<'_, BTreeMap<BackendName, Recent>> {
        self.recent.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn add_metrics(plane: &Plane, all: &mut Families) {
    let sessions = plane.agents.connected();
    let agents = Kind::ALL.iter().map(|kind| {
        let count = sessions
            .iter()
            .filter(|session| session.kind == *kind)
            .count();
        (Labels::of([kind.as_str()]), count)
    });
    let help = "Agents connected to this replica, by their kind.";
    all.gauge("rampmeter_control_agents_by_kind", help)
        .by(&["kind"], agents);
    let messages = KINDS
        .iter()
        .zip(&plane.adapters.messages)
        .flat_map(|(kind, counts)| {
            Message::ALL.map(|(message, word)| {
                (
                    Labels::of([kind.as_str(), word]),
                    counts[message as usize].get(),
                )
            })
        });
    let help =
        "Messages of Envoys, and log lines and agent checks of HAProxys, by what became of them.";
    all.counter("rampmeter_control_proxy_messages_total", help)
        .by(&["kind", "result"], messages);
    let fleet = plane.fleet();
    let proxies = fleet
        .iter()
        .flat_map(|fleet| fleet.config.pops.keys())
        .map(|pop| {
            (
                Labels::of([pop.as_str()]),
                sessions
                    .iter()
                    .filter(|session| KINDS.contains(&session.kind) && session.who.pop == *pop)
                    .count(),
            )
        });
    all.gauge(
        "rampmeter_control_proxies",
        "Envoys and HAProxys connected to this replica.",
    )
    .by(&["pop"], proxies);

    // Under the agents' name, so that every alert and panel on it includes them.
    let mut requests = plane
        .adapters
        .requests
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    requests.retain(|service, _| {
        fleet
            .as_ref()
            .is_some_and(|fleet| fleet.config.services.contains_key(service))
    });
    if !requests.is_empty() {
        let counts = requests.iter().flat_map(|(service, counts)| {
            FATES
                .iter()
                .zip(*counts)
                .map(|(fate, count)| (Labels::of([service.as_str(), fate]), count))
        });
        all.counter(
            "rampmeter_agent_service_requests_total",
            "Requests of this replica's Envoys and HAProxys.",
        )
        .by(&["service", "fate"], counts);
    }
}

/// "a, b, c and 4 more".
fn some<'a>(names: impl ExactSizeIterator<Item = &'a String>) -> String {
    const NAMED: usize = 10;
    let more = names.len().saturating_sub(NAMED);
    let named = Vec::from_iter(names.take(NAMED).map(String::as_str)).join(", ");
    if more > 0 {
        format!("{named} and {more} more")
    } else {
        named
    }
}
