//! The kinds of gateway that are compared, and how to run a scenario through each one in virtual
//! time.

mod envoy;
pub(crate) mod links;
mod operator;
mod plain;
pub(crate) mod processes;
pub(crate) mod rampmeter;
mod steered;
pub(crate) mod store;
mod told;
mod upstream;

use std::{io, rc::Rc, sync::Arc};

use fleet_rules::rules::simulation;
use tokio::{
    runtime::{Builder, Runtime},
    task::LocalSet,
};

use crate::{
    log::Log,
    model::{
        Clock, Stage,
        backends::Backends,
        callers::{self, Run},
    },
    scenario::AgentKind,
};

/// The seconds between starting a fleet and its first request, which is enough for a thousand
/// agents to connect.
pub(crate) const LEAD: f64 = 4.0;

/// A kind of gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Side {
    Rampmeter,
    Plain,
    Envoy,
    Told,
}

impl Side {
    pub(crate) const ALL: [Self; 4] = [Self::Rampmeter, Self::Plain, Self::Envoy, Self::Told];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Rampmeter => "rampmeter",
            Self::Plain => "plain",
            Self::Envoy => "envoy",
            Self::Told => "told",
        }
    }

    /// Runs a scenario in virtual time on the current thread. The same scenario always gives the
    /// same result.
    pub(crate) fn simulate(self, stage: &Arc<Stage>, log: Option<&Log>) -> anyhow::Result<Run> {
        fastrand::seed(stage.scenario.seed);
        let runtime = paused_runtime()?;
        let (run, decisions) = simulation::watch(&stage.scenario.off, || {
            runtime.block_on(async {
                let clock = Clock::start(LEAD);
                let _logging = log.map(|log| log.record(clock));
                let backends = Backends::new(stage.clone(), clock);
                LocalSet::new().run_until(self.run(backends, log)).await
            })
        });
        Ok(Run { decisions, ..run? })
    }

    async fn run(self, backends: Rc<Backends>, log: Option<&Log>) -> anyhow::Result<Run> {
        if let Some(log) = log.filter(|_| self == Self::Rampmeter) {
            log.count_decisions(backends.clock.get());
        }
        match self {
            Self::Rampmeter if backends.stage.scenario.kind == AgentKind::Envoy => {
                callers::run(
                    &backends,
                    Rc::new(steered::envoy::Envoys::start(&backends).await?),
                )
                .await
            }
            Self::Rampmeter if backends.stage.scenario.kind == AgentKind::Haproxy => {
                callers::run(
                    &backends,
                    Rc::new(steered::haproxy::HaProxys::start(&backends).await?),
                )
                .await
            }
            Self::Rampmeter => {
                let fleet = rampmeter::Fleet::start(&backends).await?;
                if log.is_some() {
                    fleet.explain_at_times(&backends);
                }
                fleet.run(&backends).await
            }
            Self::Plain => callers::run(&backends, Rc::new(plain::Plain::new(&backends))).await,
            Self::Told => callers::run(&backends, Rc::new(told::Told::new(&backends))).await,
            Self::Envoy => callers::run(&backends, Rc::new(envoy::Envoy::new(&backends))).await,
        }
    }
}

/// Builds a tokio runtime with a paused clock, so that tasks run in virtual time.
pub(crate) fn paused_runtime() -> io::Result<Runtime> {
    Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        // Make all of the control plane's tasks run before the other tasks, regardless of the order
        // in which they woke.
        .event_interval(u32::MAX)
        .build()
}
