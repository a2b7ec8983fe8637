//! Encodes and decodes the snapshot of a backend's statistics that each replica shares through the
//! store. Snapshots are written and read several times per second, so the encoding is compact: time
//! slots are delta-encoded and empty fields take no space.

use std::time::Duration;

use fleet_rules::{
    AgentId, AgentView, Counts, FailureCounts, FleetView, OutlierCandidate, OutlierKind, PopId,
    PopView, Seen, Timestamp, Window, breaker::TrialCandidate, evidence::Baseline,
    outliers::LEAST_SHARED, window::SLOT,
};
use prost::Message;
use rampmeter_api::store as stored;

use super::{Decoded, by_priority, finite, millis, parse, range, read_by_priority};
use crate::store::{EndpointView, ReplicaView};

/// Encodes one replica's statistics for a backend, to be shared with other replicas through the
/// store.
pub(in crate::store) fn encode_view(view: &ReplicaView) -> Vec<u8> {
    let (deltas, counts) = latency(&view.latency);
    stored::Register {
        pops: view.fleet.pops.iter().map(pop).collect(),
        baseline_requests: view.fleet.baseline.requests,
        baseline_failures: view.fleet.baseline.failures,
        baseline_overloads: view.fleet.baseline.overloads,
        max_retry_after_ms: view.max_retry_after.map(millis),
        demand_milli: view.demand_milli,
        rejected_milli: view.rejected_milli,
        in_flight: view.in_flight,
        latency_index_deltas: deltas,
        latency_counts: counts,
        agents_known: view.fleet.agents_known,
        agents_reporting: view.fleet.agents_reporting,
        candidates: view.candidates.iter().map(candidate).collect(),
        directed_rps: by_priority(&view.directed),
        accepted_rps: view.accepted,
        endpoints: view.endpoints.iter().map(endpoint).collect(),
        metered: slots(&view.metered),
        waiting: view.waiting,
        second_retry_after_ms: view.second_retry_after.map(millis),
        took_us: view.took_us,
        usual_us: view.usual_us,
        timed: view.timed,
        queued: view.queued,
        retries_milli: view.retries_milli,
        client_gone_milli: view.client_gone_milli,
        open_locally: view.open_locally,
    }
    .encode_to_vec()
}

/// Decodes the statistics for a backend that one replica wrote to the store.
pub(in crate::store) fn decode_view(bytes: &[u8]) -> Decoded<ReplicaView> {
    let register: stored::Register = parse("register", bytes)?;
    let pops = register.pops.into_iter().map(read_pop);
    Ok(ReplicaView {
        fleet: FleetView {
            pops: pops.collect::<Decoded<_>>()?,
            baseline: Baseline {
                requests: register.baseline_requests,
                failures: register.baseline_failures,
                overloads: register.baseline_overloads,
            },
            agents_known: register.agents_known,
            agents_reporting: register.agents_reporting,
        },
        max_retry_after: register.max_retry_after_ms.map(Duration::from_millis),
        demand_milli: register.demand_milli,
        rejected_milli: register.rejected_milli,
        in_flight: register.in_flight,
        latency: read_latency(&register.latency_index_deltas, &register.latency_counts)?,
        candidates: register
            .candidates
            .into_iter()
            .map(read_candidate)
            .collect::<Decoded<_>>()?,
        directed: read_by_priority("the demand by priority", &register.directed_rps)?,
        accepted: finite("accepted requests", register.accepted_rps)?,
        metered: read_slots(&register.metered)?,
        endpoints: register
            .endpoints
            .into_iter()
            .map(read_endpoint)
            .collect::<Decoded<_>>()?,
        waiting: register.waiting,
        second_retry_after: register.second_retry_after_ms.map(Duration::from_millis),
        took_us: register.took_us,
        usual_us: register.usual_us,
        timed: register.timed,
        queued: register.queued,
        retries_milli: register.retries_milli,
        client_gone_milli: register.client_gone_milli,
        open_locally: register.open_locally,
    })
}

/// Encodes a latency histogram, given as (bucket index, count) pairs, as two lists: the first holds
/// each index's difference from the previous index, and the second holds the counts.
pub(super) fn latency(sparse: &[(u32, u32)]) -> (Vec<u32>, Vec<u32>) {
    let mut previous = 0;
    let delta = |(bucket, count): &(u32, u32)| {
        let delta = bucket.wrapping_sub(previous);
        previous = *bucket;
        (delta, *count)
    };
    sparse.iter().map(delta).unzip()
}

pub(super) fn read_latency(deltas: &[u32], counts: &[u32]) -> Decoded<Vec<(u32, u32)>> {
    if deltas.len() != counts.len() {
        return Err(range("the number of latency counts", counts.len()));
    }
    let mut bucket = 0_u32;
    let read = |(delta, count): (&u32, &u32)| {
        bucket = bucket
            .checked_add(*delta)
            .ok_or_else(|| range("a latency bucket's delta", delta))?;
        Ok((bucket, *count))
    };
    deltas.iter().zip(counts).map(read).collect()
}

fn pop(pop: &PopView) -> stored::PopRegister {
    let witness = |witness: &AgentView| stored::Witness {
        agent: witness.agent.to_string(),
        slots: slots(&witness.window),
    };
    stored::PopRegister {
        pop: pop.pop.to_string(),
        agents: pop.agents,
        total: slots(&pop.total),
        worst: pop.worst.iter().map(witness).collect(),
        heard_ms: Some(pop.heard.as_millis()).filter(|heard| *heard < u64::MAX),
        failures: Some(failures(&pop.failures)),
        accused: pop.accused.iter().map(accused).collect(),
        partly_heard_ms: (pop.partly_heard != pop.heard).then(|| pop.partly_heard.as_millis()),
    }
}

