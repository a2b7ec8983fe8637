//! How a service's requests are routed among its regions: computed when a plan arrives or
//! becomes stale, and swapped as a whole.

use breaker_core::{
    Mix, PopId, Steering, Timestamp, Version,
    plan::{OriginPlan, bands::Bands},
    steering::{Drill, DrillState, Fault},
};

use crate::admit::backend::{Backend, BackendIndex};
use std::sync::Arc;

/// The routing of one service. Swapped as a whole when something changes.
#[derive(Debug, Clone, PartialEq)]
pub struct RegionRouting {
    /// The choice of regions for requests.
    pub course: Strategy,
    /// The decision behind it; zero if there is none.
    pub version: Version,
    /// The demand's mix of priorities: of agents with this order of regions if they have a
    /// plan, else of all.
    pub mix: Mix,
    /// The drill that runs here.
    pub drill: Option<Injection>,
}

/// The choice of regions for requests.
#[derive(Debug, Clone, PartialEq)]
pub enum Strategy {
    /// There is no plan: the first of these that takes it.
    InOrder(Box<[usize]>),
    /// Regions as planned.
    Planned(Bands),
    /// The plan is stale: the home region first, the others within their last shares.
    Stale {
        /// The first region that is not drained.
        home: usize,
        /// The shares of all regions.
        bands: Bands,
    },
}

/// A drill's effect on this agent.
#[derive(Debug, Clone, PartialEq)]
pub struct Injection {
    /// The drill's.
    pub id: String,
    /// The backend whose requests it affects.
    pub backend: BackendIndex,
    /// The fault of affected requests.
    pub fault: Fault,
    /// The share of affected requests, 0 to 1.
    pub share: f64,
    /// When it ends by itself.
    pub until: Timestamp,
}

/// Inputs of a way.
#[derive(Debug)]
pub struct Directions<'a> {
    /// The service's decision; `None` if none ever came.
    pub steering: Option<&'a Steering>,
    /// It is recent enough to apply.
    pub fresh: bool,
    /// This agent's POP.
    pub pop: &'a PopId,
    /// The service's backends in this POP's order.
    pub regions: &'a [Arc<Backend>],
    /// Now.
    pub now: Timestamp,
}

impl RegionRouting {
    /// The routing without a decision: this many regions in order.
    pub fn in_order(regions: usize) -> Self {
        Self {
            course: Strategy::InOrder((0..regions).collect()),
            version: Version::default(),
            mix: Mix::default(),
            drill: None,
        }
    }

    /// Chooses the way for these inputs.
    pub fn of(directions: &Directions<'_>) -> Self {
        let Some(steering) = directions.steering else {
            return Self::in_order(directions.regions.len());
        };
        Self {
            course: directions.course(steering),
            version: steering.version,
            mix: directions
                .plan(steering)
                .map_or(steering.mix, |plan| plan.mix),
            drill: steering
                .drill
                .as_ref()
                .and_then(|drill| directions.injection(drill)),
        }
    }

    /// Whether it may send requests to the region at this place.
    pub(crate) fn uses(&self, at: usize) -> bool {
        match &self.course {
            Strategy::InOrder(order) => order.contains(&at),
            Strategy::Planned(bands) | Strategy::Stale { bands, .. } => {
                let band = &bands.regions()[at];
                band.share + band.headroom > 0.0
            }
        }
    }

    /// The origin's plan, and whether it is fresh.
    pub fn plan(&self) -> Option<(&Bands, bool)> {
        match &self.course {
            Strategy::InOrder(_) => None,
            Strategy::Planned(bands) => Some((bands, true)),
            Strategy::Stale { bands, .. } => Some((bands, false)),
        }
    }
}

impl Directions<'_> {
    fn course(&self, steering: &Steering) -> Strategy {
        let order = self.undrained(steering);
        let Some(plan) = self.plan(steering) else {
            return Strategy::InOrder(order.into());
        };
        let parts = plan.shares.iter().zip(&plan.headrooms);
        let bands = Bands::new(parts.map(|(share, headroom)| (*share, *headroom)));
        match order.first() {
            Some(home) if !self.fresh => Strategy::Stale {
                home: *home,
                bands: bands.stale(*home),
            },
            _ => Strategy::Planned(bands),
        }
    }

    /// The plan for agents with this order of regions.
    fn plan<'s>(&self, steering: &'s Steering) -> Option<&'s OriginPlan> {
        let mine = || self.regions.iter().map(|backend| backend.name.region());
        let origins = steering.plan.iter().flat_map(|plan| &plan.origins);
        let mut origins = origins.filter(|(order, plan)| {
            let named = order.iter().map(|region| region.as_str());
            plan.shares.len() == order.len() && named.eq(mine())
        });
        origins.next().map(|(_, plan)| plan)
    }

    /// The regions that are not drained; all of them if every one is.
    fn undrained(&self, steering: &Steering) -> Vec<usize> {
        let drained = |at: &usize| steering.is_drained(self.regions[*at].name.region(), self.now);
        let all = 0..self.regions.len();
        let left: Vec<usize> = all.clone().filter(|at| !drained(at)).collect();
        if left.is_empty() { all.collect() } else { left }
    }

    fn injection(&self, drill: &Drill) -> Option<Injection> {
        let here = drill.pops.is_empty() || drill.pops.contains(self.pop);
        let runs = drill.state == DrillState::Running && self.now < drill.ends;
        let backend = self.regions.iter().find(|b| b.name == drill.backend)?;
        (here && runs).then(|| Injection {
            id: drill.id.clone(),
            backend: backend.index,
            fault: drill.fault,
            share: drill.share,
            until: drill.ends,
        })
    }
}
