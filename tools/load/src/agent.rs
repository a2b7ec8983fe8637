//! One simulated agent, without its connection: the agent counts requests, schedules reports and
//! applies decisions. The current time is passed in as an argument, so tests need no clock.

use std::{
    collections::{BTreeSet, VecDeque},
    time::Duration,
};

use fleet_rules::{Mode, PopId, admission::Limits, reporting::Pace};
use rampmeter_api::{
    convert::decision::from_decision,
    v1::{self, connect_request::Message as Up},
};

use crate::{
    chance::Chance,
    fleet::{Names, REGIONS},
    schedule::{Schedule, Ticks},
    service::{Lease, Meeting, Noted, Pending, Service},
    time::{Micros, NEVER, SECOND, timestamp},
    traffic::Phases,
};

/// The time within which a request must claim a trial lease. A lease is valid for this long plus
/// the duration of the longest request.
const CLAIMED_WITHIN: Micros = SECOND;

/// The interval between reports about normal latency, as a multiple of the hot report interval.
const LATENCY_EVERY: Micros = 50;

/// The traffic that one agent sends.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Load {
    /// The number of services that the agent sends requests to, including the target of faults.
    pub(crate) active: usize,
    /// The agent's total requests per second, across all its services.
    pub(crate) requests: f64,
    /// The number of endpoints of each backend.
    pub(crate) endpoints: u16,
}

#[derive(Debug)]
pub(crate) struct Agent {
    pub(crate) id: String,
    pub(crate) pop: PopId,
    services: Vec<Service>,
    /// The fleet file index of each entry in `services`, stored contiguously so that searching is
    /// fast.
    indexes: Vec<usize>,
    chance: Chance,
    schedule: Schedule,
    ticks: Ticks,
    pace: Pace,
    last_turn: Micros,
    /// The earliest time at which the agent has work to do.
    next_turn: Micros,
    /// Whether something happened that must be reported before the next tick.
    wants_turn: bool,
    /// The requests that are waiting for a response, ordered by the time of the response.
    pending: VecDeque<Pending>,
    results: Vec<v1::TrialResult>,
    /// The rows by endpoint and route that go with the next report.
    pub(crate) attempts: Vec<v1::AttemptsReport>,
    latency_reported: Micros,
    sequence: u64,
    noted: Noted,
}

impl Agent {
    pub(crate) fn new(index: usize, names: &Names, load: Load, mut chance: Chance) -> Self {
        let others = load.active.clamp(1, names.services.len()) - 1;
        let mut used = BTreeSet::from([0]);
        while used.len() <= others {
            used.insert(chance.number() as usize % names.services.len());
        }
        let rate = load.requests / used.len() as f64;
        let indexes = Vec::from_iter(used);
        let services = indexes.iter().map(|&index| {
            let mut service = Service::new(index, rate, index == 0);
            for counts in &mut service.regions {
                counts.endpoints = load.endpoints;
            }
            service
        });
        Self {
            id: format!("agent-{index:05}"),
            pop: names.pops[index % names.pops.len()].clone(),
            services: services.collect(),
            indexes,
            ticks: Ticks::new(&mut chance),
            chance,
            schedule: Schedule::new(None, None),
            pace: Pace::default(),
            last_turn: 0,
            next_turn: 0,
            wants_turn: false,
            pending: VecDeque::new(),
            results: Vec::new(),
            attempts: Vec::new(),
            latency_reported: 0,
            sequence: 0,
            noted: Noted::default(),
        }
    }

    /// Reschedules request arrivals after the scenario's phases (request rates and faults) have
    /// changed.
    pub(crate) fn expect(&mut self, phases: &Phases, now: Micros) {
        self.next_turn = 0;
        for position in 0..self.services.len() {
            self.catch_up(position, phases, now);
            let arrivals = &mut self.services[position].arrivals;
            arrivals.expect(phases, now, &mut self.chance);
        }
    }

    /// Starts a new stream, using the report intervals from the control plane's `Welcome` message.
    pub(crate) fn welcome(&mut self, welcome: &v1::Welcome) {
        let interval = |given: Option<prost_types::Duration>| {
            let given = given.and_then(|given| Duration::try_from(given).ok());
            given.filter(|given| !given.is_zero())
        };
        let calm = welcome.calm_interval;
        let hot = welcome.hot_interval;
        self.schedule = Schedule::new(interval(calm), interval(hot));
        self.sequence = 0;
        self.next_turn = 0;
    }