const fn failures(counts: &FailureCounts) -> stored::Failures {
    stored::Failures {
        connect: counts.connect,
        timeout: counts.timeout,
        reset: counts.reset,
        http_5xx: counts.http_5xx,
        grpc: counts.grpc,
        abandoned: counts.abandoned,
    }
}

fn read_failures(counts: Option<stored::Failures>) -> FailureCounts {
    let counts = counts.unwrap_or_default();
    FailureCounts {
        connect: counts.connect,
        timeout: counts.timeout,
        reset: counts.reset,
        http_5xx: counts.http_5xx,
        grpc: counts.grpc,
        abandoned: counts.abandoned,
    }
}

fn accused(accused: &OutlierCandidate) -> stored::Accused {
    stored::Accused {
        caller: accused.kind == OutlierKind::Caller,
        hash: accused.hash,
        slots: slots(&accused.window),
        share: accused.share,
        share_of: Some(accused.share_of),
    }
}

fn read_accused(accused: stored::Accused) -> Decoded<OutlierCandidate> {
    Ok(OutlierCandidate {
        kind: if accused.caller {
            OutlierKind::Caller
        } else {
            OutlierKind::Url
        },
        hash: accused.hash,
        window: read_slots(&accused.slots)?,
        share: finite("a share of requests", accused.share)?,
        share_of: accused.share_of.unwrap_or(LEAST_SHARED),
    })
}

fn read_pop(pop: stored::PopRegister) -> Decoded<PopView> {
    let witness = |witness: stored::Witness| -> Decoded<AgentView> {
        Ok(AgentView {
            agent: AgentId::new(&witness.agent)?,
            window: read_slots(&witness.slots)?,
        })
    };
    let heard = pop.heard_ms.unwrap_or(u64::MAX);
    Ok(PopView {
        pop: PopId::new(&pop.pop)?,
        agents: pop.agents,
        total: read_slots(&pop.total)?,
        worst: pop.worst.into_iter().map(witness).collect::<Decoded<_>>()?,
        heard: Timestamp::from_millis(heard),
        partly_heard: Timestamp::from_millis(pop.partly_heard_ms.unwrap_or(heard)),
        // The POP's number of connected agents is not stored. It is filled in later from the agent
        // lists of all replicas.
        connected: 0,
        failures: read_failures(pop.failures),
        accused: pop
            .accused
            .into_iter()
            .map(read_accused)
            .collect::<Decoded<_>>()?,
    })
}

fn slots(window: &Window) -> Vec<stored::Slot> {
    let mut previous = 0;
    let slot = |(index, seen): (u64, Seen)| {
        let index_delta = index - previous;
        previous = index;
        let counts = seen.counts;
        stored::Slot {
            index_delta,
            requests: counts.requests,
            failures: counts.failures,
            overloads: counts.overloads,
            slow_calls: counts.slow,
            overdue: seen.overdue,
            late: seen.late,
        }
    };
    window.seen().map(slot).collect()
}

fn read_slots(slots: &[stored::Slot]) -> Decoded<Window> {
    let mut window = Window::default();
    let mut index = 0_u64;
    for slot in slots {
        let start = index
            .checked_add(slot.index_delta)
            .inspect(|next| index = *next)
            .and_then(|index| index.checked_mul(SLOT.as_millis() as u64));
        let start = start.ok_or_else(|| range("a slot's delta", slot.index_delta))?;
        let counts = Counts {
            requests: plausible(slot.requests)?,
            failures: plausible(slot.failures)?,
            overloads: plausible(slot.overloads)?,
            slow: plausible(slot.slow_calls)?,
        };
        let seen = Seen {
            counts,
            overdue: plausible(slot.overdue)?,
            late: plausible(slot.late)?,
        };
        window.add(Timestamp::from_millis(start), seen);
    }
    Ok(window)
}

/// Returns a stored request count, or an error if the count is so large that summing it over the
/// time slots of a thousand replicas could overflow.
fn plausible(count: u64) -> Decoded<u64> {
    if count <= 1 << 48 {
        return Ok(count);
    }
    Err(range("a slot's count", count))
}

fn endpoint(view: &EndpointView) -> stored::EndpointRegister {
    stored::EndpointRegister {
        endpoint: view.endpoint.clone(),
        pop: view.pop.to_string(),
        healthy: view.healthy,
        unhealthy: view.unhealthy,
        probers: view.probers.iter().map(AgentId::to_string).collect(),
        error: view.error.clone(),
        probes_milli: (view.probes * 1000.0).round() as u64,
    }
}

fn read_endpoint(view: stored::EndpointRegister) -> Decoded<EndpointView> {
    let prober = |agent: &String| Ok(AgentId::new(agent)?);
    Ok(EndpointView {
        endpoint: view.endpoint,
        pop: PopId::new(&view.pop)?,
        healthy: view.healthy,
        unhealthy: view.unhealthy,
        probers: view.probers.iter().map(prober).collect::<Decoded<_>>()?,
        error: view.error,
        probes: view.probes_milli as f64 / 1000.0,
    })
}

fn candidate(candidate: &TrialCandidate) -> stored::Candidate {
    stored::Candidate {
        agent: candidate.agent.to_string(),
        pop: candidate.pop.to_string(),
        demand: candidate.demand,
        idempotent: candidate.idempotent,
    }
}

fn read_candidate(candidate: stored::Candidate) -> Decoded<TrialCandidate> {
    Ok(TrialCandidate {
        agent: AgentId::new(&candidate.agent)?,
        pop: PopId::new(&candidate.pop)?,
        demand: finite("a candidate's demand", candidate.demand)?,
        idempotent: finite("a candidate's idempotent demand", candidate.idempotent)?,
    })
}
