//! The scenarios: what the fleet goes through, and what is measured meanwhile.

use std::{sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use rampmeter_api::{
    convert::from_timestamp,
    v1::{self, fleet_service_client::FleetServiceClient},
};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};

use crate::{
    chance::Chance,
    control_plane::ControlPlane,
    limits,
    measure::{Snapshot, add_memory},
    options::{Options, Scenario},
    report::Section,
    statistics::Times,
    time::{MS, Micros, NEVER, SECOND},
    traffic::{Phase, Phases},
    world::{Situation, World},
};

/// Agents hear of a fault this long before it begins, so that it finds them at work.
const NOTICE: Micros = 2 * SECOND;

/// How long to wait for a decision at all agents.
const DECIDED_WITHIN: Micros = 30 * SECOND;

/// How long to wait until all agents are in sync.
const IN_SYNC_WITHIN: Micros = 180 * SECOND;

/// How long to wait until a backend that recovered gets all its requests again.
const CLOSED_WITHIN: Micros = 90 * SECOND;

/// How long a control plane stays away after it was killed.
const DOWN_FOR: Duration = Duration::from_millis(300);

/// How long a POP is cut off.
const CUT_OFF_FOR: Duration = Duration::from_secs(10);

/// Flapping: how often, and the bounds of the time in which the backend fails or serves.
const FLAPS: usize = 8;
const FLAP_TIMES: (Micros, Micros) = (500 * MS, 3 * SECOND);

/// How often a quiet backend gets many requests at once, and how long they last.
const BURSTS: usize = 5;
const BURST_FOR: Micros = 3 * SECOND;

/// A fleet at work.
pub(crate) struct Lab {
    pub(crate) options: Options,
    pub(crate) world: Arc<World>,
    pub(crate) control_planes: Vec<ControlPlane>,
}

impl Lab {
    /// Runs one scenario.
    ///
    /// # Errors
    /// It could not be measured.
    pub(crate) async fn run(&mut self, scenario: Scenario) -> Result<Vec<Section>, String> {
        let mut sections = match scenario {
            Scenario::Calm => vec![self.calm().await],
            Scenario::Dead => vec![self.outage("one backend is dead", 1.0).await?],
            Scenario::Degraded => vec![self.outage("30 % fail at one backend", 0.3).await?],
            Scenario::Flapping => vec![self.flapping().await?],
            Scenario::Restart => vec![self.restart().await?],
            Scenario::CutOff => vec![self.cut_off().await],
            Scenario::Noise => self.noise().await,
            Scenario::Partial => vec![self.partial().await?],
            Scenario::Burst => vec![self.burst().await?],
        };
        for section in &mut sections {
            limits::apply(&self.options, scenario, section);
        }
        Ok(sections)
    }

