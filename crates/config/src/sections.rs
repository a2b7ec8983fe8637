//! Parses a service's settings. Each section starts from the values in `defaults`, which in turn
//! start from the built-in defaults, so settings are inherited key by key.

mod health_check;

use std::time::Duration;

use self::health_check::{health_check, role_check};
use crate::{
    access::or_none,
    cors, interchangeable,
    model::{LoadReport, SameSite, Service},
    naming::host_header,
    read::{At, Fields},
    settings::{
        Ejection, Failover, FailoverMode, Fallback, KeyPair, Priority, PriorityRule, Quota,
        RequestKey, Retry, Timeouts, UpstreamProtocol, UpstreamTls,
    },
    slips,
    thresholds::{self, Thresholds},
    units::show_duration,
    values::{
        affinity, boolean, bytes, count, duration, file, grpc_code, header_name, list, load_metric,
        one_of, positive_number, positive_share, quota_key, request_key, server_name, token,
    },
    write_region,
};

pub(crate) const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub(crate) const fn secs(secs: u64) -> Duration {
    Duration::from_secs(secs)
}

pub(crate) const PRIORITIES: [(&str, Priority); 4] = [
    (Priority::Critical.as_str(), Priority::Critical),
    (Priority::High.as_str(), Priority::High),
    (Priority::Normal.as_str(), Priority::Normal),
    (Priority::Low.as_str(), Priority::Low),
];

pub(crate) const PROTOCOLS: [(&str, UpstreamProtocol); 2] = [
    ("http1", UpstreamProtocol::Http1),
    ("http2", UpstreamProtocol::Http2),
];

/// The default queue length and queue timeout when `limits.fleet_concurrency` or
/// `limits.endpoint_concurrency` is set.
const FLEET_QUEUE_LENGTH: u32 = 100;
const FLEET_QUEUE_TIMEOUT: Duration = secs(2);

/// A timeout of 30 days, which stands in for "no limit" when a route sets its total timeout to
/// `0s`.
pub(crate) const UNLIMITED: Duration = secs(30 * 24 * 3600);

/// The default of `load_report.full_at`: a backend counts as full when it reports this utilisation.
const FULL_AT: f64 = 0.9;

/// A service's settings, except for its routes and backends.
#[derive(Debug, Clone, Default)]
pub(crate) struct Settings {
    pub(crate) service: Service,
    /// The breaker settings as written in the file. Defaults that depend on other settings, such as
    /// the total timeout, are not filled in yet.
    pub(crate) thresholds: Thresholds,
}

impl Settings {
    pub(crate) fn has_quota_by_address(&self) -> bool {
        let key = self
            .service
            .quota
            .as_ref()
            .and_then(|quota| quota.key.as_ref());
        key.is_some_and(RequestKey::is_client_address)
    }

