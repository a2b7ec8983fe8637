//! Converts to and from protobuf the messages through which the fleet learns and shares each
//! backend's concurrency limit. Received numbers are clamped to be finite and not negative.

use fleet_rules::backpressure::{
    Cap, Capacity, Demand, Estimates, Grant, Held, Holders, LearnedState, Normal, Sample, Step,
    Timings, speed,
};

use crate::{
    precision::{coarse, fine},
    v1,
};

/// The maximum to which numbers in received messages are clamped. It is above any realistic count,
/// rate or time.
const MOST: f64 = 1e7;

/// The number of clients and routes whose requests in flight an agent reports. Each request has three keys.
const MOST_HOLDERS: usize = 9;

fn number(wire: impl Into<f64>) -> f64 {
    Some(wire.into())
        .filter(|value| *value > 0.0)
        .map_or(0.0, |value| value.min(MOST))
}

fn numbers<const N: usize>(wire: &[impl Into<f64> + Copy]) -> [f64; N] {
    std::array::from_fn(|at| wire.get(at).copied().map_or(0.0, number))
}

fn floats(values: &[f64]) -> Vec<f32> {
    values.iter().map(|value| *value as f32).collect()
}

impl From<Step> for v1::FlowStep {
    fn from(step: Step) -> Self {
        Self {
            age: 0,
            sent: step.sent as u32,
            answered: step.answered as u32,
            speed: fine(step.speed) as f32,
            wasted: step.wasted as u32,
            lost: step.lost as u32,
            lost_speed: step.lost_speed as f32,
            ignored: step.ignored as u32,
            ended: step.ended as u32,
            timings: (step.timings.responses > 0.0).then_some(v1::Timings {
                responses: step.timings.responses as u32,
                slowness: coarse(step.timings.slowness) as f32,
                known: step.timings.known as u32,
                delay: coarse(step.timings.delay) as f32,
            }),
        }
    }
}

impl From<&v1::FlowStep> for Step {
    fn from(wire: &v1::FlowStep) -> Self {
        let speeds =
            |sum: f32, count: f64| number(sum).clamp(count * speed(MOST), count * speed(0.0));
        let mut step = Self::default();
        [step.sent, step.answered, step.lost] = [wire.sent, wire.answered, wire.lost].map(number);
        [step.wasted, step.ignored, step.ended] =
            [wire.wasted.min(wire.answered), wire.ignored, wire.ended].map(number);
        step.speed = speeds(wire.speed, step.answered);
        step.lost_speed = speeds(wire.lost_speed, step.lost);
        step.timings = wire.timings.map(Into::into).unwrap_or_default();
        step
    }
}

impl From<v1::Timings> for Timings {
    fn from(wire: v1::Timings) -> Self {
        let (responses, known) = (number(wire.responses), number(wire.known));
        let slowness = |sum: f32, count: f64| number(sum).min(count * MOST.ln());
        Self {
            responses,
            slowness: slowness(wire.slowness, responses),
            known,
            delay: slowness(wire.delay, known) - slowness(-wire.delay, known),
        }
    }
}

impl From<Sample> for v1::FlowReport {
    fn from(sample: Sample) -> Self {
        let counts = |values: [f64; 4]| values.map(|value| value as u32).to_vec();
        Self {
            wanted: counts(sample.wanted),
            unserved: sample.unserved as u32,
            in_flight: counts(sample.in_flight),
            waiting: counts(sample.waiting),
            is_standby: sample.is_standby,
            ..Self::default()
        }
    }
}

impl From<&v1::FlowReport> for Sample {
    fn from(wire: &v1::FlowReport) -> Self {
        Self {
            wanted: numbers(&wire.wanted),
            answered: wire
                .steps
                .iter()
                .map(|step| number(step.answered) + number(step.ignored))
                .sum(),
            unserved: number(wire.unserved),
            in_flight: numbers(&wire.in_flight),
            waiting: numbers(&wire.waiting),
            is_standby: wire.is_standby,
        }
    }
}

impl v1::FlowReport {
    /// Reports the totals of `holders`, the capped key, and the keys that hold the most time.
    pub fn set_holders(&mut self, holders: &Holders, cap: Option<Cap>) {
        let mut keys = Vec::from_iter(&holders.by_key);
        keys.sort_by_key(|(key, held)| {
            let is_capped = cap.is_some_and(|cap| cap.key == **key);
            std::cmp::Reverse((is_capped, held.seconds.to_bits()))
        });
        let all = (holders.all.requests > 0.0).then_some((&0, &holders.all));
        let entries = all.into_iter().chain(keys.into_iter().take(MOST_HOLDERS));
        self.held = Vec::from_iter(entries.map(|(key, held)| v1::HeldRequests {
            key: *key,
            requests: held.requests as u32,
            seconds: held.seconds as f32,
            is_client: holders.clients.contains(key),
        }));
    }

    /// Returns the reported requests in flight, by client and route.
    pub fn holders(&self) -> Holders {
        let held = |wire: &v1::HeldRequests| Held::new(number(wire.requests), number(wire.seconds));
        let keys = self.held.iter().skip(1).take(MOST_HOLDERS);
        let mut holders = Holders {
            all: self.held.first().map(held).unwrap_or_default(),
            ..Default::default()
        };
        let clients = keys.clone().filter(|wire| wire.is_client);
        holders.clients = clients.map(|wire| wire.key).collect();
        holders.by_key = keys.map(|wire| (wire.key, held(wire))).collect();
        holders
    }
}