    /// Applies decisions from the control plane. Returns whether one of the decisions has just
    /// stopped traffic to the first region of the target service.
    pub(crate) fn decide(
        &mut self,
        decided: &v1::Decisions,
        names: &Names,
        phases: &Phases,
        now: Micros,
    ) -> bool {
        let mut shuts_target = false;
        for wire in &decided.decisions {
            let Some((index, region)) = names.find(&wire.backend) else {
                continue;
            };
            let Some(position) = self.position(index) else {
                continue;
            };
            let time = timestamp(now);
            let Ok(decision) = from_decision(wire, time) else {
                continue;
            };
            let mode = decision.mode(Mode::Enforce, time);
            let limits = Limits::of(mode, Some(decision.for_pop(&self.pop)), None, time);
            if self.services[position].regions[region].obeys(&limits) {
                continue;
            }
            self.catch_up(position, phases, now);
            let backend = &mut self.services[position].regions[region];
            let was_shut = backend.is_shut();
            backend.obey(limits, time);
            let is_shut = backend.is_shut();
            if region == 0 && !is_shut {
                self.give_back(position);
            }
            self.plan(position, now);
            shuts_target |= (index, region) == (0, 0) && is_shut && !was_shut;
        }
        for wire in &decided.services {
            let index = names.find_service(&wire.service);
            let Some(position) = index.and_then(|index| self.position(index)) else {
                continue;
            };
            let share = first_share(wire);
            if self.services[position].first_share != share {
                self.catch_up(position, phases, now);
                self.services[position].first_share = share;
                self.plan(position, now);
            }
        }
        shuts_target
    }

    /// Handles the control plane's request for an immediate report on the named backends.
    pub(crate) fn report_now(&mut self, ask: &v1::ReportNow, names: &Names, now: Micros) {
        for backend in &ask.backends {
            let Some((index, region)) = names.find(backend) else {
                continue;
            };
            let position = self.position(index).unwrap_or_else(|| {
                self.services.push(Service::new(index, 0.0, false));
                self.indexes.push(index);
                self.services.len() - 1
            });
            self.services[position].regions[region]
                .rhythm
                .asked(timestamp(now));
            self.next_turn = 0;
            self.wants_turn = true;
        }
    }

    /// Handles a trial lease, which lets the agent send one request to a backend whose breaker is
    /// not closed. A lease that the agent cannot use is returned.
    pub(crate) fn grant(
        &mut self,
        grant: v1::TrialGrant,
        names: &Names,
        phases: &Phases,
        now: Micros,
    ) {
        let lease = Lease {
            backend: grant.backend,
            id: grant.lease_id,
            until: now + CLAIMED_WITHIN,
        };
        let found = names.find(&lease.backend);
        let found = found.filter(|(_, region)| *region == 0);
        let position = found.and_then(|(index, _)| self.position(index));
        let usable = position.filter(|position| {
            let service = &self.services[*position];
            service.regions[0].is_shut() && service.lease.is_none()
        });
        let Some(position) = usable else {
            return self.end_trial(lease, v1::TrialOutcome::Returned);
        };
        self.catch_up(position, phases, now);
        self.services[position].lease = Some(lease);
        self.plan(position, now);
    }

    /// Returns the next time at which [`turn`](Self::turn) has work to do.
    pub(crate) fn next_turn(&self) -> Micros {
        self.next_turn
    }

    /// Moves the agent's next turn earlier if the service at `position` needs a turn sooner.
    fn plan(&mut self, position: usize, now: Micros) {
        let service = &self.services[position];
        let report = if service.is_urgent() {
            0
        } else {
            service
                .due(now, &self.schedule)
                .into_iter()
                .fold(NEVER, Micros::min)
        };
        let report = self.ticks.next(report.max(self.last_turn + 1));
        let answer = self.pending.front().map_or(NEVER, |first| first.answered);
        let event = service.next_event(now).min(answer);
        self.next_turn = self.next_turn.min(report).min(event);
    }

    /// Advances the agent to `now`, and appends its messages for the control plane to `up`.
    pub(crate) fn turn(&mut self, names: &Names, phases: &Phases, now: Micros, up: &mut Vec<Up>) {
        if now < self.next_turn {
            return;
        }
        self.work(names, phases, now, up);
        self.next_turn = NEVER;
        (0..self.services.len()).for_each(|position| self.plan(position, now));
    }

    fn work(&mut self, names: &Names, phases: &Phases, now: Micros, up: &mut Vec<Up>) {
        for position in 0..self.services.len() {
            if self.services[position].next_event(now) <= now {
                self.catch_up(position, phases, now);
                let lease = self.services[position].lease.as_ref();
                if lease.is_some_and(|lease| lease.until <= now) {
                    self.give_back(position);
                }
            }
        }
        self.take_answers(now);
        up.extend(self.results.drain(..).map(Up::TrialResult));
        let tick = self.ticks.last(now);
        let at = if std::mem::take(&mut self.wants_turn) {
            now
        } else if tick > self.last_turn {
            tick
        } else {
            return;
        };
        self.last_turn = at;
        self.report(names, phases, at, up);
    }

