//! Runs a whole fleet of control plane replicas and agents as child processes.

use std::{path::PathBuf, time::Duration};

use rampmeter_demo::load::{Load, Target};
use tempfile::TempDir;
use test_support::SOON;
use tokio::task::JoinSet;

use crate::{Agent, AgentStart, ControlPlane, FleetFile, eventually, settled};

/// A set of control plane replicas and agents. Dropping the fleet kills all of them.
#[derive(Debug)]
pub struct Fleet {
    /// The control plane replicas. If there are several, the agents are spread across them.
    pub control_planes: Vec<ControlPlane>,
    /// The agents, grouped by POP.
    pub agents: Vec<Agent>,
    /// The fleet file's path.
    pub file: PathBuf,
    dir: TempDir,
}

impl Fleet {
    /// Starts one replica with an in-process store, and `agents_per_pop` agents in each POP.
    ///
    /// # Errors
    /// Fails if a process does not start.
    pub async fn start(file: &FleetFile, agents_per_pop: usize) -> anyhow::Result<Self> {
        Self::start_with(file, agents_per_pop, 1, "memory").await
    }

    /// Starts a fleet whose replicas share a store. Agent `k` prefers replica `k % replicas`, and
    /// can fail over to the others.
    ///
    /// # Errors
    /// Fails if a process does not start.
    pub async fn start_with(
        file: &FleetFile,
        agents_per_pop: usize,
        replicas: usize,
        store: &str,
    ) -> anyhow::Result<Self> {
        let dir = TempDir::with_prefix("rampmeter-fleet-")?;
        let path = dir.path().join("fleet.yaml");
        file.write(&path)?;
        let mut control_planes = Vec::new();
        for _ in 0..replicas {
            control_planes.push(ControlPlane::start(&path, store).await?);
        }
        let mut fleet = Self {
            control_planes,
            agents: Vec::new(),
            file: path,
            dir,
        };
        fleet.start_agents(file, agents_per_pop).await?;
        Ok(fleet)
    }

    async fn start_agents(&mut self, file: &FleetFile, per_pop: usize) -> anyhow::Result<()> {
        let mut starting = JoinSet::new();
        for pop in file.pops() {
            for index in 0..per_pop {
                let urls = self.urls(index);
                let start = AgentStart::new(&format!("{pop}-{index}"), pop, &urls, self.dir.path());
                starting.spawn(start.launch());
            }
        }
        while let Some(agent) = starting.join_next().await {
            self.agents.push(agent??);
        }
        self.agents.sort_by(|a, b| a.start.id.cmp(&b.start.id));
        self.in_sync(SOON).await;
        Ok(())
    }

    /// Returns the replicas' URLs separated by commas, starting with the replica at index `first`.
    pub fn urls(&self, first: usize) -> String {
        let count = self.control_planes.len();
        let rotated = (0..count).map(|offset| self.control_planes[(first + offset) % count].url());
        rotated.collect::<Vec<_>>().join(",")
    }

    /// Waits until every agent is ready and every replica lists it as in sync.
    pub async fn in_sync(&self, within: Duration) {
        for control_plane in &self.control_planes {
            eventually("every agent is in sync", within, || async {
                let agents = control_plane.api().await.ok()?.agents().await.ok()?;
                let in_sync = agents.iter().filter(|agent| agent.in_sync).count();
                settled(in_sync == self.agents.len())
            })
            .await;
        }
        for agent in &self.agents {
            eventually("every agent is ready", within, || async {
                settled(agent.is_ready().await)
            })
            .await;
        }
    }

    /// Returns every agent as a target for the load generator.
    pub fn targets(&self) -> Vec<Target> {
        self.agents.iter().map(Agent::target).collect()
    }

    /// Returns a load of `rate` requests per second to one service, spread over all agents.
    pub fn load(&self, service: &str, rate: f64) -> Load {
        Load {
            rate,
            path: format!("/{service}/"),
            ..Load::new(self.targets())
        }
    }

    /// Returns the agent named `id`.
    ///
    /// # Panics
    /// Panics if there is no such agent.
    pub fn agent(&mut self, id: &str) -> &mut Agent {
        self.agents
            .iter_mut()
            .find(|agent| agent.start.id == id)
            .expect("an agent of that id")
    }
}
