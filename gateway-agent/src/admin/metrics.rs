//! All metrics of an agent, for `/metrics` and for a collector. Label values are configured names or fixed words,
//! so their number is bounded.

mod backends;
mod services;

use breaker_core::BackendName;
use fleet_client::{
    admit::counts::errors::What,
    fleet::{control::Control, drive::Shared},
};
use identity::Certificate;
use program::metrics::{Families, Labels};

use crate::attached::Serving;

/// The labels of a backend. `region` and `backend_name` are the control plane's, too, whose `backend` is the region.
pub(super) const BACKEND: [&str; 4] = ["service", "backend", "region", "backend_name"];

/// The page of `/metrics`: of thousands of backends and services, those that are used.
pub fn page(control: &Control) -> String {
    of_control(control, false).to_string()
}

/// The page of `/metrics/all`.
pub fn page_of_all(control: &Control) -> String {
    of_control(control, true).to_string()
}

/// The metrics of `/metrics`, without samples for the agent's certificate and its host file's.
pub fn families(control: &Shared) -> Families {
    super::port::families(control, None, None)
}

/// What the control side knows. `lists_all`: also unused backends and services.
pub(crate) fn of_control(control: &Control, lists_all: bool) -> Families {
    let mut all = Families::default();
    agent(control, &mut all);
    backends::add(control, lists_all, &mut all);
    services::add(control, lists_all, &mut all);
    super::edge::add_metrics(control, &mut all);
    telemetry(control, &mut all);
    all
}

/// Adds the agent's own certificate, if it has one.
pub(super) fn add_certificate(certificate: Option<&Certificate>, all: &mut Families) {
    let times = certificate.map(Certificate::unix_seconds);
    let help = "When this agent's certificate became valid, in Unix time.";
    all.gauge("rampmeter_agent_certificate_issued_seconds", help)
        .set_if_known(times.map(|[issued, _]| issued));
    let help = "When this agent's certificate expires, in Unix time.";
    all.gauge("rampmeter_agent_certificate_expires_seconds", help)
        .set_if_known(times.map(|[_, expires]| expires));
}

pub(super) fn of_backend(name: &BackendName) -> Labels {
    Labels::of([name.service(), name.as_str(), name.region(), name.as_str()])
}

fn agent(control: &Control, all: &mut Families) {
    let (identity, status) = (&control.identity, &control.status);
    let who = Labels::of([
        identity.agent.as_str(),
        identity.pop.as_str(),
        env!("CARGO_PKG_VERSION"),
    ]);
    all.gauge("rampmeter_agent_info", "Who this is.")
        .by(&["agent", "pop", "version"], [(who, true)]);
    all.gauge("rampmeter_agent_ready", "A configuration is in force.")
        .set(control.is_ready());
    all.gauge(
        "rampmeter_agent_config_revision",
        "Revision of the configuration in force.",
    )
    .set(control.config_revision());
    all.gauge(
        "rampmeter_agent_config_refused",
        "The newest configuration was refused.",
    )
    .set(control.config_error.is_some());
    let help = "The newest host file, or a certificate it names, was refused.";
    all.gauge("rampmeter_agent_host_config_refused", help)
        .set(control.host_error.is_some());
    all.gauge(
        "rampmeter_agent_stream_up",
        "The stream to the control plane is up.",
    )
    .set(status.connected.is_some());
    all.counter(
        "rampmeter_agent_streams_total",
        "Streams that the control plane welcomed.",
    )
    .set(status.streams);
    all.gauge(
        "rampmeter_agent_store_unavailable",
        "The control plane cannot reach its store.",
    )
    .set(status.store_unavailable);
    all.counter("rampmeter_agent_reports_total", "Reports sent.")
        .set(status.reports);
    all.counter(
        "rampmeter_agent_report_bytes_total",
        "Bytes of reports sent.",
    )
    .set(status.report_bytes);
}

/// Clients' connections, the agent's own errors, the access log and tracing.
fn telemetry(control: &Control, all: &mut Families) {
    all.gauge("rampmeter_agent_connections", "Connections from clients.")
        .set(Serving::of(control).places.taken());
    let counts = &Serving::of(control).telemetry.counts;
    let labels = |service: &str, (reason, detail): What| Labels::of([service, reason, detail]);
    let unrouted = counts.errors.read();
    let unrouted = unrouted.map(|(what, count)| (labels("", what), count));
    let services = control.services.values().flat_map(|service_state| {
        let service = &service_state.service;
        let errors = service.errors().into_iter();
        errors.map(move |(what, count)| (labels(service.name.as_str(), what), count))
    });
    let help =
        "Requests that this agent answered itself with an error, each once, refusals included.";
    all.counter("rampmeter_agent_errors_total", help)
        .by(&["service", "reason", "detail"], unrouted.chain(services));
    for (name, help, count) in [
        (
            "rampmeter_agent_access_log_written_total",
            "Lines of the access log that were written.",
            &counts.lines_written,
        ),
        (
            "rampmeter_agent_access_log_dropped_total",
            "Lines of the access log that were lost: too many at once, or the file cannot be written.",
            &counts.lines_dropped,
        ),
        (
            "rampmeter_agent_access_log_suppressed_total",
            "Failures that were not logged because there were too many.",
            &counts.lines_suppressed,
        ),
        (
            "rampmeter_agent_spans_exported_total",
            "Spans that the collector took.",
            &counts.spans_exported,
        ),
        (
            "rampmeter_agent_spans_dropped_total",
            "Spans that were lost: too many at once, or the collector did not take them.",
            &counts.spans_dropped,
        ),
    ] {
        all.counter(name, help).set(count.get());
    }
}