    /// Returns and resets the request counts collected since the last call.
    pub(crate) fn noted(&mut self) -> Noted {
        std::mem::take(&mut self.noted)
    }

    fn report(&mut self, names: &Names, phases: &Phases, now: Micros, up: &mut Vec<Up>) {
        let urgent =
            self.services.iter().any(Service::is_urgent) && self.pace.allow(timestamp(now));
        let mut report = v1::Report::default();
        for position in 0..self.services.len() {
            let due = self.services[position].to_send(now, &self.schedule, urgent);
            if due == [false; 3] {
                continue;
            }
            self.catch_up(position, phases, now);
            let service = &mut self.services[position];
            // Recompute what is due, because the expected requests may have gone to another
            // region.
            let due = service.to_send(now, &self.schedule, urgent);
            for (region, _) in due[..2].iter().enumerate().filter(|(_, due)| **due) {
                let name = &names.backends[service.index * REGIONS.len() + region];
                let counts = &mut service.regions[region];
                let part = counts.report(name, now);
                self.attempts.extend(counts.report_attempts(
                    &part,
                    self.schedule.hot,
                    timestamp(now),
                ));
                report.backends.push(part);
                counts.rhythm.told(timestamp(now));
            }
            if due[2] {
                let name = &names.services[service.index];
                let (part, covers_ms) = service.report(name, now);
                report.services.push(part);
                report.covers_ms = report.covers_ms.max(covers_ms);
            }
        }
        if report.backends.is_empty() && report.services.is_empty() {
            return;
        }
        self.schedule.told(now);
        self.sequence += 1;
        report.sequence = self.sequence;
        up.push(Up::Report(report));
    }

    /// Builds the message about normal latency, if it is due.
    pub(crate) fn report_latency(
        &mut self,
        names: &Names,
        now: Micros,
    ) -> Option<v1::ConnectRequest> {
        if now < self.latency_reported + LATENCY_EVERY * self.schedule.hot.as_micros() as Micros {
            return None;
        }
        self.latency_reported = now;
        let mut message = v1::ConnectRequest::default();
        let usage = message.usage.insert(v1::UsageReport::default());
        for service in &mut self.services {
            let backends = &names.backends[service.index * REGIONS.len()..];
            let regions = service.regions.iter_mut().zip(backends);
            usage
                .latencies
                .extend(regions.filter_map(|(counts, name)| counts.report_latency(name)));
        }
        Some(message)
    }

    /// Remembers which versions of the fleet's baselines the agent has received.
    pub(crate) fn take_baselines(&mut self, all: &[v1::Baselines], names: &Names) {
        for baselines in all {
            if let Some((index, region)) = names.find(&baselines.backend)
                && let Some(position) = self.position(index)
            {
                self.services[position].regions[region].baselines = baselines.version;
            }
        }
    }

    fn position(&self, index: usize) -> Option<usize> {
        self.indexes.iter().position(|used| *used == index)
    }

    fn catch_up(&mut self, position: usize, phases: &Phases, now: Micros) {
        let mut met = Meeting {
            phases,
            chance: &mut self.chance,
            pending: &mut self.pending,
            noted: &mut self.noted,
        };
        self.services[position].catch_up(position, now, &mut met);
    }

    fn take_answers(&mut self, now: Micros) {
        while let Some(answer) = self.pending.pop_front_if(|first| first.answered <= now) {
            let service = &mut self.services[answer.service];
            service.answered(answer.answered, answer.failed);
            self.wants_turn = true;
            if let Some(lease) = answer.lease {
                let outcome = match answer.failed {
                    None => v1::TrialOutcome::Succeeded,
                    Some(_) => v1::TrialOutcome::Failed,
                };
                self.end_trial(lease, outcome);
            }
        }
    }

    fn give_back(&mut self, position: usize) {
        if let Some(lease) = self.services[position].lease.take() {
            self.end_trial(lease, v1::TrialOutcome::Returned);
        }
    }

    fn end_trial(&mut self, lease: Lease, outcome: v1::TrialOutcome) {
        self.next_turn = 0;
        self.results.push(v1::TrialResult {
            backend: lease.backend,
            lease_id: lease.id,
            outcome: outcome.into(),
            slow: false,
        });
    }
}