    /// Parses the settings in `fields`. A setting that `fields` omits keeps its value from `self`.
    pub(crate) fn read(mut self, fields: &mut Fields<'_>) -> Self {
        section(fields, "timeouts", |f| {
            timeouts(f, &mut self.service);
        });
        section(fields, "breaker", |f| {
            thresholds::read(f, &mut self.thresholds);
            f.read(
                "failure_statuses",
                &mut self.service.failure_statuses,
                |at| list(at, |at| count(400..=599)(at).map(|status| status as u16)),
            );
        });
        thresholds::check_slow_call(fields, &self);
        self.service.breaker = self.thresholds.clone().policy(self.service.timeouts.total);
        section(fields, "limits", |f| limits(f, &mut self.service));
        section(fields, "load_report", |f| {
            load_report(f, &mut self.service.load_report);
        });
        fields.read("protocol", &mut self.service.protocol, one_of(&PROTOCOLS));
        fields.read("host_header", &mut self.service.host_header, |at| {
            host_header(at).map(Some)
        });
        let preserve = &mut self.service.preserve_header_case;
        fields.read("preserve_header_case", preserve, boolean);
        section(fields, "tls", |f| tls(f, &mut self.service.tls));
        self.service.fixed_upgrades |=
            fields.read("upgrades", &mut self.service.upgrades, |at| list(at, token));
        section(fields, "ejection", |f| {
            ejection(f, &mut self.service.ejection);
        });
        fields.read("affinity", &mut self.service.affinity, |at| {
            affinity(at).map(Some)
        });
        fields.read(
            "affinity_same_site",
            &mut self.service.affinity_same_site,
            one_of(&[("lax", SameSite::Lax), ("none", SameSite::None)]),
        );
        section(fields, "retry", |f| {
            let settings = self.service.retry.get_or_insert_default();
            self.service.fixed_max_retries |=
                f.read("max_retries", &mut settings.max_retries, count(0..=10));
            retry(f, settings);
            f.read("statuses", &mut self.service.retry_statuses, |at| {
                list(at, |at| count(500..=599)(at).map(|status| status as u16))
            });
        });
        fields.respell_key("quota", "throttle");
        for name in ["quota", "throttle"] {
            section(fields, name, |f| quota(f, &mut self.service.quota));
        }
        section(fields, "priority", |f| {
            priority(f, &mut self.service.priority);
            f.read(
                "trusted_callers",
                &mut self.service.trusted_callers,
                crate::trusted_callers::read,
            );
        });
        section(fields, "fallback", |f| {
            fallback(f, self.service.fallback.get_or_insert_default());
            f.read(
                "credential_headers",
                &mut self.service.credential_headers,
                |at| list(at, header_name),
            );
            f.read(
                "harmless_headers",
                &mut self.service.harmless_headers,
                |at| list(at, crate::headers::harmless_name),
            );
        });
        section(fields, "cors", |f| {
            cors::read(f, &mut self.service.cors, &mut self.service.cors_answers);
        });
        section(fields, "failover", |f| {
            failover(f, self.service.failover.get_or_insert_default());
            f.read(
                "interchangeable",
                &mut self.service.interchangeable,
                interchangeable::read,
            );
            f.read(
                "primary",
                &mut self.service.primary,
                or_none(|at| write_region::primary(at).map(Some)),
            );
            let inherited = self.service.role_check.clone();
            f.read(
                "role_check",
                &mut self.service.role_check,
                or_none(|at| role_check(at, inherited.clone()).map(Some)),
            );
        });
        section(fields, "health_check", |f| {
            health_check(f, self.service.health_check.get_or_insert_default());
        });
        fields.read(
            "check_connections",
            &mut self.service.skips_connection_checks,
            |at| boolean(at).map(|is_on| !is_on),
        );
        self.service.own_headers = self.service.filters.read(fields);
        self
    }
}

pub(crate) fn section<'a>(
    fields: &mut Fields<'a>,
    key: &'static str,
    read: impl FnOnce(&mut Fields<'a>),
) {
    let Some(mut section) = fields.get(key).and_then(|at| at.fields()) else {
        return;
    };
    read(&mut section);
    section.finish();
}

fn timeouts(fields: &mut Fields<'_>, service: &mut Service) {
    let out = &mut service.timeouts;
    if fields.read("total", &mut out.total, duration(ms(1)..=secs(3600))) {
        out.total_ends_bodies = true;
        out.call_headers = out.call_headers.min(out.total);
    }
    service.fixed_connect |=
        part_of_total(fields, "connect", &mut out.connect, out.total, secs(300));
    let headers = &mut out.response_headers;
    if part_of_total(fields, "response_headers", headers, out.total, secs(3600)) {
        out.call_headers = out.response_headers;
    }
    let total = out.total;
    fields.read("per_try", &mut out.per_try, |at| {
        let part = duration(ms(1)..=secs(3600))(at)?;
        within_total(at, part, total).map(Some)
    });
    out.per_try = out.per_try.filter(|part| *part <= total);
    let mut wait = service.wait_for_endpoint.unwrap_or_default();
    fields.read("wait_for_endpoint", &mut wait, |at| {
        within_total(at, duration(ms(0)..=secs(3600))(at)?, total)
    });
    service.wait_for_endpoint = Some(wait.min(total)).filter(|wait| !wait.is_zero());
    fields.read("drain", &mut service.drain, |at| {
        duration(ms(0)..=secs(24 * 3600))(at).map(Some)
    });
}