    /// Waits until all agents are in sync, since `begin`. Returns how long each took.
    pub(crate) async fn in_sync(&self, begin: Micros) -> Times {
        let marks = &self.world.marks;
        loop {
            let times = marks.iter().map(|marks| marks.in_sync.load(Relaxed));
            let times = times.filter(|at| (begin..NEVER).contains(at));
            let times = Times::new(times.map(|at| at - begin).collect());
            if times.len() == marks.len() || self.world.now() > begin + IN_SYNC_WITHIN {
                return times;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Adds how long agents took until they were in sync, and how many tries they needed.
    pub(crate) fn add_sync(&self, times: &Times, attempts: u64, section: &mut Section) {
        let agents = self.world.marks.len();
        let last = match times.len() == agents {
            true => times.quantile(1.0) / 1000.0,
            false => f64::INFINITY,
        };
        section.add(
            "in_sync_median_s",
            "half of the agents in sync after, s",
            times.quantile(0.5) / 1000.0,
        );
        section.add("in_sync_s", "all agents in sync after, s", last);
        section.add("agents_in_sync", "agents in sync", times.len() as f64);
        section.add(
            "attempts_per_agent",
            "attempts to connect, for each agent",
            attempts as f64 / agents as f64,
        );
    }

    fn announce(&self, phases: Vec<Phase>) {
        let situation = Situation {
            phases: Phases(phases),
            cut_off: None,
        };
        self.world.situation.send_replace(Arc::new(situation));
    }

    async fn settle(&self, phase: Phase) {
        self.announce(vec![phase]);
        sleep(Duration::from_secs(self.options.settle)).await;
    }

    async fn steady(&self, title: &str) -> Section {
        let mut section = Section::new(title);
        self.world.take_errors();
        let before = Snapshot::new(&self.control_planes, &self.world);
        sleep(Duration::from_secs(self.options.seconds)).await;
        before.steady(&self.control_planes, &self.world, &mut section);
        before.lateness(&self.world, &mut section);
        section.errors = self.world.take_errors();
        section
    }

    async fn calm(&self) -> Section {
        self.settle(Phase::CALM).await;
        self.steady("calm").await
    }

    async fn noise(&self) -> Vec<Section> {
        let mut sections = Vec::new();
        for (noise, title) in [
            (0.0, "all requests are served"),
            (0.001, "0.1 % of all answers are 503"),
            (0.01, "1 % of all answers are 503"),
        ] {
            self.settle(Phase {
                noise,
                ..Phase::CALM
            })
            .await;
            sections.push(self.steady(title).await);
        }
        let cpu = |section: &Section| section.value("control_plane_cpu_percent");
        let without = cpu(&sections[0]).max(1.0);
        for section in &mut sections[1..] {
            let ratio = cpu(section) / without;
            section.add(
                "cpu_ratio",
                "control plane: CPU, times that without 503s",
                ratio,
            );
        }
        self.announce(vec![Phase::CALM]);
        sections
    }

    /// The target's traffic while it serves.
    fn busy_target(&self) -> Phase {
        let agents = f64::from(self.options.agents);
        Phase {
            target_rate: Some(self.options.failing_requests / agents),
            answer: self.options.answer,
            ..Phase::CALM
        }
    }

    async fn outage(&self, title: &str, failing: f64) -> Result<Section, String> {
        let serving = self.busy_target();
        self.settle(serving).await;
        let world = &self.world;
        let sums = &world.sums;
        world.take_errors();
        sums.failed.store(0, Relaxed);
        sums.first_failure.store(NEVER, Relaxed);
        for marks in &world.marks {
            marks.shut.store(NEVER, Relaxed);
        }
        let begin = world.now() + NOTICE;
        let fails = Phase {
            from: begin,
            failing,
            ..serving
        };
        self.announce(vec![serving, fails]);
        sleep(Duration::from_micros(begin.saturating_sub(world.now()))).await;
        let before = Snapshot::new(&self.control_planes, world);
        let shut = self.shut_everywhere(begin).await;
        let cpu = before.cpu_since(&self.control_planes);
        let [up, down] = before.messages_since(world);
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
        before.lateness(world, &mut section);
        // A look at the open breaker, too.
        sleep(Duration::from_secs(2)).await;
        self.announce(vec![serving]);
        let closed = self.closed(world.now()).await?;
        section.add(
            "closed_s",
            "served in full again after its recovery, s",
            closed,
        );
        section.errors = world.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    /// When each agent shut the target's first region; waits until all have.
    async fn shut_everywhere(&self, begin: Micros) -> Vec<Micros> {
        loop {
            let marks = self.world.marks.iter();
            let shut = marks.map(|marks| marks.shut.load(Relaxed));
            let shut: Vec<_> = shut.filter(|at| *at < NEVER).collect();
            let connected = self.world.sums.in_sync.load(Relaxed) as usize;
            let done = !shut.is_empty() && shut.len() >= connected;
            if done || self.world.now() > begin + DECIDED_WITHIN {
                return shut;
            }
            sleep(Duration::from_millis(2)).await;
        }
    }

    async fn flapping(&self) -> Result<Section, String> {
        let serving = self.busy_target();
        self.settle(serving).await;
        let mut chance = Chance::new(self.options.seed, u64::MAX);
        let mut phases = vec![serving];
        let begin = self.world.now() + NOTICE;
        let mut from = begin;
        for failing in [1.0, 0.0].into_iter().cycle().take(2 * FLAPS) {
            phases.push(Phase {
                from,
                failing,
                ..serving
            });
            let spread = FLAP_TIMES.1 - FLAP_TIMES.0;
            from += FLAP_TIMES.0 + chance.number() % spread;
        }
        self.world.take_errors();
        self.world.sums.failed.store(0, Relaxed);
        self.announce(phases);
        let until = |at: Micros| Duration::from_micros(at.saturating_sub(self.world.now()));
        sleep(until(begin)).await;
        let before = Snapshot::new(&self.control_planes, &self.world);
        sleep(until(from)).await;
        let mut section = Section::new(format!(
            "one backend fails {FLAPS} times in {} s",
            (from - begin) / SECOND
        ));
        let failed = self.world.sums.failed.load(Relaxed);
        section.add("requests_failed", "requests that failed", failed as f64);
        let opened = self.openings(begin).await?.len();
        section.add("openings", "decisions to open", opened as f64);
        before.steady(&self.control_planes, &self.world, &mut section);
        before.lateness(&self.world, &mut section);
        let closed = self.closed(from).await?;
        section.add(
            "closed_s",
            "served in full again after the last failure, s",
            closed,
        );
        section.errors = self.world.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    async fn burst(&self) -> Result<Section, String> {
        let quiet = Phase {
            target_rate: Some(0.0),
            ..Phase::CALM
        };
        let title = "quiet backends get many requests at once, of which 1 % fail";
        self.count_openings(title, quiet, 0.01).await
    }

    async fn partial(&self) -> Result<Section, String> {
        let title = "10 % of the requests to a busy backend begin to fail";
        self.count_openings(title, self.busy_target(), 0.1).await
    }

    /// Goes from `before` to a busy backend with this share `failing`, several times.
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
            let begin = self.world.now() + NOTICE;
            let busy = Phase {
                from: begin,
                failing,
                ..self.busy_target()
            };
            self.announce(vec![before, busy]);
            let end = begin + BURST_FOR;
            sleep(Duration::from_micros(end.saturating_sub(self.world.now()))).await;
            opened += self.openings(begin).await?.len();
        }
        section.add("bursts", "bursts", BURSTS as f64);
        section.add("openings", "decisions to open", opened as f64);
        section.errors = self.world.take_errors();
        self.announce(vec![Phase::CALM]);
        Ok(section)
    }

    async fn restart(&mut self) -> Result<Section, String> {
        self.settle(Phase::CALM).await;
        self.world.take_errors();
        let attempts = || self.world.sums.attempts.load(Relaxed);
        let attempts_before = attempts();
        for one in &mut self.control_planes {
            one.kill().await;
        }
        let begin = self.world.now();
        sleep(DOWN_FOR).await;
        for one in &mut self.control_planes {
            one.start().await?;
        }
        let ready = micros_to_seconds(self.world.now() - begin);
        let before = Snapshot::new(&self.control_planes, &self.world);
        let times = self.in_sync(begin).await;
        let mut section = Section::new("killed and started again");
        section.add("ready_s", "control plane ready after, s", ready);
        self.add_sync(&times, attempts() - attempts_before, &mut section);
        let [busiest, ..] = before.cpu_since(&self.control_planes);
        section.add(
            "control_plane_cpu_s",
            "control plane: CPU meanwhile, s",
            busiest,
        );
        before.cpu(&self.control_planes, &mut section);
        before.lateness(&self.world, &mut section);
        add_memory(&self.control_planes, &mut section);
        section.errors = self.world.take_errors();
        Ok(section)
    }

    async fn cut_off(&self) -> Section {
        self.settle(Phase::CALM).await;
        let world = &self.world;
        world.take_errors();
        let situation = Situation {
            phases: Phases(vec![Phase::CALM]),
            cut_off: Some(0),
        };
        let before = Snapshot::new(&self.control_planes, world);
        world.situation.send_replace(Arc::new(situation));
        sleep(CUT_OFF_FOR).await;
        let mut section = Section::new(format!("one POP is cut off for {CUT_OFF_FOR:?}"));
        before.cpu(&self.control_planes, &mut section);
        let others = world.sums.in_sync.load(Relaxed);
        section.add("others_in_sync", "agents in sync meanwhile", others as f64);
        let attempts = || world.sums.attempts.load(Relaxed);
        let attempts_before = attempts();
        self.announce(vec![Phase::CALM]);
        let begin = world.now();
        let agents = world.marks.len();
        while (world.sums.in_sync.load(Relaxed) as usize) < agents
            && world.now() < begin + IN_SYNC_WITHIN
        {
            sleep(Duration::from_millis(20)).await;
        }
        let took = match world.sums.in_sync.load(Relaxed) as usize == agents {
            true => micros_to_seconds(world.now() - begin),
            false => f64::INFINITY,
        };
        section.add("in_sync_s", "all agents in sync after its return, s", took);
        section.add(
            "attempts",
            "attempts to connect",
            (attempts() - attempts_before) as f64,
        );
        section.errors = world.take_errors();
        section
    }

    async fn client(&self) -> Result<FleetServiceClient<Channel>, String> {
        let address = format!("http://{}", self.control_planes[0].address);
        let failed = |error| format!("the control plane cannot be asked: {error}");
        let endpoint = Endpoint::from_shared(address).map_err(failed)?;
        let channel = endpoint.connect().await.map_err(failed)?;
        Ok(FleetServiceClient::new(channel))
    }

    /// When the fleet decided to open the target's first region, since `begin`.
    async fn openings(&self, begin: Micros) -> Result<Vec<Micros>, String> {
        let request = v1::ListEventsRequest {
            backend: self.world.names.backends[0].clone(),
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
        let times = times.map(|at| self.world.at_unix(Duration::from_millis(at.as_millis())));
        Ok(times.filter(|at| *at >= begin).collect())
    }

    async fn decided_after(&self, begin: Micros) -> Result<Option<Micros>, String> {
        Ok(self.openings(begin).await?.into_iter().min())
    }

    /// Waits until the target's first region gets all its requests. Returns the seconds since
    /// `begin`.
    async fn closed(&self, begin: Micros) -> Result<f64, String> {
        let mut client = self.client().await?;
        let name = self.world.names.backends[0].clone();
        while self.world.now() < begin + CLOSED_WITHIN {
            let request = v1::GetBackendRequest { name: name.clone() };
            let answer = client.get_backend(request).await;
            let answer = answer.map_err(|status| format!("no backend: {}", status.message()))?;
            let backend = answer.into_inner().backend.unwrap_or_default();
            let closed = backend.state() == v1::BreakerState::Closed;
            if closed && backend.admission.is_none_or(|admission| admission >= 1.0) {
                return Ok(micros_to_seconds(self.world.now().saturating_sub(begin)));
            }
            sleep(Duration::from_millis(100)).await;
        }
        Ok(f64::INFINITY)
    }
}

fn micros_to_seconds(time: Micros) -> f64 {
    time as f64 / SECOND as f64
}
