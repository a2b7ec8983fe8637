//! Classifies and describes the health of a backend for `rampctl top`, using the same categories as
//! the dashboard.

use std::time::SystemTime;

use rampmeter_api::v1::{Agent, Backend, BreakerState, Harm, Incident, Mode, ServiceTraffic};

use crate::{
    style::{Tone, Word},
    view::{
        Eye,
        backends::note,
        outages::{self, Ongoing},
        services::callers,
    },
    words,
};

/// The failure rate at or above which a backend is marked as needing attention.
const FAILING: f64 = 0.05;

/// The status symbol of a backend. Each has a distinct shape, so that it can be recognised without
/// colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Closed,
    Open,
    HalfOpen,
    /// The backend receives traffic, but is degraded.
    Part,
    /// An operator has overridden or drained the backend, or is running a drill on it.
    Hand,
}

impl Shape {
    pub(super) const ALL: [Self; 5] = [
        Self::Open,
        Self::HalfOpen,
        Self::Part,
        Self::Hand,
        Self::Closed,
    ];

    /// Returns the character to draw. None of these renders as an emoji, which would take two
    /// columns.
    pub(super) fn sign(self) -> char {
        match self {
            Self::Closed => '✓',
            Self::Open => '✗',
            Self::HalfOpen => '◆',
            Self::Part => '▲',
            Self::Hand => '■',
        }
    }

    pub(super) fn tone(self) -> Tone {
        match self {
            Self::Closed => Tone::Good,
            Self::Open => Tone::Bad,
            Self::HalfOpen | Self::Part | Self::Hand => Tone::Warn,
        }
    }

