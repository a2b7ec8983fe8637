//! Lets Envoy and HAProxy instances act as agents. An adapter only translates: it turns a proxy's
//! request counts into agent reports, and the fleet's decisions into
//! [weights](fleet_rules::weights).
//!
//! | File | Purpose |
//! |---|---|
//! | `proxy.rs` | Represents one proxy as an agent, with its session, reports and trial requests |
//! | `weights.rs` | Computes a service's weights from the decision table |
//! | `envoy/` | Receives load reports and sends runtime layers |
//! | `haproxy/` | Receives log lines and responds to agent checks |

pub(crate) mod envoy;
pub(crate) mod haproxy;
mod outcomes;
mod proxy;
mod rate_limit;
pub(crate) mod weights;

use std::{collections::BTreeMap, time::Duration};

use fleet_config::Kind;
use fleet_rules::ids::ServiceName;
use metrics_export::{Families, Labels};
use parking_lot::Mutex;
use rampmeter_api::v1;

use super::StreamContext;
use crate::state::metrics::Counter;

pub use self::haproxy::{HaProxyOptions, Sender};

/// A replica's settings for serving Envoy and HAProxy instances.
#[derive(Debug, Default)]
pub struct AdapterOptions {
    /// The minimum interval between an Envoy's load reports, or `None` for the default.
    pub envoy_report_interval: Option<Duration>,
    /// The HAProxy settings. By default, no HAProxy port is open.
    pub haproxy: HaProxyOptions,
}

/// The state that a replica's Envoy and HAProxy adapters share.
#[derive(Debug, Default)]
pub(crate) struct Adapters {
    pub(crate) envoys: envoy::Envoys,
    /// The number of requests that Envoys and HAProxys have reported for each service, indexed by
    /// outcome as in [`FATES`].
    requests: Mutex<BTreeMap<ServiceName, [u64; FATES.len()]>>,
    /// The number of messages received from Envoys and HAProxys, for the metrics. The first index
    /// is the kind of proxy, as in [`KINDS`]. The second is the result of processing the message, a
    /// [`Message`].
    messages: [[Counter; Message::ALL.len()]; KINDS.len()],
}

/// The request outcomes that are exported as metrics for Envoy and HAProxy instances. Alerts depend
/// on these outcomes. Each is a value of the `fate` label in the agents' request metric.
const FATES: [&str; 4] = ["succeeded", "failed", "refused", "drilled"];

const KINDS: [Kind; 2] = [Kind::Envoy, Kind::HaProxy];

/// The result of processing an Envoy message, or an HAProxy log line or agent check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Message {
    Taken,
    Malformed,
    Oversized,
    /// The sender exceeded its rate limit.
    Flooding,
    /// The message was rejected because the sender's address is not allowed, or because the sender
    /// belongs to no configured POP (point of presence).
    Forbidden,
    /// The message could not be mapped to any backend in the fleet file.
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
        let mut requests = self.requests.lock();
        let sums = requests.entry(service.clone()).or_default();
        for (sum, more) in sums
            .iter_mut()
            .zip([report.succeeded, report.failed, report.refused])
        {
            *sum += more;
        }
    }
}

pub(crate) fn add_metrics(ctx: &StreamContext, all: &mut Families) {
    let sessions = ctx.sessions.connected();
    let agents = Kind::ALL.iter().map(|kind| {
        let count = sessions
            .iter()
            .filter(|session| session.kind == *kind)
            .count();
        (Labels::of([kind.as_str()]), count)
    });
    let help = "Agents connected to this replica, by kind.";
    all.gauge("rampmeter_control_agents_by_kind", help)
        .by(&["kind"], agents);
    let messages = KINDS
        .iter()
        .zip(&ctx.adapters.messages)
        .flat_map(|(kind, counts)| {
            Message::ALL.map(|(message, word)| {
                (
                    Labels::of([kind.as_str(), word]),
                    counts[message as usize].get(),
                )
            })
        });
    let help = "Inputs received from proxies, by processing result. An input is an Envoy message, an \
         HAProxy log line or an HAProxy agent check.";
    all.counter("rampmeter_control_proxy_messages_total", help)
        .by(&["kind", "result"], messages);
    let fleet = ctx.config();
    let proxies = fleet
        .iter()
        .flat_map(|fleet| fleet.file.pops.keys())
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

    // Export the request counts of Envoys and HAProxys under the same metric name that Rampmeter's
    // own agents use, so that existing alerts and dashboards also cover these proxies.
    let mut requests = ctx.adapters.requests.lock();
    requests.retain(|service, _| {
        fleet
            .as_ref()
            .is_some_and(|fleet| fleet.file.services.contains_key(service))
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
            "Requests handled by the Envoys and HAProxys connected to this replica.",
        )
        .by(&["service", "fate"], counts);
    }
}

/// Formats up to ten names as a list, such as "a, b, c and 4 more".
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
