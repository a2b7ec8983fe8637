//! Converts a breaker's state to and from the `Decision` message, in which the control plane tells
//! agents how to treat a backend. Times in the message are relative to the moment of sending, and
//! the receiver converts them to its own clock.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    BackendName, Breaker, BreakerPolicy, Circuit, Mix, Mode, PopId, Ramp, Timestamp, Version,
    admission::PopDecision,
    breaker::{Override, StateName},
};

use super::{WireError, duration, duration_up_to, steering::from_mix, words};
use crate::v1;

/// How far in the future a time in a control plane's decision may lie. The limit is one day,
/// because that is the longest that an operator's override can last.
pub const MAX_AHEAD: Duration = Duration::from_secs(24 * 3600);

/// The `Retry-After` value while a breaker is HALF_OPEN. It is short because the next trial request
/// is imminent.
const HALF_OPEN_RETRY: Duration = Duration::from_secs(1);

/// The control plane's decision about a backend's breaker, as received by an agent. Its times have
/// been converted to the receiver's clock.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The backend that the decision is about.
    pub backend: BackendName,
    /// The decision's version, which tells the receiver whether this decision is newer than the one
    /// it already has.
    pub version: Version,
    /// The breaker's mode when the decision was sent. An override may have expired in the meantime,
    /// so use [`Decision::mode`] to get the current mode.
    pub mode: Mode,
    /// The fleet-wide breaker state. It applies at every point of presence (POP) that has no entry
    /// in `pops`.
    pub fleet: Circuit,
    /// The breaker states of individual points of presence (POPs). At such a POP, its own state
    /// applies instead of the state in `fleet`.
    pub pops: BTreeMap<PopId, Circuit>,
    /// The time over which traffic is gradually increased after the backend recovers.
    pub ramp_duration: Duration,
    /// The operator's override that set `mode`, or `None` if there is no override or an older
    /// control plane did not send it. The override's `created` time is set to the time when the
    /// decision was received.
    pub over: Option<Override>,
    /// The share of requests to admit while the backend is overloaded, from 0 to 1.
    pub throttle: Option<f64>,
    /// The share of the backend's requests that each priority accounts for.
    pub mix: Mix,
}

impl Decision {
    /// Returns the breaker mode that applies at `now`. Once an override has expired, this is
    /// `configured`, the mode from the fleet file, even if no newer decision has arrived.
    pub fn mode(&self, configured: Mode, now: Timestamp) -> Mode {
        match &self.over {
            Some(over) if over.expires <= now => configured,
            _ => self.mode,
        }
    }

    /// Returns the breaker state and admission settings that this decision prescribes for agents at
    /// the point of presence `pop`.
    pub fn for_pop(&self, pop: &PopId) -> PopDecision<'_> {
        let own = self.pops.get(pop);
        PopDecision::new(&self.fleet, own, self.throttle, self.ramp_duration)
    }
}

/// Builds the `Decision` message that tells agents the state of a backend's breaker. Times in the
/// message are relative to `now`.
pub fn decision(
    backend: &BackendName,
    breaker: &Breaker,
    policy: &BreakerPolicy,
    now: Timestamp,
) -> v1::Decision {
    let pops = breaker.pops.iter().map(|(pop, c)| v1::PopCircuit {
        pop: pop.as_str().to_owned(),
        circuit: Some(circuit(c, policy, now)),
    });
    let over = breaker.over.as_ref();
    v1::Decision {
        backend: backend.as_str().to_owned(),
        version: Some(breaker.version.into()),
        mode: v1::Mode::from(breaker.mode(policy)).into(),
        fleet: Some(circuit(&breaker.fleet, policy, now)),
        pops: pops.collect(),
        override_expires_in: over.map(|o| duration(now.until(o.expires))),
        throttle: breaker.throttle.map(|t| t.admission),
        mix: Some(breaker.mix.shares().into()),
        override_actor: over.map(|o| o.actor.clone()).unwrap_or_default(),
        override_reason: over.map(|o| o.reason.clone()).unwrap_or_default(),
    }
}

fn circuit(circuit: &Circuit, policy: &BreakerPolicy, now: Timestamp) -> v1::Circuit {
    let retry_in = match circuit {
        Circuit::Closed { .. } => None,
        Circuit::Open { until, .. } => Some(now.until(*until)),
        Circuit::HalfOpen { .. } => Some(HALF_OPEN_RETRY),
    };
    v1::Circuit {
        state: v1::BreakerState::from(circuit.state()).into(),
        retry_in: retry_in.map(duration),
        ramp: ramp_of(circuit, now),
        ramp_duration: Some(duration(policy.ramp_duration)),
        trips: circuit.trips(),
    }
}

