//! Compares a service's requests by route and method, so that a rollout notices the loss of a small
//! part of the traffic, such as all writes.
//!
//! Exports and WebSockets often share a route and method with ordinary reads. A route's requests are
//! therefore divided further: WebSocket handshakes form one group, and a hash of the path chooses the
//! group of any other request. The hash needs no agreement among agents, and clients cannot add
//! groups by inventing paths.

mod case;
mod established;
mod outcomes;
mod rule;
mod tracker;

use std::{collections::BTreeMap, time::Duration};

pub(super) use self::rule::RouteEvaluator;
pub use self::{
    outcomes::{Outcome, Outcomes},
    tracker::RouteTracker,
};
use super::Effect;
use crate::traffic::Method;

/// The number of groups into which a hash divides the paths of one route and method.
const PATH_GROUPS: u8 = 32;

/// The maximum number of groups that are compared for one service.
const MAX_GROUPS: usize = 4096;

/// Some of the requests with one method on one route.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RequestGroup {
    /// The key of the route that the active fleet file chooses.
    pub route: u64,
    /// The requests' method.
    pub method: Method,
    /// The number of a group of paths, [`Self::WEBSOCKETS`] or [`Self::ANY_PATH`].
    pub part: u8,
}

impl RequestGroup {
    /// The part for WebSocket handshakes.
    pub const WEBSOCKETS: u8 = PATH_GROUPS;
    /// The part for all other requests, in a report that has no room for the groups of paths.
    pub const ANY_PATH: u8 = PATH_GROUPS + 1;

    /// Returns the group with the given part.
    pub fn new(route: u64, method: Method, part: u8) -> Self {
        Self {
            route,
            method,
            part: part.min(Self::ANY_PATH),
        }
    }

    /// Returns the part for a request that is not a WebSocket handshake. `url` is the hash of its
    /// method and its path without identifiers.
    pub fn part_of(url: u64) -> u8 {
        (url >> (u64::BITS - PATH_GROUPS.ilog2())) as u8
    }
}

/// The outcomes of one group of requests. An agent reports its own as if it had the new fleet file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct GroupEvidence {
    /// The outcomes in the stage at the agents that have the new fleet file.
    pub staged: Outcomes,
    /// The outcomes at those agents before they got the file.
    pub before: Outcomes,
    /// The last outcome at each of those agents before it got the file.
    pub just_before: Outcomes,
    /// The outcomes in the stage at the agents without the new fleet file.
    pub others: Outcomes,
    /// The outcomes at those agents before the stage.
    pub others_before: Outcomes,
}

impl GroupEvidence {
    fn merge(&mut self, other: &Self) {
        self.staged.merge(&other.staged);
        self.before.merge(&other.before);
        self.just_before.merge(&other.just_before);
        self.others.merge(&other.others);
        self.others_before.merge(&other.others_before);
    }

    /// Returns the outcomes before the stage at all agents.
    fn baseline(&self) -> Outcomes {
        let mut all = self.before.clone();
        all.merge(&self.others_before);
        all
    }

    /// Returns all outcomes with the old fleet file.
    fn with_old_file(&self) -> Outcomes {
        let mut all = self.baseline();
        all.merge(&self.others);
        all
    }
}

/// The outcomes of one service's requests, by group.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteEvidence(BTreeMap<RequestGroup, GroupEvidence>);

impl RouteEvidence {
    /// Returns the groups that have had requests.
    pub fn groups(&self) -> impl Iterator<Item = (RequestGroup, &GroupEvidence)> {
        self.0.iter().map(|(group, evidence)| (*group, evidence))
    }

    fn entry(&mut self, group: RequestGroup) -> Option<&mut GroupEvidence> {
        let has_room = self.0.len() < MAX_GROUPS || self.0.contains_key(&group);
        has_room.then(|| self.0.entry(group).or_default())
    }

    /// Adds the outcomes of one group.
    pub fn add(&mut self, group: RequestGroup, evidence: &GroupEvidence) {
        if let Some(own) = self.entry(group) {
            own.merge(evidence);
        }
    }

    /// Adds the outcomes of all groups in `other`.
    pub(super) fn merge(&mut self, other: &Self) {
        for (group, evidence) in other.groups() {
            self.add(group, evidence);
        }
    }

    /// Adds the report of an agent without the new fleet file.
    pub(super) fn merge_as_others(&mut self, report: &Self) {
        for (group, evidence) in report.groups() {
            if let Some(own) = self.entry(group) {
                own.others.merge(&evidence.staged);
                own.others_before.merge(&evidence.before);
            }
        }
    }

    /// Extends the stage with the outcomes of a `later` period, and keeps the original baseline.
    pub fn extend(&mut self, later: &Self) {
        for (group, evidence) in later.groups() {
            if let Some(own) = self.entry(group) {
                own.staged.merge(&evidence.staged);
                own.others.merge(&evidence.others);
            }
        }
    }

    /// Returns these outcomes with the baseline of the last stage before the commit. Once a fleet
    /// file is active, the agents' own baselines include its effects.
    #[must_use]
    pub fn with_baseline(&self, last_stage: &Self) -> Self {
        let baselines = last_stage.groups().map(|(group, evidence)| {
            let baseline = GroupEvidence {
                before: evidence.baseline(),
                ..GroupEvidence::default()
            };
            (group, baseline)
        });
        let mut all = Self(baselines.collect());
        all.extend(self);
        all
    }

    /// Returns these outcomes with the groups of paths added up, which needs less room.
    #[must_use]
    pub fn without_paths(&self) -> Self {
        self.regrouped(|group| match group.part {
            RequestGroup::WEBSOCKETS => group,
            _ => RequestGroup::new(group.route, group.method, RequestGroup::ANY_PATH),
        })
    }

    fn regrouped(&self, into: impl Fn(RequestGroup) -> RequestGroup) -> Self {
        let mut all = Self::default();
        for (group, evidence) in self.groups() {
            all.add(into(group), evidence);
        }
        all
    }
}

/// What the two fleet files say about the requests of one of the old file's routes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RouteChange {
    /// The route's conditions, for messages.
    pub name: String,
    /// The responses that the agent could not send for this route with the old file.
    pub impossible_before: Vec<Effect>,
    /// The timeout that the new file may apply to the route's requests, if it is shorter than before.
    pub shorter_timeout: Option<Duration>,
}
