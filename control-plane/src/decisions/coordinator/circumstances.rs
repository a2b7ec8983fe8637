//! The facts about the whole fleet that all evaluations of a round share.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use fleet_rules::{AgentId, PopId, report_requests::pace};
use tokio::time::Instant;

use super::{CALM, HOT};
use crate::{decisions::DecisionContext, state::config::ActiveConfig, store::ReplicaId};

/// How often a backend or service without traffic is evaluated. With thousands of backends, the interval is
/// `IDLE_FOR_EACH` times their number, up to `LONGEST_IDLE`.
pub(super) const IDLE: Duration = Duration::from_secs(10);
const IDLE_FOR_EACH: Duration = Duration::from_millis(3);
const LONGEST_IDLE: Duration = Duration::from_mins(1);

#[derive(Debug, Clone)]
pub(super) struct Circumstances {
    /// The interval between evaluations of a backend or service without traffic.
    pub(super) idle: Duration,
    /// The regular interval between evaluations of a backend or service with a problem.
    pub(super) hot: Duration,
    /// The number of connected agents in each POP.
    pub(super) population: Arc<BTreeMap<PopId, u32>>,
    population_at: Option<Instant>,
    /// For each other replica, the share of its agents that have since moved to this replica.
    pub(super) moved: Arc<BTreeMap<ReplicaId, f64>>,
    moved_at: Instant,
}

impl Circumstances {
    pub(super) fn new() -> Self {
        Self {
            idle: IDLE,
            hot: HOT,
            population: Arc::default(),
            population_at: None,
            moved: Arc::default(),
            moved_at: Instant::now(),
        }
    }

    pub(super) fn count_backends(&mut self, fleet: &ActiveConfig) {
        let backends = u32::try_from(fleet.backends().count()).unwrap_or(u32::MAX);
        self.idle = (IDLE_FOR_EACH * backends).clamp(IDLE, LONGEST_IDLE);
    }

    /// Counts the agents again if that is due. `hot` is the number of backends and services with a problem.
    pub(super) fn update(&mut self, ctx: &DecisionContext, hot: usize) {
        self.hot = pace::hot_evaluations(hot);
        if self.population_at.is_none_or(|at| at.elapsed() >= CALM) {
            self.population_at = Some(Instant::now());
            self.population = Arc::new(ctx.peers.population());
        }
        if self.moved_at.elapsed() >= HOT {
            self.moved_at = Instant::now();
            let is_here = |agent: &AgentId| ctx.sessions.get(agent).is_some();
            self.moved = Arc::new(ctx.peers.moved(&ctx.name, is_here, ctx.clock.now()));
        }
    }

    /// Returns the fraction of agents that are in the POPs selected by `which`. Only agents in the
    /// POPs selected by `of` are considered.
    pub(super) fn share(&self, of: impl Fn(&PopId) -> bool, which: impl Fn(&PopId) -> bool) -> f64 {
        let all = self.population.iter().filter(|(pop, _)| of(pop));
        let (part, all) = all.fold((0, 0), |(part, all), (pop, agents)| {
            (part + if which(pop) { *agents } else { 0 }, all + agents)
        });
        f64::from(part) / f64::from(all.max(1))
    }
}
