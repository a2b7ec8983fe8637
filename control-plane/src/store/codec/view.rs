//! Encodes and decodes the snapshot of a backend's statistics that each replica shares through the
//! store. Snapshots are written and read several times per second, so the encoding is compact: time
//! slots are delta-encoded and empty fields take no space.

use fleet_rules::{
    AgentView, Counts, FailureCounts, FleetView, OutlierCandidate, OutlierKind, PopView, Seen,
    Timestamp, Window, breaker::TrialCandidate, evidence::Baseline, outliers::LEAST_SHARED,
    window::SLOT,
};
use prost::Message;
use rampmeter_api::store as stored;

use super::{Decoded, Field, parse, range};
use crate::store::{EndpointView, ReplicaView};

pub(crate) fn encode_view(view: &ReplicaView) -> Vec<u8> {
    view.write().encode_to_vec()
}

pub(crate) fn decode_view(bytes: &[u8]) -> Decoded<ReplicaView> {
    ReplicaView::read("snapshot", parse("backend snapshot", bytes)?)
}

mirror! {
    ReplicaView, stored::BackendSnapshotRecord {
        max_retry_after = max_retry_after_ms, second_retry_after = second_retry_after_ms, demand_milli, rejected_milli,
        in_flight, candidates, directed = directed_rps, accepted = accepted_rps, endpoints, throttled, waiting, took_us,
        usual_us, timed, queued, retries_milli, client_gone_milli, open_locally
    }
    write(s) {
        pops: s.fleet.pops.write(),
        baseline_requests: s.fleet.baseline.requests,
        baseline_failures: s.fleet.baseline.failures,
        baseline_overloads: s.fleet.baseline.overloads,
        agents_known: s.fleet.agents_known,
        agents_reporting: s.fleet.agents_reporting,
        latency_index_deltas: deltas(&s.latency),
        latency_counts: s.latency.iter().map(|(_, count)| *count).collect(),
    }
    read(w) {
        latency: read_latency(&w.latency_index_deltas, &w.latency_counts)?,
        fleet: FleetView {
            baseline: mirror! {
                @read w, Baseline { requests = baseline_requests, failures = baseline_failures, overloads = baseline_overloads }
            },
            agents_known: w.agents_known,
            agents_reporting: w.agents_reporting,
            pops: Field::read("pops", std::mem::take(&mut w.pops))?,
        },
    }
}

mirror! {
    PopView, stored::PopSnapshot { pop, agents, total, worst, accused }
    write(s) {
        heard_ms: Some(s.heard.as_millis()).filter(|heard| *heard < u64::MAX),
        partly_heard_ms: (s.partly_heard != s.heard).then(|| s.partly_heard.as_millis()),
        failures: Some(s.failures.write()),
    }
    read(w) {
        heard: Timestamp::from_millis(w.heard_ms.unwrap_or(u64::MAX)),
        partly_heard: Timestamp::from_millis(w.partly_heard_ms.or(w.heard_ms).unwrap_or(u64::MAX)),
        failures: Field::read("failures", w.failures.unwrap_or_default())?,
        // This is filled in later, from the agent lists of all replicas.
        connected: 0,
    }
}

mirror! {
    OutlierCandidate, stored::Accused { hash, window = slots, share }
    write(s) { caller: s.kind == OutlierKind::Caller, share_of: Some(s.share_of), }
    read(w) {
        kind: if w.caller { OutlierKind::Caller } else { OutlierKind::Url },
        share_of: w.share_of.unwrap_or(LEAST_SHARED),
    }
}

mirror! {
    EndpointView, stored::EndpointSnapshot { endpoint, pop, healthy, unhealthy, probers, error }
    write(s) { probes_milli: (s.probes * 1000.0).round() as u64, }
    read(w) { probes: w.probes_milli as f64 / 1000.0, }
}

mirror! { AgentView, stored::AgentWindow { agent, window = slots } }
mirror! { FailureCounts, stored::Failures { connect, timeout, reset, http_5xx, grpc, abandoned } }
mirror! { TrialCandidate, stored::Candidate { agent, pop, demand, idempotent } }
fields! { Window as Vec<u64>: |window| slots(window), |_, stored| read_slots(&stored); }

/// Returns each bucket's distance from the previous one in a latency histogram of (bucket, count) pairs.
pub(super) fn deltas(sparse: &[(u32, u32)]) -> Vec<u32> {
    let mut previous = 0;
    let delta =
        |(bucket, _): &(u32, u32)| bucket.wrapping_sub(std::mem::replace(&mut previous, *bucket));
    sparse.iter().map(delta).collect()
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

/// Lists a window's slots as numbers. Equal outcomes give equal bytes in any field, which compress well.
fn slots(window: &Window) -> Vec<u64> {
    let (mut numbers, mut previous) = (Vec::new(), 0);
    for (
        index,
        Seen {
            counts,
            overdue,
            late,
        },
    ) in window.seen()
    {
        let faults = [
            counts.failures,
            counts.overloads,
            counts.slow,
            overdue,
            late,
        ];
        let has_faults = faults != [0; 5];
        numbers.push(index - std::mem::replace(&mut previous, index));
        numbers.push(counts.requests.saturating_mul(2) | u64::from(has_faults));
        numbers.extend(has_faults.then_some(faults).into_iter().flatten());
    }
    numbers
}

fn read_slots(mut numbers: &[u64]) -> Decoded<Window> {
    let mut window = Window::default();
    let mut index = 0_u64;
    while !numbers.is_empty() {
        let [delta, head] = take(&mut numbers)?;
        let start = index
            .checked_add(delta)
            .inspect(|next| index = *next)
            .and_then(|index| index.checked_mul(SLOT.as_millis() as u64));
        let start = start.ok_or_else(|| range("a slot's delta", delta))?;
        let [failures, overloads, slow, overdue, late] = match head % 2 {
            0 => [0; 5],
            _ => take(&mut numbers)?,
        };
        let counts = Counts {
            requests: plausible(head / 2)?,
            failures: plausible(failures)?,
            overloads: plausible(overloads)?,
            slow: plausible(slow)?,
        };
        let seen = Seen {
            counts,
            overdue: plausible(overdue)?,
            late: plausible(late)?,
        };
        window.add(Timestamp::from_millis(start), seen);
    }
    Ok(window)
}

fn take<const N: usize>(numbers: &mut &[u64]) -> Decoded<[u64; N]> {
    let split = numbers.split_first_chunk();
    let (first, rest) = split.ok_or_else(|| range("the last slot's length", numbers.len()))?;
    *numbers = rest;
    Ok(*first)
}

/// Returns a stored request count, or an error if the count is so large that summing it over the
/// time slots of a thousand replicas could overflow.
fn plausible(count: u64) -> Decoded<u64> {
    if count <= 1 << 48 {
        return Ok(count);
    }
    Err(range("a slot's count", count))
}
