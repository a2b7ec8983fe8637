//! A service's `health_check` and `failover.role_check` sections.

use std::{ops::RangeInclusive, time::Duration};

use fleet_rules::probing::RiseFall;

use super::{ms, secs};
use crate::{
    diff::{leaf, list},
    keys::kind::{Kind, STRING, count, custom, duration, one_of, plain, section},
    naming::{host_with_port, statuses},
    read::At,
    routes::{HEADERS, headers},
    units::show_duration,
    values,
};

/// The path that a health check requests by default.
const HEALTH_PATH: &str = "/healthz";

/// The path that a role check requests by default, which is Patroni's.
const ROLE_PATH: &str = "/primary";

/// The statuses that claim the role by default. A redirect does not, because a replica may redirect
/// to the primary.
const SUCCESS: RangeInclusive<u16> = 200..=299;

const GRPC_SERVICE: &str =
    r#""type": "string", "pattern": "^[A-Za-z0-9_-]+(\\.[A-Za-z0-9_-]+)*$", "maxLength": 200"#;

/// The request that a health check sends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Probe {
    /// An HTTP `GET` request, sent with the service's protocol.
    Http {
        /// The path to request, with a leading slash and without a query.
        path: String,
    },
    /// A call to `grpc.health.v1.Health/Check`. The endpoint is healthy if it returns `SERVING`.
    Grpc {
        /// The gRPC service to check. Empty checks the server as a whole.
        service: String,
    },
}

/// The values of the keys that make up a [`Probe`].
struct ProbeKeys {
    is_grpc: bool,
    path: String,
    service: String,
}

impl ProbeKeys {
    /// `default_path` applies if the protocol changes to HTTP.
    fn of(probe: &Probe, default_path: &str) -> Self {
        let (is_grpc, path, service) = match probe.clone() {
            Probe::Http { path } => (false, path, String::new()),
            Probe::Grpc { service } => (true, default_path.to_owned(), service),
        };
        Self {
            is_grpc,
            path,
            service,
        }
    }

    fn into_probe(self) -> Probe {
        if self.is_grpc {
            Probe::Grpc {
                service: self.service,
            }
        } else {
            Probe::Http { path: self.path }
        }
    }
}

section! {
    /// The settings for active health checks. A role check has the same settings, except for `rise` and `probers_per_pop`.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct HealthCheck(s, k) {
        protocol, in probe.is_grpc => one_of(&[("http", false), ("grpc", true)]), Confined,
            "The kind of health check. `http` sends a GET request for `path`, and `grpc` calls the standard gRPC \
             method Health/Check. Default: `http`.";
        path, in probe.path => only_for(false, probe.is_grpc, plain(values::path, "@path")), Confined,
            "The path that HTTP health checks request.";
        grpc_service, in probe.service =>
            only_for(true, probe.is_grpc, plain(values::grpc_service, GRPC_SERVICE)), Confined,
            "The service name that gRPC health checks ask about. If unset, they ask about the server as a whole.";
        port: Option<u16> = None => count(1..=65_535).optional(), NeedsGrant,
            "The port to which health checks are sent, with the endpoint's scheme. HTTP checks on another port use \
             HTTP/1.1. Default: the endpoint's own port.";
        host: Option<String> = None => plain(host_with_port, STRING).optional(), Confined,
            "The Host header of health checks. Default: the name in `host_header`, or else the endpoint's own host.";
        headers: Vec<(String, String)> = Vec::new() => probe_headers("health_check"), Confined,
            "Additional headers to send with health checks.";
        expected_status: Vec<RangeInclusive<u16>> = Vec::from_iter(std::iter::once(200..=399)) => expected_status(probe.is_grpc), Confined,
            "The HTTP status codes that count as healthy. Default: 200-399.";
        interval: Duration = secs(5) => duration(ms(100)..=secs(3600)), Confined,
            "The interval between health checks of an endpoint. Default: 5s.";
        timeout: Duration = secs(1) => timeout(s.interval), Confined, "The timeout for one health check. Default: 1s.";
        rise: u32 = 2 => count(1..=100), Confined,
            "The number of consecutive successful checks after which an endpoint counts as healthy. Default: 2.";
        fall: u32 = 3 => count(1..=100), Confined,
            "The number of consecutive failed checks after which an endpoint counts as unhealthy. Default: 3.";
        probers_per_pop: u32 = 1 => count(1..=100), Confined,
            "The number of agents in each POP that send health checks. Default: 1.";
    }
    derived {
        /// The HTTP request or gRPC call that each check sends.
        pub probe: Probe = Probe::Http { path: HEALTH_PATH.to_owned() },
    }
    before {
        let mut probe = ProbeKeys::of(&s.probe, HEALTH_PATH);
    }
    after(_fields) {
        s.probe = probe.into_probe();
        s.timeout = s.timeout.min(s.interval);
    }
}

