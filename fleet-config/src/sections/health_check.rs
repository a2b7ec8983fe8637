//! Parses a service's `health_check` section.

use std::time::Duration;

use super::{ms, secs};
use crate::{
    naming::{host_with_port, statuses},
    read::{At, Fields},
    routes::headers,
    settings::{HealthCheck, Probe},
    units::show_duration,
    values::{count, duration, grpc_service, one_of, path},
};

pub(super) fn health_check(fields: &mut Fields<'_>, out: &mut HealthCheck) {
    probe(fields, &mut out.probe);
    fields.read("host", &mut out.host, |at| host_with_port(at).map(Some));
    fields.read("headers", &mut out.headers, probe_headers);
    let grpc = matches!(out.probe, Probe::Grpc { .. });
    fields.read("expected_status", &mut out.expected_status, |at| {
        if grpc {
            at.error(
                "applies only to protocol http: a gRPC server is healthy if it reports SERVING",
            );
            return None;
        }
        statuses(at)
    });
    fields.read(
        "interval",
        &mut out.interval,
        duration(ms(100)..=secs(3600)),
    );
    let interval = out.interval;
    let written = fields.read("timeout", &mut out.timeout, |at| {
        let timeout = duration(ms(1)..=secs(3600))(at)?;
        no_longer_than_interval(at, timeout, interval)
    });
    if !written {
        out.timeout = interval.min(out.timeout);
    }
    fields.read("rise", &mut out.rise, count(1..=100));
    fields.read("fall", &mut out.fall, count(1..=100));
    fields.read("probers_per_pop", &mut out.probers_per_pop, count(1..=100));
}

/// Parses the extra request headers of a health check. `host` is rejected because it has its own
/// setting, and headers such as `connection` are rejected because the agent manages them.
fn probe_headers(at: &At<'_>) -> Option<Vec<(String, String)>> {
    const OURS: [&str; 9] = [
        "connection",
        "content-length",
        "expect",
        "grpc-timeout",
        "keep-alive",
        "proxy-connection",
        "te",
        "transfer-encoding",
        "upgrade",
    ];
    let fields = headers(at)?;
    for (_, value) in &fields {
        crate::slips::proxy_variable(at, value);
    }
    let wrong = |name: &str| name == "host" || OURS.contains(&name);
    match fields.iter().find(|(name, _)| wrong(name)) {
        None => Some(fields),
        Some((name, _)) if name == "host" => {
            at.error("host cannot be set here: use health_check.host");
            None
        }
        Some((name, _)) => {
            at.error(format_args!(
                "{name} is managed by the gateway: leave it out"
            ));
            None
        }
    }
}

/// Parses a health check's protocol (HTTP or gRPC) and the path or gRPC service to check. Setting a
/// key that does not belong to the chosen protocol, such as `path` for gRPC, is an error. If such a
/// key is only inherited from `defaults`, it is ignored.
fn probe(fields: &mut Fields<'_>, out: &mut Probe) {
    let grpc = matches!(out, Probe::Grpc { .. });
    let protocols = [("http", false), ("grpc", true)];
    let mut now_grpc = grpc;
    let mut http_path = None;
    let mut service = None;
    fields.read("protocol", &mut now_grpc, one_of(&protocols));
    let refuse = |at: &At<'_>, its, ours| {
        at.error(format_args!(
            "applies only to protocol {its}, but the protocol is {ours}: change the protocol or \
             remove this key"
        ));
        None
    };
    fields.read("path", &mut http_path, |at| {
        if now_grpc {
            refuse(at, "http", "grpc")
        } else {
            path(at).map(Some)
        }
    });
    fields.read("grpc_service", &mut service, |at| {
        if now_grpc {
            grpc_service(at).map(Some)
        } else {
            refuse(at, "grpc", "http")
        }
    });
    if now_grpc != grpc {
        *out = if now_grpc {
            Probe::Grpc {
                service: String::new(),
            }
        } else {
            Probe::default()
        };
    }
    match (out, http_path, service) {
        (Probe::Http { path }, Some(written), _) => *path = written,
        (Probe::Grpc { service }, _, Some(written)) => *service = written,
        _ => {}
    }
}

fn no_longer_than_interval(at: &At<'_>, timeout: Duration, interval: Duration) -> Option<Duration> {
    if timeout <= interval {
        return Some(timeout);
    }
    at.error(format_args!(
        "{} is longer than health_check.interval ({}): health checks would overlap",
        show_duration(timeout),
        show_duration(interval)
    ));
    None
}