/// Parses a route's `timeouts`, which override the service's timeouts. `0s` means no limit, as in
/// the Kubernetes Gateway API.
///
/// If the route sets `total`, the route's response header timeouts default to that total, so that
/// shorter timeouts inherited from the service do not end a request early.
pub(crate) fn route_timeouts(
    at: &At<'_>,
    service: Timeouts,
    first_byte: &mut Option<Duration>,
) -> Option<Timeouts> {
    let mut fields = at.fields()?;
    let mut out = service;
    let limit = |at: &At<'_>| duration(ms(0)..=secs(24 * 3600))(at);
    if let Some(total) = fields.optional("total", limit) {
        out.total_ends_bodies = !total.is_zero();
        out.total = if total.is_zero() { UNLIMITED } else { total };
        out.response_headers = out.total;
        out.call_headers = out.total;
        out.per_try = None;
        out.connect = out.connect.min(out.total);
    }
    let total = out.total;
    let part = |at: &At<'_>| {
        within_total(at, limit(at)?, total).map(|part| (!part.is_zero()).then_some(part))
    };
    if let Some(part) = fields.optional("response_headers", part) {
        out.response_headers = part.unwrap_or(total);
        out.call_headers = part.unwrap_or(total);
    }
    fields.read("per_try", &mut out.per_try, part);
    *first_byte = fields
        .optional("first_byte", part)
        .map(Option::unwrap_or_default);
    fields.finish();
    Some(out)
}

/// Parses the timeout `key` into `out`, and returns whether the key was present. A value in the
/// file that exceeds the total timeout is an error. An inherited value is capped at `total`
/// instead, so that `timeouts: {total: 500ms}` works without changing the other timeouts.
fn part_of_total(
    fields: &mut Fields<'_>,
    key: &'static str,
    out: &mut Duration,
    total: Duration,
    max: Duration,
) -> bool {
    let written = fields.read(key, out, |at| {
        within_total(at, duration(ms(1)..=max)(at)?, total)
    });
    if !written {
        *out = total.min(*out);
    }
    written
}

fn within_total(at: &At<'_>, part: Duration, total: Duration) -> Option<Duration> {
    if part <= total {
        return Some(part);
    }
    at.error(format_args!(
        "{} is longer than timeouts.total ({}), so it would never expire",
        show_duration(part),
        show_duration(total)
    ));
    None
}

fn limits(fields: &mut Fields<'_>, service: &mut Service) {
    let out = &mut service.limits;
    let for_fleet = &mut service.fleet_concurrency;
    fields.read("fleet_concurrency", for_fleet, |at| {
        count(1..=1_000_000)(at).map(Some)
    });
    let for_endpoint = &mut service.endpoint_concurrency;
    fields.read("endpoint_concurrency", for_endpoint, |at| {
        count(1..=1_000_000)(at).map(Some)
    });
    fields.read(
        "max_concurrency",
        &mut out.max_concurrency,
        count(1..=1_000_000),
    );
    service.fixed_max_queue |= fields.read("max_queue", &mut out.max_queue, count(0..=100_000));
    service.fixed_queue_timeout |= fields.read(
        "queue_timeout",
        &mut out.queue_timeout,
        duration(ms(1)..=secs(60)),
    );
    fields.read(
        "max_connections",
        &mut out.max_connections,
        count(1..=60_000),
    );
    // Give requests a queue by default if the concurrency limit is shared by the whole fleet. All
    // free slots may be assigned to other agents, so a request must be able to wait until this
    // agent is granted a slot. A limit per endpoint exists to make requests wait at the agent.
    let queues = for_fleet.is_some() || for_endpoint.is_some();
    if queues && !service.fixed_max_queue {
        out.max_queue = FLEET_QUEUE_LENGTH;
    }
    if queues && !service.fixed_queue_timeout {
        out.queue_timeout = FLEET_QUEUE_TIMEOUT;
    }
}

fn load_report(fields: &mut Fields<'_>, out: &mut Option<LoadReport>) {
    let (mut metric, mut full_at) = match out.take() {
        Some(report) => (report.metric, Some(report.full_at)),
        None => ("application_utilization".to_owned(), None),
    };
    let before = metric.clone();
    fields.read("metric", &mut metric, load_metric);
    full_at = full_at.filter(|_| metric == before);
    let written = fields.read("full_at", &mut full_at, |at| {
        positive_number(1e6)(at)
            .inspect(|full| slips::utilisation(at, &metric, *full))
            .map(Some)
    });
    if full_at.is_none() && !written && metric.starts_with("named_metrics.") {
        let example = "for example full_at: 8";
        fields.at.error(format_args!(
            "full_at is missing: give the value of {metric} at which a backend is full, {example}"
        ));
    }
    let full_at = full_at.unwrap_or(FULL_AT);
    *out = Some(LoadReport { metric, full_at });
}