fn ramp_of(circuit: &Circuit, now: Timestamp) -> Option<v1::Ramp> {
    let Circuit::Closed { ramp, .. } = circuit else {
        return None;
    };
    let ramp = ramp.as_ref()?;
    let admission = ramp.admission(now);
    (admission < 1.0).then(|| v1::Ramp {
        admission,
        hold: Some(duration(now.until(ramp.from_at))),
        duration: Some(duration(ramp.duration)),
    })
}

/// Converts a received `Decision` message. `now` is the current time on the receiver's clock.
pub fn from_decision(wire: &v1::Decision, now: Timestamp) -> Result<Decision, WireError> {
    let version = wire.version.ok_or(WireError::Missing {
        field: "decision.version",
    })?;
    let fleet = wire.fleet.as_ref().ok_or(WireError::Missing {
        field: "decision.fleet",
    })?;
    let pops = wire.pops.iter().map(|p| {
        let circuit = p.circuit.as_ref().ok_or(WireError::Missing {
            field: "decision.pops.circuit",
        })?;
        Ok((PopId::new(&p.pop)?, from_circuit(circuit, now)?))
    });
    Ok(Decision {
        backend: BackendName::parse(&wire.backend)?,
        version: version.into(),
        mode: words::mode("decision.mode", wire.mode)?,
        fleet: from_circuit(fleet, now)?,
        pops: pops.collect::<Result<_, WireError>>()?,
        ramp_duration: duration_up_to(
            "circuit.ramp_duration",
            fleet.ramp_duration.as_ref(),
            MAX_AHEAD,
        )?,
        over: over(wire, now)?,
        throttle: throttle(wire)?,
        mix: from_mix("decision.mix", wire.mix.as_ref())?,
    })
}

fn throttle(wire: &v1::Decision) -> Result<Option<f64>, WireError> {
    match wire.throttle {
        Some(share) if !(0.0..=1.0).contains(&share) => {
            Err(WireError::range("decision.throttle", share, "0 to 1"))
        }
        share => Ok(share),
    }
}

fn over(wire: &v1::Decision, now: Timestamp) -> Result<Option<Override>, WireError> {
    let Some(left) = wire.override_expires_in.as_ref() else {
        return Ok(None);
    };
    let left = duration_up_to("decision.override_expires_in", Some(left), MAX_AHEAD)?;
    Ok(Some(Override {
        mode: words::mode("decision.mode", wire.mode)?,
        actor: wire.override_actor.clone(),
        reason: wire.override_reason.clone(),
        created: now,
        expires: now + left,
    }))
}

/// Converts a received `Circuit` message to a breaker state. The message does not say when the
/// state began, so the start time is set to `now`.
pub fn from_circuit(wire: &v1::Circuit, now: Timestamp) -> Result<Circuit, WireError> {
    let trips = wire.trips;
    Ok(match words::state("circuit.state", wire.state)? {
        StateName::Closed => Circuit::Closed {
            since: now,
            ramp: wire.ramp.as_ref().map(|r| from_ramp(r, now)).transpose()?,
            trips,
            last_open: Duration::ZERO,
            served: Duration::ZERO,
            served_at: now,
        },
        StateName::Open => Circuit::Open {
            since: now,
            until: now + duration_up_to("circuit.retry_in", wire.retry_in.as_ref(), MAX_AHEAD)?,
            trips,
        },
        StateName::HalfOpen => Circuit::HalfOpen {
            since: now,
            trips,
            last_open: Duration::ZERO,
            successes: 0,
            leases: Vec::new(),
            tried: Vec::new(),
        },
    })
}

fn from_ramp(wire: &v1::Ramp, now: Timestamp) -> Result<Ramp, WireError> {
    if !(0.0..=1.0).contains(&wire.admission) {
        return Err(WireError::range("ramp.admission", wire.admission, "0 to 1"));
    }
    let hold = duration_up_to("ramp.hold", wire.hold.as_ref(), MAX_AHEAD)?;
    let length = duration_up_to("ramp.duration", wire.duration.as_ref(), MAX_AHEAD)?;
    if length.is_zero() {
        return Err(WireError::range("ramp.duration", "0 s", "more than 0 s"));
    }
    Ok(Ramp {
        from: wire.admission,
        from_at: now + hold,
        duration: length,
    })
}