    pub(super) fn meaning(self) -> &'static str {
        match self {
            Self::Closed => "healthy: receives traffic",
            Self::Open => "OPEN: receives no requests",
            Self::HalfOpen => "HALF_OPEN: receives trial requests, one at a time",
            Self::Part => "receives traffic, but needs attention",
            Self::Hand => "overridden, drained or in a drill, by an operator",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Condition {
    /// The backend's urgency, used to sort the table of backends. 0 is the most urgent.
    pub(super) rank: u8,
    pub(super) shape: Shape,
    pub(super) word: &'static str,
}

impl Condition {
    pub(super) const DRILL: Self = Self {
        rank: 3,
        shape: Shape::Hand,
        word: "drill",
    };

    pub(super) const SLOW: Self = Self {
        rank: 2,
        shape: Shape::Part,
        word: "CLOSED, slow",
    };

    pub(super) const DEGRADED: Self = Self {
        rank: 5,
        shape: Shape::Part,
        word: "CLOSED",
    };

    pub(super) fn of(backend: &Backend) -> Self {
        let state = backend.state();
        let mode = backend.mode();
        let is = |rank, shape, word| Self { rank, shape, word };
        let traffic = backend.traffic.unwrap_or_default();
        let is_part = backend.admission() < 1.0 || !backend.pops.is_empty();
        let is_failing = traffic.failure_rate.is_some_and(|rate| rate >= FAILING);
        let mut endpoints = backend.endpoint_status.iter();
        let is_ill = endpoints.any(|one| !one.healthy || !one.unhealthy_pops.is_empty())
            || backend.agents_open_locally > 0;
        match (state, mode) {
            _ if backend.drain.is_some() => is(4, Shape::Hand, "drained"),
            (_, Mode::ForcedOpen | Mode::ForcedClosed) => is(3, Shape::Hand, mode.word()),
            // In shadow or disabled mode, the breaker lets every request through whatever its
            // state, so show the backend as degraded instead of open.
            (BreakerState::Open | BreakerState::HalfOpen, Mode::Shadow | Mode::Disabled) => {
                is(2, Shape::Part, mode.word())
            }
            (BreakerState::Open, _) => is(0, Shape::Open, state.word()),
            (BreakerState::HalfOpen, _) => is(1, Shape::HalfOpen, state.word()),
            _ if is_part || is_failing => is(2, Shape::Part, state.word()),
            _ if is_ill => is(5, Shape::Part, state.word()),
            _ => is(9, Shape::Closed, state.word()),
        }
    }

    pub(super) fn is_well(self) -> bool {
        self.shape == Shape::Closed
    }

    /// Returns the coloured symbol and label, such as `✗ OPEN`.
    pub(super) fn badge(self) -> Word {
        let Self { shape, word, .. } = self;
        Word::new(format_args!("{} {word}", shape.sign()), shape.tone())
    }
}

/// Describes why a backend is in its current state. `fault` is a problem that opens no breaker.
pub(super) fn why(backend: &Backend, outages: &Ongoing, fault: Option<&str>) -> String {
    let by = |actor: &str, reason: &str| format!("{actor}: {reason}");
    if let Some(over) = &backend.r#override {
        return by(&over.actor, &over.reason);
    }
    if let Some(drain) = &backend.drain {
        return by(&drain.actor, &drain.reason);
    }
    if let Some(outage) = outages.get(&backend.name) {
        return outage.summary.clone();
    }
    if let Some(fault) = fault {
        return fault.to_owned();
    }
    let change = backend.last_change.as_str();
    let change = change.strip_prefix(&backend.name).unwrap_or(change).trim();
    match (change, Condition::of(backend).is_well(), backend.throttle) {
        ("", true, _) => "the breaker has never changed state".to_owned(),
        ("", false, None) => "some requests to this backend are failing".to_owned(),
        ("", false, Some(_)) => {
            "throttled, because demand exceeds what the backend accepts".to_owned()
        }
        (change, ..) => change.to_owned(),
    }
}

/// Describes what the clients of `service` currently experience, such as failed or rejected
/// requests, for the "Impact" line of `rampctl top`.
pub(super) fn hurt(
    service: &str,
    traffic: Option<&ServiceTraffic>,
    incident: Option<&Incident>,
) -> String {
    // The rates count redirects and 4xx responses as served, and hide the loss of a small route.
    let incident = incident.filter(|one| one.harm() == Harm::Unserved && !one.causes.is_empty());
    if let Some(incident) = incident {
        return format!("clients of {service}: {}", incident.summary);
    }
    let Some(traffic) = traffic else {
        return "none: the service has no traffic".to_owned();
    };
    let got = callers(traffic);
    match (lost(traffic) > 0.0, traffic.succeeded_per_second > 0.0) {
        (true, _) => format!("clients of {service}: {}", got.text()),
        (false, true) => format!("none: {}", got.text()),
        (false, false) => format!("none: {service} has no traffic"),
    }
}

/// Returns the rate of a service's requests that failed or were rejected, per second.
pub(super) fn lost(traffic: &ServiceTraffic) -> f64 {
    traffic.failed_per_second + traffic.refused_per_second + traffic.over_quota_per_second
}

/// Describes what will happen to a backend next if no operator intervenes.
pub(super) fn next(backend: &Backend, eye: Eye) -> String {
    let until = |time| words::until(time, eye.now).unwrap_or_else(|| "soon".to_owned());
    if let Some(drain) = &backend.drain {
        return format!("the drain expires {}", until(drain.expire_time));
    }
    if let Some(over) = &backend.r#override {
        return format!("the override expires {}", until(over.expire_time));
    }
    match backend.state() {
        BreakerState::Open => {
            let when = until(backend.retry_time);
            format!("HALF_OPEN {when}, then one trial request at a time")
        }
        BreakerState::HalfOpen => {
            let trial = match backend.trial_leases.first() {
                Some(lease) => format!("{} sends a trial request", lease.agent),
                None => "waiting for a trial request".to_owned(),
            };
            match backend.trial_successes {
                0 => trial,
                some => format!("{trial}; {some} succeeded"),
            }
        }
        _ if backend.throttle.is_some() => {
            "the throttle is raised as the backend accepts more requests".to_owned()
        }
        _ if backend.admission() < 1.0 => {
            let share = words::percent(backend.admission());
            format!("traffic is ramping up, now at {share}")
        }
        _ => match note(backend, eye) {
            none if none.is_empty() => "no change is expected".to_owned(),
            some => some,
        },
    }
}

/// Returns a warning about a connected agent, such as that it is out of sync, or `None` if the
/// agent has no problem. Agents that have lost contact also give `None`, because the control plane
/// already lists them among the fleet's problems.
pub(super) fn trouble(agent: &Agent) -> Option<String> {
    let Agent { name, pop, .. } = agent;
    let what = match agent {
        _ if agent.lost => return None,
        _ if !agent.config_error.is_empty() => "rejected the configuration",
        _ if !agent.in_sync => "is out of sync",
        _ if !agent.suspect_for.is_empty() => "sees failures that no other agent confirms",
        _ => return None,
    };
    Some(format!(
        "agent {name} in POP {pop} {what}: `rampctl agents`"
    ))
}

/// Returns how long a backend has been in its current condition, as text. The time is counted from
/// the first of these that exists: the start of an override, of a drain or of an ongoing outage, or
/// the breaker's last state change.
pub(super) fn since(backend: &Backend, outages: &Ongoing, now: SystemTime) -> String {
    let by_hand = backend.r#override.as_ref().and_then(|one| one.create_time);
    let by_hand = by_hand.or_else(|| backend.drain.as_ref().and_then(|one| one.create_time));
    words::ago(by_hand.or(outages::since(backend, outages)), now)
}