fn tls(fields: &mut Fields<'_>, out: &mut UpstreamTls) {
    fields.read("server_name", &mut out.server_name, |at| {
        server_name(at).map(Some)
    });
    fields.read("ca_file", &mut out.ca_file, |at| file(at).map(Some));
    let (mut cert_file, mut key_file) = out.client.take().map_or((None, None), |pair| {
        (Some(pair.cert_file), Some(pair.key_file))
    });
    fields.read("cert_file", &mut cert_file, |at| file(at).map(Some));
    fields.read("key_file", &mut key_file, |at| file(at).map(Some));
    match (cert_file, key_file) {
        (Some(cert_file), Some(key_file)) => {
            out.client = Some(KeyPair {
                cert_file,
                key_file,
            });
        }
        (None, None) => {}
        _ => fields
            .at
            .error("cert_file and key_file belong together: give both, or neither"),
    }
}

fn ejection(fields: &mut Fields<'_>, out: &mut Ejection) {
    let failures = &mut out.consecutive_failures;
    fields.read("consecutive_failures", failures, count(0..=1000));
    let time = &mut out.base_ejection_time;
    fields.read("base_ejection_time", time, duration(secs(1)..=secs(3600)));
    fields.read("max_ejection", &mut out.max_ejection, positive_share);
}

fn retry(fields: &mut Fields<'_>, out: &mut Retry) {
    fields.read("budget_percent", &mut out.budget_percent, |at| {
        positive_number(100.0)(at).inspect(|percent| slips::percent(at, *percent))
    });
    fields.read(
        "base_backoff",
        &mut out.base_backoff,
        duration(ms(1)..=secs(10)),
    );
    fields.read("grpc_codes", &mut out.grpc_codes, |at| list(at, grpc_code));
}

fn quota(fields: &mut Fields<'_>, out: &mut Option<Quota>) {
    let mut rate = out.as_ref().map(|throttle| throttle.rate);
    let mut burst = out.as_ref().map(|throttle| throttle.burst);
    let mut key = out.take().and_then(|throttle| throttle.key);
    let written = fields.read("rate", &mut rate, |at| positive_number(1e9)(at).map(Some));
    fields.read("burst", &mut burst, |at| {
        count(1..=1_000_000_000)(at).map(Some)
    });
    fields.read("key", &mut key, |at| quota_key(at).map(Some));
    match rate {
        Some(rate) => {
            // The default burst is one second's worth of requests.
            let burst = burst.unwrap_or(rate.ceil() as u32);
            *out = Some(Quota { rate, burst, key });
        }
        None if written => {}
        None => fields
            .at
            .error("rate is missing: give the requests per second, for example rate: 500"),
    }
}

fn priority(fields: &mut Fields<'_>, out: &mut PriorityRule) {
    let header = fields.read("header", &mut out.header, |at| header_name(at).map(Some));
    fields.read("default", &mut out.default, one_of(&PRIORITIES));
    let key = fields.read("shed_key", &mut out.shed_key, |at| {
        request_key(at).map(Some)
    });
    match (&out.header, &out.shed_key) {
        // Report an error if `shed_key` names the priority header. The shed key identifies a
        // client, whose requests are admitted or rejected together in an overload, so all clients
        // of one priority would count as a single client.
        (Some(name), Some(RequestKey::Header(key_name))) if name == key_name && (header || key) => {
            fields.at.error(format_args!(
                "shed_key is the header that sets the priority ({name}), so all requests of one \
                 priority would be admitted or shed together: use a header that identifies the \
                 client, for example header:x-user-id"
            ));
        }
        _ => {}
    }
}

fn fallback(fields: &mut Fields<'_>, out: &mut Fallback) {
    fields.read("serve_fresh", &mut out.serve_fresh, boolean);
    let week = secs(7 * 24 * 3600);
    fields.read(
        "stale_if_error",
        &mut out.stale_if_error,
        duration(secs(1)..=week),
    );
    fields.read(
        "max_entry_bytes",
        &mut out.max_entry_bytes,
        bytes(1..=64 << 20),
    );
}

fn failover(fields: &mut Fields<'_>, out: &mut Failover) {
    let modes = [
        ("automatic", FailoverMode::Automatic),
        ("manual", FailoverMode::Manual),
    ];
    fields.read("mode", &mut out.mode, one_of(&modes));
    fields.read(
        "target_utilization",
        &mut out.target_utilization,
        positive_share,
    );
    let back = &mut out.failback_percent_per_second;
    fields.read("failback_percent_per_second", back, positive_number(100.0));
}