/// Returns the share of a service's requests that the failover plan sends to its first region, or
/// `None` if there is no plan.
fn first_share(decision: &v1::ServiceDecision) -> Option<f64> {
    let in_order = |origin: &&v1::OriginPlan| origin.region_order == REGIONS;
    let origin = decision.origins.iter().find(in_order);
    let regions = origin.map_or(&[][..], |origin| &origin.regions);
    let first = regions.iter().find(|region| region.region == REGIONS[0]);
    first.map(|first| first.share)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{time::MS, traffic::Phase};

    struct Alone {
        names: Names,
        phases: Phases,
        agent: Agent,
        now: Micros,
    }

    impl Alone {
        /// Creates one agent that sends 100 requests/s to the target service, which fails every
        /// request after one second.
        fn new() -> Self {
            let names = Names::new(4, 2);
            let dead = Phase {
                from: SECOND,
                failing: 1.0,
                ..Phase::CALM
            };
            let phases = Phases(vec![Phase::CALM, dead]);
            let load = Load {
                active: 1,
                requests: 100.0,
                endpoints: 6,
            };
            let mut agent = Agent::new(0, &names, load, Chance::new(1, 1));
            agent.expect(&phases, 0);
            Self {
                names,
                phases,
                agent,
                now: 0,
            }
        }

        /// Runs the agent until `until`, and returns the messages that it sends.
        fn live(&mut self, until: Micros) -> Vec<Up> {
            let mut up = Vec::new();
            while self.now < until {
                self.now = self.agent.next_turn().clamp(self.now + 1, until);
                let names = &self.names;
                let phases = &self.phases;
                self.agent.turn(names, phases, self.now, &mut up);
            }
            up
        }

        fn decide(&mut self, state: v1::BreakerState) -> bool {
            let circuit = v1::Circuit {
                state: state.into(),
                retry_in: Some(prost_types::Duration::default()),
                ramp_duration: Some(prost_types::Duration::default()),
                ..v1::Circuit::default()
            };
            let decision = v1::Decision {
                backend: "target/us-east".to_owned(),
                version: Some(v1::Version::default()),
                mode: v1::Mode::Enforce.into(),
                fleet: Some(circuit),
                ..v1::Decision::default()
            };
            let decided = v1::Decisions {
                decisions: vec![decision],
                ..v1::Decisions::default()
            };
            self.agent
                .decide(&decided, &self.names, &self.phases, self.now)
        }
    }

    fn reports(up: &[Up]) -> Vec<&v1::Report> {
        let reports = up.iter().filter_map(|message| match message {
            Up::Report(report) => Some(report),
            _ => None,
        });
        reports.collect()
    }

    #[test]
    fn failures_are_told_at_once_and_the_rest_once_a_second() {
        let mut alone = Alone::new();
        assert!(reports(&alone.live(SECOND)).len() <= 2);
        let told = alone.live(SECOND + 100 * MS);
        let failures = reports(&told)
            .into_iter()
            .flat_map(|report| &report.backends);
        let failures: u64 = failures
            .filter_map(|b| b.failures)
            .map(|f| f.http_5xx)
            .sum();
        assert!(failures > 0);
    }

    #[test]
    fn a_shut_backend_gets_nothing_but_a_trial() {
        let mut alone = Alone::new();
        alone.live(SECOND + 100 * MS);
        assert!(alone.decide(v1::BreakerState::Open));
        alone.live(SECOND + 200 * MS);
        alone.agent.noted();
        alone.live(2 * SECOND);
        let noted = alone.agent.noted();
        assert!(noted.requests > 50 && noted.failed == 0, "{noted:?}");
        let grant = v1::TrialGrant {
            backend: "target/us-east".to_owned(),
            lease_id: "lease-1".to_owned(),
            expires_in: None,
        };
        let names = &alone.names;
        let phases = &alone.phases;
        alone.agent.grant(grant, names, phases, alone.now);
        let up = alone.live(3 * SECOND);
        let results = up.iter().filter_map(|message| match message {
            Up::TrialResult(result) => Some(result.outcome()),
            _ => None,
        });
        assert_eq!(results.collect::<Vec<_>>(), [v1::TrialOutcome::Failed]);
        assert_eq!(alone.agent.noted().failed, 0);
    }

    #[test]
    fn asked_for_reports_come_at_the_hot_rate_also_with_nothing_to_tell() {
        let mut alone = Alone::new();
        let ask = v1::ReportNow {
            backends: vec!["service-0001/us-west".to_owned()],
        };
        alone.agent.report_now(&ask, &alone.names, 0);
        let told = alone.live(SECOND);
        assert!((9..=11).contains(&reports(&told).len()));
    }
}
