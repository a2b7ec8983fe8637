//! How a service's requests are routed among its regions: computed when a plan arrives or
//! becomes stale, and swapped as a whole.

pub use breaker_core::plan::strategy::Strategy;
use breaker_core::{
    Mix, PopId, Steering, Timestamp, Version,
    plan::bands::Bands,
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

/// Inputs of a routing.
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

    /// Chooses the routing for these inputs.
    pub fn of(directions: &Directions<'_>) -> Self {
        let Some(steering) = directions.steering else {
            return Self::in_order(directions.regions.len());
        };
        let regions = Vec::from_iter(
            directions
                .regions
                .iter()
                .map(|backend| backend.name.region()),
        );
        Self {
            course: steering.strategy(&regions, directions.fresh, directions.now),
            version: steering.version,
            mix: steering
                .origin_plan(&regions)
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
