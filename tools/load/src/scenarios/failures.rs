//! Scenarios in which a backend fails.

use std::{sync::atomic::Ordering::Relaxed, time::Duration};

use rampmeter_api::{
    convert::from_timestamp,
    v1::{self, fleet_service_client::FleetServiceClient},
};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

use super::{Lab, micros_to_seconds};
use crate::{
    chance::Chance,
    measure::Snapshot,
    report::Section,
    statistics::Times,
    time::{MS, Micros, NEVER, SECOND},
    traffic::Phase,
};

/// How long in advance a fault is announced to the simulated agents, so that they are running
/// normally when the fault begins.
const NOTICE: Micros = 2 * SECOND;

/// The maximum time to wait for a decision to reach all agents.
const DECIDED_WITHIN: Micros = 30 * SECOND;

/// The maximum time to wait until a recovered backend receives all its traffic again.
const CLOSED_WITHIN: Micros = 90 * SECOND;

/// The number of failures in the flapping scenario. Each failing or healthy period lasts between
/// `MIN_FLAP` and `MAX_FLAP`.
const FLAPS: usize = 8;
const MIN_FLAP: Micros = 500 * MS;
const MAX_FLAP: Micros = 3 * SECOND;

/// The number of traffic bursts in a scenario. Each burst lasts for `BURST_FOR`.
const BURSTS: usize = 5;
const BURST_FOR: Micros = 3 * SECOND;

impl Lab {
    /// Returns a phase in which the target service is busy and healthy.
    fn busy_target(&self) -> Phase {
        let agents = f64::from(self.options.agents);
        Phase {
            target_rate: Some(self.options.failing_requests / agents),
            answer: self.options.answer,
            ..Phase::CALM
        }
    }

