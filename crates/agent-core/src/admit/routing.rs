//! Describes how a service's requests are routed among its regions. The routing is computed when a
//! failover plan arrives or becomes stale, and is swapped in atomically, so that requests only have
//! to read it.

pub use fleet_rules::plan::strategy::Strategy;
use fleet_rules::{
    Mix, PopId, Steering, Timestamp, Version,
    plan::bands::Bands,
    steering::{Drill, DrillState, Fault},
};

use crate::admit::backend::{Backend, BackendIndex};
use std::sync::Arc;

/// How one service's requests are routed among its regions. The whole value is replaced when an
/// input changes.
#[derive(Debug, Clone, PartialEq)]
pub struct RegionRouting {
    /// The strategy for choosing a request's region.
    pub course: Strategy,
    /// The strategy for the requests that must use the write region, if the plan has one for that
    /// backend.
    pub in_write_region: Option<(BackendIndex, Strategy)>,
    /// The version of the control plane's decision from which this routing was computed, or zero if
    /// no decision has arrived.
    pub version: Version,
    /// The fraction of the service's requests that has each priority, which determines the
    /// priorities that are shed. Without a failover plan, the fractions cover the traffic of all
    /// agents. With a plan, they cover only the agents that prefer the regions in the same order as
    /// this agent.
    pub mix: Mix,
    /// The failure drill that currently makes this agent inject faults into the service's requests,
    /// if any.
    pub drill: Option<Injection>,
}

/// A running failure drill as this agent applies it: which fault to inject, into which requests,
/// and until when.
#[derive(Debug, Clone, PartialEq)]
pub struct Injection {
    /// The drill's ID.
    pub id: String,
    /// The backend whose requests the drill affects.
    pub backend: BackendIndex,
    /// The fault to inject into affected requests.
    pub fault: Fault,
    /// The share of the backend's requests into which the drill injects its fault, from 0 to 1.
    pub share: f64,
    /// When the failure drill expires and the agent stops injecting its fault.
    pub until: Timestamp,
}

/// The inputs from which a service's routing is computed.
#[derive(Debug)]
pub struct Directions<'a> {
    /// The control plane's routing decision for the service, or `None` if none was ever received.
    /// It holds the failover plan, the regions taken out of service (drains) and any
    /// fault-injection drill.
    pub steering: Option<&'a Steering>,
    /// Whether the control plane has confirmed its routing decision (`steering`) recently enough
    /// for the decision to count as up to date.
    pub fresh: bool,
    /// The point of presence (POP) in which this agent runs.
    pub pop: &'a PopId,
    /// The service's backends, in this POP's order of preference.
    pub regions: &'a [Arc<Backend>],
    /// The index of the write region, if reads follow the writes.
    pub home: Option<usize>,
    /// The current time.
    pub now: Timestamp,
}

impl RegionRouting {
    /// Returns the routing that applies until the control plane sends a decision. It tries all
    /// `regions` in this POP's order of preference.
    pub fn in_order(regions: usize) -> Self {
        Self {
            course: Strategy::InOrder((0..regions).collect()),
            in_write_region: None,
            version: Version::default(),
            mix: Mix::default(),
            drill: None,
        }
    }

    /// Computes how a service's requests are routed among its regions. The inputs are the control
    /// plane's failover plan, drained regions and fault-injection drill. If the control plane has
    /// sent no routing decision, the regions are tried in order of preference.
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
            in_write_region: directions.home.and_then(|at| {
                let course = steering.strategy_in_write_region(&regions, at);
                Some((
                    directions.regions[at].index,
                    course.filter(|_| directions.fresh)?,
                ))
            }),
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

    /// Returns this agent's failover plan, which divides requests among regions, and a flag that is
    /// `true` if the plan is up to date. Returns `None` if there is no plan and the regions are
    /// simply tried in order.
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
