//! Starts, freezes, kills and restarts the simulated agents.

use std::{cell::RefCell, num::NonZeroUsize, rc::Rc};

use agent_core::fleet::local::Identity;
use anyhow::{Context, anyhow};
use fleet_rules::{AgentId, PopId};
use gateway_agent::simulation::{Agent, Disk};
use rampmeter_api::v1;
use tokio::task::{AbortHandle, spawn_local};
use tracing::{Instrument, Span};

use super::{Fleet, uplink::Uplink};
use crate::{
    log::AGENT,
    model::{Clock, backends::Backends},
    scenario::mishaps::{Interruption, Process},
};

/// The seconds for which an agent that shuts down gracefully finishes its requests.
const DRAINS_FOR: f64 = 30.0;

pub(super) struct AgentProcess {
    /// The agent's name, followed by the time at which this process started.
    pub(super) name: String,
    pub(super) agent: Agent,
    /// The state directory, which only a service with a write region needs.
    disk: Option<Disk>,
    span: Span,
    /// The task that runs the agent. The process does nothing without it.
    runner: RefCell<Option<AbortHandle>>,
}

impl AgentProcess {
    fn run_from(self: &Rc<Self>, clock: Clock, at: f64) {
        let process = self.clone();
        let runner = spawn_local(async move {
            clock.reach(at).await;
            process.agent.run().instrument(process.span.clone()).await;
        });
        self.runner.replace(Some(runner.abort_handle()));
    }

    /// Stops the process. It dies if nothing else refers to it.
    fn halt(&self) {
        self.runner.take().inspect(AbortHandle::abort);
    }
}

impl Fleet {
    /// Starts the agents at random times within one second, so that they report at different times.
    /// Each agent starts with the write regions in `saved`.
    pub(super) fn start_agents(
        &self,
        backends: &Rc<Backends>,
        prefix: &str,
        saved: &v1::WriteRegions,
    ) -> anyhow::Result<Vec<Option<Rc<AgentProcess>>>> {
        let clock = backends.clock.get();
        let start = |number| {
            let disk =
                (backends.stage.scenario.has_write_region()).then(|| Disk::with(saved.clone()));
            let process = self.start_agent(backends, prefix, number, disk)?;
            process.run_from(clock, clock.now() + fastrand::f64());
            Ok(Some(process))
        };
        (0..backends.stage.scenario.agents).map(start).collect()
    }

    fn start_agent(
        &self,
        backends: &Rc<Backends>,
        prefix: &str,
        number: usize,
        disk: Option<Disk>,
    ) -> anyhow::Result<Rc<AgentProcess>> {
        let scenario = &backends.stage.scenario;
        let cores = NonZeroUsize::new(scenario.cores).context("an agent needs a core")?;
        let identity = Identity {
            agent: AgentId::new(&format!("{prefix}{number}"))?,
            pop: PopId::new(&format!("pop{}", scenario.pop_of(number)))?,
        };
        let network = Rc::new(Uplink::new(
            number,
            backends.clone(),
            self.plane.clone(),
            disk.clone(),
        ));
        let file = self.file.borrow().clone();
        Ok(Rc::new(AgentProcess {
            name: format!("{} of {:.1} s", identity.agent, backends.now()),
            span: tracing::info_span!(AGENT, name = %identity.agent),
            agent: Agent::with_cores(identity, file, network, cores)
                .map_err(|error| anyhow!(error))?,
            disk,
            runner: RefCell::default(),
        }))
    }

    /// Kills, freezes and restarts one agent when the scenario says so.
    pub(super) async fn interrupt(
        &self,
        backends: &Rc<Backends>,
        number: usize,
    ) -> anyhow::Result<()> {
        let (scenario, clock) = (&backends.stage.scenario, backends.clock.get());
        for (during, how) in scenario.interruptions(Process::Agent, number) {
            clock.reach(during.start).await;
            let process = self.agents.borrow()[number]
                .clone()
                .context("the agent does not run")?;
            if how == Interruption::Freeze {
                process.halt();
                process.run_from(clock, during.end);
                continue;
            }
            self.agents.borrow_mut()[number] = None;
            let disk = process.disk.clone();
            spawn_local(async move {
                if how == Interruption::Restart {
                    process.agent.leave();
                    clock.reach(during.start + DRAINS_FOR).await;
                }
                process.halt();
            });
            clock.reach(during.end.min(scenario.end)).await;
            let next = self.start_agent(backends, "agent", number, disk)?;
            next.run_from(clock, clock.now());
            self.agents.borrow_mut()[number] = Some(next);
        }
        Ok(())
    }
}
