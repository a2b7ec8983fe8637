//! How a backend is, as the dashboard says it.

use std::time::SystemTime;

use rampmeter_api::v1::{Agent, Backend, BreakerState, Mode, ServiceTraffic};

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

/// From this share of failing requests on, a backend needs a look.
const FAILING: f64 = 0.05;

/// Each has a shape of its own, for those who do not see its colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Shape {
    Closed,
    Open,
    HalfOpen,
    /// Takes traffic, but not as it should.
    Part,
    /// As an operator wants it.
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

    /// None is drawn as an emoji, which would be wider.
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
            Self::Closed => "takes traffic",
            Self::Open => "OPEN: gets no requests",
            Self::HalfOpen => "HALF_OPEN: gets trial requests, one at a time",
            Self::Part => "takes traffic, but needs a look",
            Self::Hand => "as an operator wants it: forced, drained, or in a drill",
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Condition {
    /// 0 is the most urgent.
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

    pub(super) fn of(backend: &Backend) -> Self {
        let (state, mode) = (backend.state(), backend.mode());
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
            // What it decides is recorded, and every request is let through.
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

    /// Its sign and its word.
    pub(super) fn badge(self) -> Word {
        let Self { shape, word, .. } = self;
        Word::new(format_args!("{} {word}", shape.sign()), shape.tone())
    }
}

/// What brought a backend there, without its name.
pub(super) fn why(backend: &Backend, outages: &Ongoing) -> String {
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
    let change = backend.last_change.as_str();
    let change = change.strip_prefix(&backend.name).unwrap_or(change).trim();
    match (change, Condition::of(backend).is_well(), backend.throttle) {
        ("", true, _) => "it was never in another state".to_owned(),
        ("", false, None) => "some of its requests fail".to_owned(),
        ("", false, Some(_)) => "it takes less than is wanted".to_owned(),
        (change, ..) => change.to_owned(),
    }
}

/// Who feels it, among a service's callers.
pub(super) fn hurt(service: &str, traffic: Option<&ServiceTraffic>) -> String {
    let Some(traffic) = traffic else {
        return "nobody calls it".to_owned();
    };
    let got = callers(traffic);
    match (lost(traffic) > 0.0, traffic.succeeded_per_second > 0.0) {
        (true, _) => format!("callers of {service}: {}", got.text()),
        (false, true) => format!("nobody: {}", got.text()),
        (false, false) => format!("nobody: {service} has no callers now"),
    }
}

/// Requests a second that callers did not get served.
pub(super) fn lost(traffic: &ServiceTraffic) -> f64 {
    traffic.failed_per_second + traffic.refused_per_second + traffic.over_quota_per_second
}

/// What happens to a backend next by itself.
pub(super) fn next(backend: &Backend, eye: Eye) -> String {
    let until = |time| words::until(time, eye.now).unwrap_or_else(|| "soon".to_owned());
    if let Some(drain) = &backend.drain {
        return format!("the drain ends {}", until(drain.expire_time));
    }
    if let Some(over) = &backend.r#override {
        return format!("the override ends {}", until(over.expire_time));
    }
    match backend.state() {
        BreakerState::Open => {
            let when = until(backend.retry_time);
            format!("HALF_OPEN {when}, then one trial request at a time")
        }
        BreakerState::HalfOpen => {
            let trial = match backend.trial_leases.first() {
                Some(lease) => format!("{} sends a trial request", lease.agent),
                None => "it waits for a trial request".to_owned(),
            };
            match backend.trial_successes {
                0 => trial,
                some => format!("{trial}; {some} succeeded"),
            }
        }
        _ if backend.throttle.is_some() => "more is let through as it takes more".to_owned(),
        _ if backend.admission() < 1.0 => {
            let share = words::percent(backend.admission());
            format!("it ramps up, {share} so far")
        }
        _ => match note(backend, eye) {
            none if none.is_empty() => "nothing, as long as it stays so".to_owned(),
            some => some,
        },
    }
}

/// What is wrong with an agent that is connected; lost ones are among the fleet's problems.
pub(super) fn trouble(agent: &Agent) -> Option<String> {
    let Agent { name, pop, .. } = agent;
    let what = match agent {
        _ if agent.lost => return None,
        _ if !agent.config_error.is_empty() => "refused the config",
        _ if !agent.in_sync => "is out of sync",
        _ if !agent.suspect_for.is_empty() => "sees failures that no other agent confirms",
        _ => return None,
    };
    Some(format!(
        "agent {name} of POP {pop} {what}: `rampctl agents`"
    ))
}

/// How long a backend has been as it is.
pub(super) fn since(backend: &Backend, outages: &Ongoing, now: SystemTime) -> String {
    let by_hand = backend.r#override.as_ref().and_then(|one| one.create_time);
    let by_hand = by_hand.or_else(|| backend.drain.as_ref().and_then(|one| one.create_time));
    words::ago(by_hand.or(outages::since(backend, outages)), now)
}