    pub(super) async fn outage(&self, title: &str, failing: f64) -> Result<Section, String> {
        let serving = self.busy_target();
        self.settle(serving).await;
        let shared = &self.shared;
        let sums = &shared.sums;
        shared.take_errors();
        sums.failed.store(0, Relaxed);
        sums.first_failure.store(NEVER, Relaxed);
        for marks in &shared.marks {
            marks.shut.store(NEVER, Relaxed);
        }
        let begin = shared.now() + NOTICE;
        let fails = Phase {
            from: begin,
            failing,
            ..serving
        };
        self.announce(vec![serving, fails]);
        sleep(Duration::from_micros(begin.saturating_sub(shared.now()))).await;
        let before = Snapshot::new(&self.control_planes, shared);
        let shut = self.shut_everywhere(begin).await;
        let cpu = before.cpu_since(&self.control_planes);
        let [up, down] = before.messages_since(shared);
        let mut section = Section::new(title);
        section.add(
            "requests_failed",
            "requests that failed",
            sums.failed.load(Relaxed) as f64,
        );
        let first_failure = sums.first_failure.load(Relaxed);
        let decided = self.decided_after(begin).await?;
        let to_decision = decided.map_or(f64::INFINITY, |at| {
            at.saturating_sub(first_failure) as f64 / MS as f64
        });
        section.add(
            "failure_to_decision_ms",
            "first failure to decision, ms",
            to_decision,
        );
        let since =
            |from: Micros| Times::new(shut.iter().map(|at| at.saturating_sub(from)).collect());
        let applied = since(decided.unwrap_or(begin));
        for (key, words, share) in [
            (
                "decision_to_agents_median_ms",
                "decision to agents, median, ms",
                0.5,
            ),
            (
                "decision_to_agents_p99_ms",
                "decision to agents, p99, ms",
                0.99,
            ),
            (
                "decision_to_agents_max_ms",
                "decision to agents, longest, ms",
                1.0,
            ),
        ] {
            section.add(key, words, applied.quantile(share));
        }
        let whole = since(first_failure).quantile(1.0);
        section.add(
            "failure_to_all_agents_ms",
            "first failure to all agents, ms",
            whole,
        );
        section.add("agents_decided", "agents that obey", shut.len() as f64);
        section.add(
            "control_plane_cpu_ms",
            "control plane: CPU meanwhile, ms",
            cpu[0] * 1000.0,
        );
        section.add(
            "simulation_cpu_ms",
            "simulation: CPU meanwhile, ms",
            cpu[1] * 1000.0,
        );
        section.add(
            "others_cpu_ms",
            "others on this machine: CPU meanwhile, ms",
            cpu[2] * 1000.0,
        );
        section.add("messages_up", "messages of all agents meanwhile", up);
        section.add("messages_down", "messages to all agents meanwhile", down);
        before.lateness(shared, &mut section);
        // Keep the fault going for a while, so that the scenario also covers an open breaker.
        sleep(Duration::from_secs(2)).await;
        self.announce(vec![serving]);
        let closed = self.closed(shared.now()).await?;
        section.add(
            "closed_s",
            "served in full again after its recovery, s",
            closed,
        );
        section.errors = shared.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    /// Waits until all agents have stopped traffic to the target's first region, and returns the
    /// time at which each one did.
    async fn shut_everywhere(&self, begin: Micros) -> Vec<Micros> {
        loop {
            let marks = self.shared.marks.iter();
            let shut = marks.map(|marks| marks.shut.load(Relaxed));
            let shut: Vec<_> = shut.filter(|at| *at < NEVER).collect();
            let connected = self.shared.sums.in_sync.load(Relaxed) as usize;
            let done = !shut.is_empty() && shut.len() >= connected;
            if done || self.shared.now() > begin + DECIDED_WITHIN {
                return shut;
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    pub(super) async fn flapping(&self) -> Result<Section, String> {
        let serving = self.busy_target();
        self.settle(serving).await;
        let mut chance = Chance::new(self.options.seed, u64::MAX);
        let mut phases = vec![serving];
        let begin = self.shared.now() + NOTICE;
        let mut from = begin;
        for failing in [1.0, 0.0].into_iter().cycle().take(2 * FLAPS) {
            phases.push(Phase {
                from,
                failing,
                ..serving
            });
            let spread = MAX_FLAP - MIN_FLAP;
            from += MIN_FLAP + chance.number() % spread;
        }
        self.shared.take_errors();
        self.shared.sums.failed.store(0, Relaxed);
        self.announce(phases);
        let until = |at: Micros| Duration::from_micros(at.saturating_sub(self.shared.now()));
        sleep(until(begin)).await;
        let before = Snapshot::new(&self.control_planes, &self.shared);
        sleep(until(from)).await;
        let mut section = Section::new(format!(
            "one backend fails {FLAPS} times in {} s",
            (from - begin) / SECOND
        ));
        let failed = self.shared.sums.failed.load(Relaxed);
        section.add("requests_failed", "requests that failed", failed as f64);
        let opened = self.openings(begin).await?.len();
        section.add("openings", "decisions to open", opened as f64);
        before.steady(&self.control_planes, &self.shared, &mut section);
        before.lateness(&self.shared, &mut section);
        let closed = self.closed(from).await?;
        section.add(
            "closed_s",
            "served in full again after the last failure, s",
            closed,
        );
        section.errors = self.shared.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    pub(super) async fn burst(&self) -> Result<Section, String> {
        let quiet = Phase {
            target_rate: Some(0.0),
            ..Phase::CALM
        };
        let title = "quiet backends get many requests at once, of which 1 % fail";
        self.count_openings(title, quiet, 0.01).await
    }

    pub(super) async fn partial(&self) -> Result<Section, String> {
        let title = "10 % of the requests to a busy backend begin to fail";
        self.count_openings(title, self.busy_target(), 0.1).await
    }

    /// Switches several times from the phase `before` to a busy backend whose failure ratio is
    /// `failing`, and counts how often the breaker opens.
    async fn count_openings(
        &self,
        title: &str,
        before: Phase,
        failing: f64,
    ) -> Result<Section, String> {
        let mut section = Section::new(title);
        let mut opened = 0;
        for _ in 0..BURSTS {
            self.settle(before).await;
            let begin = self.shared.now() + NOTICE;
            let busy = Phase {
                from: begin,
                failing,
                ..self.busy_target()
            };
            self.announce(vec![before, busy]);
            let end = begin + BURST_FOR;
            sleep(Duration::from_micros(end.saturating_sub(self.shared.now()))).await;
            opened += self.openings(begin).await?.len();
        }
        section.add("bursts", "bursts", BURSTS as f64);
        section.add("openings", "decisions to open", opened as f64);
        section.errors = self.shared.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    async fn client(&self) -> Result<FleetServiceClient<Channel>, String> {
        let address = format!("http://{}", self.control_planes[0].address);
        let failed = |error| format!("the control plane cannot be asked: {error}");
        let endpoint = Endpoint::from_shared(address).map_err(failed)?;
        let channel = endpoint.connect().await.map_err(failed)?;
        Ok(FleetServiceClient::new(channel))
    }

    /// Returns the times since `begin` at which the control plane opened the breaker of the
    /// target's first region.
    async fn openings(&self, begin: Micros) -> Result<Vec<Micros>, String> {
        let request = v1::ListEventsRequest {
            backend: self.shared.names.backends[0].clone(),
            page_size: 100,
            ..v1::ListEventsRequest::default()
        };
        let answer = self.client().await?.list_events(request).await;
        let answer = answer.map_err(|status| format!("no events: {}", status.message()))?;
        let events = answer.into_inner().events.into_iter();
        let opened = events.filter(|event| {
            event.kind() == v1::EventKind::Transition
                && event.scope() == v1::Scope::Fleet
                && event.to_state() == v1::BreakerState::Open
        });
        let times = opened.filter_map(|event| from_timestamp(&event.event_time?));
        let times = times.map(|at| self.shared.at_unix(Duration::from_millis(at.as_millis())));
        Ok(times.filter(|at| *at >= begin).collect())
    }

    async fn decided_after(&self, begin: Micros) -> Result<Option<Micros>, String> {
        Ok(self.openings(begin).await?.into_iter().min())
    }

    /// Waits until the target's first region receives all its traffic again. Returns the seconds
    /// since `begin`.
    async fn closed(&self, begin: Micros) -> Result<f64, String> {
        let mut client = self.client().await?;
        let name = self.shared.names.backends[0].clone();
        while self.shared.now() < begin + CLOSED_WITHIN {
            let request = v1::GetBackendRequest { name: name.clone() };
            let answer = client.get_backend(request).await;
            let answer = answer.map_err(|status| format!("no backend: {}", status.message()))?;
            let backend = answer.into_inner().backend.unwrap_or_default();
            let closed = backend.state() == v1::BreakerState::Closed;
            if closed && backend.admission.is_none_or(|admission| admission >= 1.0) {
                return Ok(micros_to_seconds(self.shared.now().saturating_sub(begin)));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(f64::INFINITY)
    }
}