impl HealthCheck {
    /// Returns how many consecutive successful checks make an endpoint healthy (`rise`), and how
    /// many consecutive failed checks make it unhealthy (`fall`).
    pub const fn rise_fall(&self) -> RiseFall {
        RiseFall {
            rise: self.rise,
            fall: self.fall,
        }
    }

    /// Returns the age after which a health check result is too old to be used. By then two checks
    /// have been missed and a third is overdue. Two extra seconds are allowed because agents report
    /// their results only once per second, and a report may be late.
    pub fn fresh_for(&self) -> Duration {
        self.interval * 3 + self.timeout + Duration::from_secs(2)
    }
}

table! {
    fn role_keys(s: HealthCheck, k) {
        protocol, in probe.is_grpc => one_of(&[("http", false), ("grpc", true)]), Confined,
            "The kind of role check, as for `health_check`. Default: `http`.";
        path, in probe.path => only_for(false, probe.is_grpc, plain(values::path, "@path")), Confined,
            "The path that HTTP role checks request. Default: `/primary`.";
        grpc_service, in probe.service =>
            only_for(true, probe.is_grpc, plain(values::grpc_service, GRPC_SERVICE)), Confined,
            "The service name that gRPC role checks ask about.";
        port => count(1..=65_535).optional(), NeedsGrant,
            "The port to which role checks are sent. Default: the endpoint's own port.";
        host => plain(host_with_port, STRING).optional(), Confined,
            "The Host header of role checks. Default: as for `health_check`, but the server's own host for \
             `role_check_endpoints`.";
        headers => probe_headers("role_check"), Confined, "Additional headers to send with role checks.";
        expected_status => expected_status(probe.is_grpc), Confined,
            "The HTTP status codes that claim the role. Any other response denies it at once. Default: 200-299.";
        interval => duration(ms(100)..=secs(60)), Confined,
            "The interval between role checks of a region. Default: 500ms.";
        timeout => duration(ms(1)..=secs(60)), Confined, "The timeout for one role check. Default: 1s.";
        fall => count(1..=100), Confined,
            "The number of consecutive checks without a response after which a region's claim ends. Default: 3.";
    }
    before {
        k.keywords(r#""type": ["object", "string"]"#);
        let mut probe = ProbeKeys::of(&s.probe, ROLE_PATH);
    }
    after(_fields) {
        s.probe = probe.into_probe();
    }
}

pub(super) fn role_check<'k>() -> Kind<'k, HealthCheck> {
    section("role_check", role_keys).parsed(|at, inherited, parse| {
        let default = HealthCheck {
            probe: Probe::Http {
                path: ROLE_PATH.to_owned(),
            },
            expected_status: vec![SUCCESS],
            interval: ms(500),
            ..HealthCheck::default()
        };
        parse(at, inherited.or(Some(&default)))
    })
}

/// A key that belongs to one protocol. Setting it for the other is an error, but inheriting it is not.
fn only_for(needs_grpc: bool, is_grpc: bool, kind: Kind<'_, String>) -> Kind<'_, String> {
    let [its, ours] = [needs_grpc, is_grpc].map(|is_grpc| if is_grpc { "grpc" } else { "http" });
    kind.shown_if(move |_| its == ours)
        .parsed(move |at, inherited, parse| {
            if its == ours {
                return parse(at, inherited);
            }
            at.error(format_args!(
            "applies only to protocol {its}, but the protocol is {ours}: change the protocol or \
             remove this key"
        ));
            None
        })
}

fn expected_status<'k>(is_grpc: bool) -> Kind<'k, Vec<RangeInclusive<u16>>> {
    let parse = move |at: &At<'_>| {
        if is_grpc {
            at.error(
                "applies only to protocol http: a gRPC server is healthy if it reports SERVING",
            );
            return None;
        }
        statuses(at)
    };
    let range = |range: &RangeInclusive<u16>| match (range.start(), range.end()) {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    let schema = r#""oneOf": [{@status}, {"type": "array", "minItems": 1, "maxItems": 100, "items": {@status}}]"#;
    custom(parse, schema).shown(move |all| Some(leaf(list(&Vec::from_iter(all.iter().map(range))))))
}

/// The extra request headers of a health check. `host` is rejected because it has its own
/// setting, and headers such as `connection` are rejected because the agent manages them.
fn probe_headers(section: &str) -> Kind<'_, Vec<(String, String)>> {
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
    let field = |(name, value): &(String, String)| format!("{name}: {value}");
    let kind = custom(headers, HEADERS)
        .shown(move |all| Some(leaf(list(&Vec::from_iter(all.iter().map(field))))));
    kind.then(move |at, fields| {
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
    })
}

fn timeout<'k>(interval: Duration) -> Kind<'k, Duration> {
    duration(ms(1)..=secs(3600)).then(move |at, timeout| {
        if timeout <= interval {
            return Some(timeout);
        }
        at.error(format_args!(
            "{} is longer than health_check.interval ({}): health checks would overlap",
            show_duration(timeout),
            show_duration(interval)
        ));
        None
    })
}
