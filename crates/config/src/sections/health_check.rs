//! Parses a service's `health_check` and `failover.role_check` sections.

use std::{ops::RangeInclusive, time::Duration};

use super::{ms, secs};
use crate::{
    naming::{host_with_port, statuses},
    read::{At, Fields},
    routes::headers,
    settings::{HealthCheck, Probe},
    units::show_duration,
    values::{count, duration, grpc_service, one_of, path},
};

/// The path that a role check requests by default, which is Patroni's.
const ROLE_PATH: &str = "/primary";

/// The statuses that claim the role by default. A redirect does not, because a replica may redirect
/// to the primary.
const SUCCESS: RangeInclusive<u16> = 200..=299;

/// Parses a role check. Keys that it omits keep their `inherited` values.
pub(super) fn role_check(at: &At<'_>, inherited: Option<HealthCheck>) -> Option<HealthCheck> {
    let mut fields = at.fields()?;
    let http = Probe::Http {
        path: ROLE_PATH.to_owned(),
    };
    let mut out = inherited.unwrap_or_else(|| HealthCheck {
        probe: http.clone(),
        expected_status: vec![SUCCESS],
        interval: ms(500),
        ..HealthCheck::default()
    });
    request(&mut fields, &mut out, "role_check", http);
    fields.read("interval", &mut out.interval, duration(ms(100)..=secs(60)));
    fields.read("timeout", &mut out.timeout, duration(ms(1)..=secs(60)));
    fields.read("fall", &mut out.fall, count(1..=100));
    fields.finish();
    Some(out)
}

/// Parses the keys that say what a check sends, and which responses pass. `http` is the probe that
/// replaces an inherited gRPC probe if the protocol changes.
fn request(fields: &mut Fields<'_>, out: &mut HealthCheck, section: &str, http: Probe) {
    probe(fields, &mut out.probe, http);
    fields.read("port", &mut out.port, |at| {
        count(1..=65_535)(at).map(|port| Some(port as u16))
    });
    fields.read("host", &mut out.host, |at| host_with_port(at).map(Some));
    fields.read("headers", &mut out.headers, |at| probe_headers(at, section));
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
}

pub(super) fn health_check(fields: &mut Fields<'_>, out: &mut HealthCheck) {
    request(fields, out, "health_check", Probe::default());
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
fn probe_headers(at: &At<'_>, section: &str) -> Option<Vec<(String, String)>> {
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
            at.error(format_args!("host cannot be set here: use {section}.host"));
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
fn probe(fields: &mut Fields<'_>, out: &mut Probe, http: Probe) {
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
            http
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
