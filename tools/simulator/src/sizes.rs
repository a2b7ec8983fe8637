//! Sends the same requests through fleets of different sizes. The number of agents and cores should
//! not change what clients get.

use std::{fmt, str::FromStr, sync::Arc};

use anyhow::Context;

use crate::{
    compare,
    gateways::Side,
    log::{Line, Log},
    model::Stage,
    scenario::{Scenario, calls::Caller},
};

/// The seconds after which a response counts as harm to its client, even if it is successful.
const HURTS_AFTER: f64 = 1.5;

/// The size of a fleet, written as in `12x16`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Size {
    agents: usize,
    cores: usize,
}

impl FromStr for Size {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (agents, cores) = text
            .split_once('x')
            .context("write a fleet as AGENTSxCORES, such as 12x16")?;
        let mut scenario = Scenario::default();
        scenario.set(&format!("agents={agents}"))?;
        scenario.set(&format!("cores={cores}"))?;
        Ok(Self {
            agents: scenario.agents,
            cores: scenario.cores,
        })
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&format!("{}x{}", self.agents, self.cores))
    }
}

/// What happened to the users' requests after the warm-up, and how often the fleet ejected.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Harm {
    pub(crate) requests: usize,
    pub(crate) failed: usize,
    /// The requests that failed or took longer than [`HURTS_AFTER`].
    pub(crate) hurt: usize,
    /// The attempts that were sent to an endpoint that was completely down.
    pub(crate) reached_dead: usize,
    /// The ejections that the control plane decided.
    pub(crate) ejections: usize,
}

impl Harm {
    /// Runs each scenario with a fleet of this size and kind, and adds up the harm.
    pub(crate) fn of(scenarios: &[Scenario], size: Size, side: Side) -> anyhow::Result<Self> {
        let resized = Vec::from_iter(scenarios.iter().map(|scenario| Scenario {
            agents: size.agents,
            cores: size.cores,
            pops: scenario.pops.min(size.agents),
            ..scenario.clone()
        }));
        let runs = compare::each(&resized, |scenario| Self::of_run(scenario, side), |_| {})?;
        let sum = |count: fn(&Self) -> usize| runs.iter().map(count).sum();
        Ok(Self {
            requests: sum(|run| run.requests),
            failed: sum(|run| run.failed),
            hurt: sum(|run| run.hurt),
            reached_dead: sum(|run| run.reached_dead),
            ejections: sum(|run| run.ejections),
        })
    }

    fn of_run(scenario: &Scenario, side: Side) -> anyhow::Result<Self> {
        let stage = Arc::new(Stage::new(scenario.clone()));
        let log = Log::default();
        let run = side.simulate(&stage, Some(&log))?;
        let mut harm = Self {
            reached_dead: run.reached_dead as usize,
            ejections: log.lines().iter().filter(|line| is_ejection(line)).count(),
            ..Self::default()
        };
        for (call, outcome) in stage.calls.iter().zip(&run.outcomes) {
            if call.caller == Caller::User && call.at >= scenario.warm {
                let has_failed = !outcome.answer.is_good();
                harm.requests += 1;
                harm.failed += usize::from(has_failed);
                harm.hurt += usize::from(has_failed || outcome.took > HURTS_AFTER);
            }
        }
        Ok(harm)
    }
}

fn is_ejection(line: &Line) -> bool {
    line.agent.is_none() && line.message.contains("is ejected") && !line.is_explanation()
}