impl From<LearnedState> for v1::LimitMemory {
    fn from(memory: LearnedState) -> Self {
        Self {
            places: memory.slots as f32,
            base_seconds: memory.base as f32,
            is_limiting: memory.is_limiting,
        }
    }
}

impl From<v1::LimitMemory> for LearnedState {
    fn from(wire: v1::LimitMemory) -> Self {
        let mut memory = Self::default();
        [memory.slots, memory.base] = [wire.places, wire.base_seconds].map(number);
        memory.is_limiting = wire.is_limiting;
        memory
    }
}

impl From<Estimates> for v1::LimitEstimates {
    fn from(estimates: Estimates) -> Self {
        let normal = |one: Normal| floats(&[one.latency, one.variance, one.in_flight, one.rate]);
        Self {
            backend: String::new(),
            workers: estimates.workers.map(|workers| workers as f32),
            proven_at_base_seconds: estimates.proven_at_base as f32,
            normal: estimates.normal.map(normal).unwrap_or_default(),
            capacity: estimates.capacity.map(Into::into),
        }
    }
}

impl From<Capacity> for v1::MeasuredCapacity {
    fn from(capacity: Capacity) -> Self {
        Self {
            workers: capacity.workers as f32,
            requests_per_second: capacity.rate as f32,
            endpoints: capacity.endpoints,
            is_shared: capacity.is_shared,
            time_ms: capacity.time.as_millis(),
            in_drill: capacity.in_drill,
        }
    }
}

impl From<v1::MeasuredCapacity> for Capacity {
    fn from(wire: v1::MeasuredCapacity) -> Self {
        let mut capacity = Self::default();
        [capacity.workers, capacity.rate] = [wire.workers, wire.requests_per_second].map(number);
        (capacity.endpoints, capacity.is_shared) = (wire.endpoints, wire.is_shared);
        capacity.time = fleet_rules::Timestamp::from_millis(wire.time_ms);
        capacity.in_drill = wire.in_drill;
        capacity
    }
}

impl From<&v1::LimitEstimates> for Estimates {
    fn from(wire: &v1::LimitEstimates) -> Self {
        let mut normal = Normal::default();
        [
            normal.latency,
            normal.variance,
            normal.in_flight,
            normal.rate,
        ] = numbers(&wire.normal);
        Self {
            workers: wire.workers.map(number),
            proven_at_base: number(wire.proven_at_base_seconds),
            capacity: wire
                .capacity
                .filter(|one| one.workers > 0.0)
                .map(Into::into),
            normal: (normal.in_flight > 0.0).then_some(normal),
        }
    }
}

impl v1::LimitSnapshot {
    /// Returns the replica's cap on a client or route with its slots, if there is one.
    pub fn cap(&self) -> Option<(Cap, f64)> {
        let mut cap = Cap::default();
        (cap.key, cap.admitted) = (self.capped_key, number(self.capped_admitted).min(1.0));
        (cap.key != 0).then_some((cap, number(self.capped_slots)))
    }
}

impl From<Grant> for v1::LimitGrant {
    fn from(grant: Grant) -> Self {
        Self {
            places: Some(grant.slots as f32),
            chance: floats(&grant.chance),
            served: floats(&grant.served),
            rejected: floats(&grant.rejected),
            bridge_seconds: grant.bridge.map(|seconds| seconds as f32),
            probes: grant.probes as f32,
            latency_seconds: grant.latency as f32,
            base_seconds: grant.base as f32,
            client_timeout_seconds: grant.client_timeout.map(|seconds| seconds as f32),
            ..Self::default()
        }
    }
}

impl v1::LimitGrant {
    /// Returns the cap on a client or route, if there is one.
    pub fn cap(&self) -> Option<Cap> {
        let mut cap = Cap::default();
        (cap.key, cap.admitted) = (self.capped_key, number(self.capped_admitted));
        (cap.key != 0).then_some(cap)
    }

    /// Converts this message to a `Grant`, which is one agent's share of a backend's learned
    /// concurrency limit. Returns `None` if the backend no longer has a limit.
    pub fn grant(&self) -> Option<Grant> {
        let mut grant = Grant::default();
        [grant.slots, grant.probes] = [self.places?, self.probes].map(number);
        [grant.latency, grant.base] = [self.latency_seconds, self.base_seconds].map(number);
        grant.chance = numbers(&self.chance);
        grant.served = numbers(&self.served);
        grant.rejected = numbers(&self.rejected);
        grant.bridge = self.bridge_seconds.map(number);
        grant.client_timeout = self.client_timeout_seconds.map(number);
        Some(grant)
    }
}

impl From<Demand> for v1::LimitSnapshot {
    fn from(demand: Demand) -> Self {
        Self {
            wanted: floats(&demand.wanted),
            answered: demand.answered as f32,
            unserved: demand.unserved as f32,
            need: floats(&demand.need),
            in_flight: demand.in_flight as f32,
            mean_in_flight: demand.mean_in_flight as f32,
            waiting: demand.waiting as f32,
            agents: demand.agents as f32,
            ..Self::default()
        }
    }
}

impl From<&v1::LimitSnapshot> for Demand {
    fn from(wire: &v1::LimitSnapshot) -> Self {
        let mut demand = Self {
            wanted: numbers(&wire.wanted),
            need: numbers(&wire.need),
            ..Default::default()
        };
        [demand.answered, demand.unserved, demand.agents] =
            [wire.answered, wire.unserved, wire.agents].map(number);
        [demand.in_flight, demand.mean_in_flight, demand.waiting] =
            [wire.in_flight, wire.mean_in_flight, wire.waiting].map(number);
        demand
    }
}
