//! Runs the scenarios: each one puts the fleet into a situation and measures the control plane
//! meanwhile.

mod failures;

use std::{sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use tokio::time::sleep;

use crate::{
    control_plane::ControlPlane,
    limits,
    measure::{Snapshot, add_memory},
    options::{Options, Scenario},
    report::Section,
    shared::{Shared, Situation},
    statistics::Times,
    time::{Micros, NEVER, SECOND},
    traffic::{Phase, Phases},
};

/// The maximum time to wait for all agents to get in sync with the control plane.
const IN_SYNC_WITHIN: Micros = 180 * SECOND;

/// How long a killed control plane stays down before it is restarted.
const DOWN_FOR: Duration = Duration::from_millis(300);

/// How long a POP is cut off from the control planes.
const CUT_OFF_FOR: Duration = Duration::from_secs(10);

/// A running fleet: the simulated agents and the real control planes.
pub(crate) struct Lab {
    pub(crate) options: Options,
    pub(crate) shared: Arc<Shared>,
    pub(crate) control_planes: Vec<ControlPlane>,
}

impl Lab {
    /// Runs one scenario.
    ///
    /// # Errors
    /// Fails if a control plane cannot be restarted or queried.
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

    /// Waits until every agent has got in sync after `begin`, and returns how long each one took.
    pub(crate) async fn in_sync(&self, begin: Micros) -> Times {
        let marks = &self.shared.marks;
        loop {
            let times = marks.iter().map(|marks| marks.in_sync.load(Relaxed));
            let times = times.filter(|at| (begin..NEVER).contains(at));
            let times = Times::new(times.map(|at| at - begin).collect());
            if times.len() == marks.len() || self.shared.now() > begin + IN_SYNC_WITHIN {
                return times;
            }
            sleep(Duration::from_millis(20)).await;
        }
    }

    /// Adds the time that agents took to get in sync, and their connection attempts, to `section`.
    pub(crate) fn add_sync(&self, times: &Times, attempts: u64, section: &mut Section) {
        let agents = self.shared.marks.len();
        let last = if times.len() == agents {
            times.quantile(1.0) / 1000.0
        } else {
            f64::INFINITY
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
        self.shared.situation.send_replace(Arc::new(situation));
    }

    async fn settle(&self, phase: Phase) {
        self.announce(vec![phase]);
        sleep(Duration::from_secs(self.options.settle)).await;
    }

    async fn steady(&self, title: &str) -> Section {
        let mut section = Section::new(title);
        self.shared.take_errors();
        let before = Snapshot::new(&self.control_planes, &self.shared);
        sleep(Duration::from_secs(self.options.seconds)).await;
        before.steady(&self.control_planes, &self.shared, &mut section);
        before.lateness(&self.shared, &mut section);
        section.errors = self.shared.take_errors();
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

    async fn restart(&mut self) -> Result<Section, String> {
        self.settle(Phase::CALM).await;
        self.shared.take_errors();
        let attempts = || self.shared.sums.attempts.load(Relaxed);
        let attempts_before = attempts();
        for one in &mut self.control_planes {
            one.kill().await;
        }
        let begin = self.shared.now();
        sleep(DOWN_FOR).await;
        for one in &mut self.control_planes {
            one.start().await?;
        }
        let ready = micros_to_seconds(self.shared.now() - begin);
        let before = Snapshot::new(&self.control_planes, &self.shared);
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
        before.lateness(&self.shared, &mut section);
        add_memory(&self.control_planes, &mut section);
        section.errors = self.shared.take_errors();
        Ok(section)
    }

    async fn cut_off(&self) -> Section {
        self.settle(Phase::CALM).await;
        let shared = &self.shared;
        shared.take_errors();
        let situation = Situation {
            phases: Phases(vec![Phase::CALM]),
            cut_off: Some(0),
        };
        let before = Snapshot::new(&self.control_planes, shared);
        shared.situation.send_replace(Arc::new(situation));
        sleep(CUT_OFF_FOR).await;
        let mut section = Section::new(format!("one POP is cut off for {CUT_OFF_FOR:?}"));
        before.cpu(&self.control_planes, &mut section);
        let others = shared.sums.in_sync.load(Relaxed);
        section.add("others_in_sync", "agents in sync meanwhile", others as f64);
        let attempts = || shared.sums.attempts.load(Relaxed);
        let attempts_before = attempts();
        self.announce(vec![Phase::CALM]);
        let begin = shared.now();
        let agents = shared.marks.len();
        while (shared.sums.in_sync.load(Relaxed) as usize) < agents
            && shared.now() < begin + IN_SYNC_WITHIN
        {
            sleep(Duration::from_millis(20)).await;
        }
        let took = if shared.sums.in_sync.load(Relaxed) as usize == agents {
            micros_to_seconds(shared.now() - begin)
        } else {
            f64::INFINITY
        };
        section.add("in_sync_s", "all agents in sync after its return, s", took);
        section.add(
            "attempts",
            "attempts to connect",
            (attempts() - attempts_before) as f64,
        );
        section.errors = shared.take_errors();
        section
    }
}

fn micros_to_seconds(time: Micros) -> f64 {
    time as f64 / SECOND as f64
}
