//! Follows the fleet's write regions: holds writes during a switch, confirms the switch, and
//! collects the results of role checks.
//!
//! An agent merges the decisions as replicas do, so it never returns to an earlier write region,
//! whatever a replica has lost. Without a control plane, it keeps the one that it has.

mod state;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use fleet_config::Kind;
use fleet_rules::{BackendName, Timestamp, ids::ServiceName};
use rampmeter_api::v1;
use tokio::sync::Notify;

pub(super) use self::state::WriteState;
use self::state::{Inputs, Knowledge};
use crate::{
    admit::backend::WRITES_END_WITHIN, config::configuration::ConfigSource, fleet::control::Control,
};

/// How long a new agent holds writes while it looks for a replica that has its store. The write region
/// may have moved while the agent was stopped, and no switch waits for an agent that the store lacks.
const ASKS_FOR: Duration = Duration::from_secs(4);

/// What this agent knows about the fleet's write regions.
#[derive(Debug, Default)]
pub(crate) struct WriteRegions {
    decisions: BTreeMap<String, v1::WriteRegion>,
    /// The services whose decision has a running switch.
    switching: BTreeSet<String>,
    /// The services for which this agent holds a move that the control plane has lost.
    unknown_moves: BTreeSet<String>,
    /// The services whose role check the fleet runs for this agent.
    checked_by_fleet: BTreeSet<String>,
    /// The services whose role check this agent runs for the fleet, with its latest results.
    checked_for_fleet: BTreeMap<String, Option<v1::RoleClaims>>,
    /// Whether a control plane has sent its decisions since this agent started.
    is_informed: bool,
    /// Where the fleet file comes from, unless it is the fleet's own.
    file: Option<Knowledge>,
    /// The time from which the decisions of the state directory or of a replica without its store
    /// apply.
    stops_asking_at: Option<Timestamp>,
    /// Whether the process that this one has replaced still serves requests. It hears of no switch.
    has_predecessor: bool,
    reported: v1::WriteRegionsReport,
    has_news: bool,
    /// The number of changes to `decisions`, and how many of them the state directory has been
    /// given. The second is `None` without a state directory.
    changes: u64,
    saved: Option<u64>,
    /// Wakes the task that saves the decisions.
    pub(crate) unsaved: Arc<Notify>,
}

impl WriteRegions {
    fn merge(&mut self, decision: v1::WriteRegion) {
        let service = decision.service.clone();
        let own = self.decisions.entry(service.clone()).or_default();
        own.service.clone_from(&service);
        self.changes += u64::from(own.join(decision));
        if own.running_switch().is_some() {
            self.switching.insert(service);
        } else {
            self.switching.remove(&service);
        }
    }

    /// Returns the decisions for the state directory, with a number for [`Self::note_saved`].
    pub(crate) fn for_saving(&self) -> (u64, v1::WriteRegions) {
        let list = v1::WriteRegions {
            decisions: self.decisions.values().cloned().collect(),
            ..Default::default()
        };
        (self.changes, list)
    }

    /// Records that saving has been tried. A full disk must not block the fleet's switch.
    pub(crate) fn note_saved(&mut self, changes: u64) {
        self.saved = Some(changes);
    }

    /// Returns a problem for `rampctl status` if the control plane has lost a move.
    pub(crate) fn problem(&self) -> Option<String> {
        let service = self.unknown_moves.first()?;
        Some(format!(
            "this agent follows a move of the writes of {service} that the control plane has \
             lost: repeat it with `rampctl primary {service} REGION`"
        ))
    }
}

impl Control {
    /// Merges the control plane's decisions, and takes its results and assignments of role checks.
    pub fn take_write_regions(&mut self, list: v1::WriteRegions, now: Timestamp) {
        let known = &mut self.write_regions;
        let before = known.changes;
        known.unknown_moves.clear();
        for decision in list.decisions {
            let own = known.decisions.get(&decision.service);
            if own.is_some_and(|own| own.term() > 0 && decision.term() == 0) {
                known.unknown_moves.insert(decision.service.clone());
            }
            known.merge(decision);
        }
        if known.changes != before {
            known.unsaved.notify_one();
        }
        let mut results = std::mem::take(&mut known.checked_for_fleet);
        for service in list.checked_services {
            let result = results.remove(&service).flatten();
            known.checked_for_fleet.insert(service, result);
        }
        known.has_news = true;
        let listed = list.claims.iter().map(|claims| claims.service.clone());
        let were_checked = std::mem::replace(&mut known.checked_by_fleet, listed.collect());
        // Nothing would ever replace an old result at an agent that cannot run the check.
        for service in were_checked.iter().filter(|_| self.kind != Kind::Gateway) {
            if let Some(state) = self.services.get_mut(service.as_str()) {
                state.writes.forget_claims();
            }
        }
        for claims in list.claims {
            if let Some(state) = self.services.get_mut(claims.service.as_str()) {
                state.writes.take_fleet_claims(claims);
            }
        }
        self.follow_all_write_regions(now);
    }

    /// Restores the decisions in the state directory, which may have none.
    pub(crate) fn restore_write_regions(&mut self, saved: v1::WriteRegions, now: Timestamp) {
        let has_decisions = !(saved.decisions.is_empty() && self.decisions.is_empty());
        let known = &mut self.write_regions;
        known.stops_asking_at = has_decisions.then(|| now + ASKS_FOR);
        saved.decisions.into_iter().for_each(|one| known.merge(one));
        known.saved = Some(known.changes);
    }

    /// Records the source of the fleet file that is about to become active.
    pub(super) fn note_file_source(&mut self, source: ConfigSource) {
        self.write_regions.file = match source {
            ConfigSource::File if self.bootstrap.is_replaced() => Some(Knowledge::OwnFile),
            ConfigSource::File | ConfigSource::None => Some(Knowledge::BootstrapFile),
            ConfigSource::ControlPlane | ConfigSource::Disk => None,
        };
    }

    /// Records that a replica has sent all of its decisions.
    pub(super) fn note_all_decisions(&mut self, now: Timestamp) {
        if self.status.store_unavailable {
            (self.write_regions.stops_asking_at).get_or_insert(now + ASKS_FOR);
        } else {
            self.note_informed(now);
        }
    }

    fn note_informed(&mut self, now: Timestamp) {
        if !std::mem::replace(&mut self.write_regions.is_informed, true) {
            self.follow_all_write_regions(now);
        }
    }

    /// Forgets what belonged to a stream that has closed. This agent then runs every role check.
    pub(super) fn disconnect_write_regions(&mut self) {
        let known = &mut self.write_regions;
        known.checked_by_fleet.clear();
        known.checked_for_fleet.clear();
        known.reported = v1::WriteRegionsReport::default();
    }

    /// Records whether the process that this one has replaced is still draining. No switch is
    /// confirmed until it has finished.
    pub const fn note_predecessor(&mut self, is_draining: bool) {
        self.write_regions.has_predecessor = is_draining;
    }

    /// Returns the services whose role check this agent must run now.
    pub fn role_checks(&self) -> BTreeSet<ServiceName> {
        let known = &self.write_regions;
        let services = self.services.iter().filter(|(name, state)| {
            state.writes.has_role_check()
                && (known.checked_for_fleet.contains_key(name.as_str())
                    || !known.checked_by_fleet.contains(name.as_str()))
        });
        services.map(|(name, _)| name.clone()).collect()
    }

    /// Records the result of a role check that this agent has run.
    pub fn take_role_result(&mut self, claims: v1::RoleClaims, now: Timestamp) {
        let known = &mut self.write_regions;
        if let Some(result) = known.checked_for_fleet.get_mut(&claims.service)
            && result.as_ref() != Some(&claims)
        {
            *result = Some(claims.clone());
            known.has_news = true;
        }
        if !known.checked_by_fleet.contains(&claims.service)
            && let Some(state) = self.services.get_mut(claims.service.as_str())
        {
            let name = state.service.name.clone();
            state.writes.take_own_claims(claims);
            self.follow_write_region(&name, now);
        }
        self.report_write_regions(now);
    }

    /// Does the periodic work: confirms switches, and ends a restarted agent's wait.
    pub(super) fn watch_write_regions(&mut self, now: Timestamp) {
        let known = &mut self.write_regions;
        if !known.is_informed && known.stops_asking_at.is_some_and(|at| at <= now) {
            self.note_informed(now);
        }
        self.report_write_regions(now);
    }

    fn follow_all_write_regions(&mut self, now: Timestamp) {
        for name in Vec::from_iter(self.services.keys().cloned()) {
            self.follow_write_region(&name, now);
        }
        self.report_write_regions(now);
    }

    fn follow_write_region(&mut self, name: &ServiceName, now: Timestamp) {
        if self.set_write_gate(name, now) {
            self.steer(name, now);
            let regions = self.services.get(name).map(|state| &state.service.regions);
            let backends = regions.into_iter().flatten().map(|one| one.name.clone());
            for backend in Vec::<BackendName>::from_iter(backends) {
                self.refresh(&backend, now);
            }
        }
    }

    /// Tells a service's requests where its writes go. Returns whether that has changed.
    pub(super) fn set_write_gate(&mut self, name: &ServiceName, now: Timestamp) -> bool {
        let known = &self.write_regions;
        let Some(state) = self.services.get_mut(name) else {
            return false;
        };
        let knowledge = known.file.unwrap_or(if known.is_informed {
            Knowledge::Fleet
        } else {
            Knowledge::Awaited
        });
        let service = &state.service;
        let order = Vec::from_iter(service.regions.iter().map(|one| one.name.region()));
        let inputs = Inputs {
            order: &order,
            decision: known.decisions.get(name.as_str()),
            steering: self.steerings.get(name.as_str()).map(|held| &held.decision),
            knowledge,
            checks_roles: self.kind == Kind::Gateway,
        };
        let (at, closed_until) = state.writes.update(&inputs, now);
        let (gate, region) = (&service.write_gate, at.map(|at| &service.regions[at]));
        let before = gate.region();
        let setting = state.writes.interchangeable();
        if !gate.set(setting, region.map(|one| one.index), closed_until) {
            return false;
        }
        let has_moved = before.is_some() && before != gate.region();
        if let Some(region) = region.filter(|_| has_moved) {
            tracing::info!(service = %name, region = region.name.region(), "the write region has moved");
            // The region has had no writes that could close a local breaker from an earlier outage.
            if let Some(backend) = self.backends.get_mut(&region.name) {
                backend.forget_evidence(now);
            }
        }
        if let Some(home) = service.home_of_reads() {
            for backend in &service.regions {
                if let Some(state) = self.backends.get_mut(&backend.name) {
                    state.limit_settings.is_standby = backend.index != home.index;
                }
            }
        }
        for backend in &service.regions {
            backend.shared.queue.wake_all();
        }
        true
    }

    /// Tells the control plane about new confirmations and results of role checks.
    fn report_write_regions(&mut self, now: Timestamp) {
        let known = &self.write_regions;
        let is_due = known.has_news || !known.switching.is_empty();
        let Some(link) = self.link.as_ref().filter(|_| is_due) else {
            return;
        };
        // An agent that confirmed and then restarted must not have forgotten the switch.
        let is_saved = known.saved.is_none_or(|saved| saved == known.changes);
        let confirmations = known.switching.iter().filter_map(|service| {
            let term = known.decisions.get(service)?.running_switch()?.term();
            let confirmation = v1::SwitchConfirmation {
                service: service.clone(),
                term,
            };
            let stands = known.reported.confirmations.contains(&confirmation);
            (stands || (is_saved && self.has_finished_writes(service, now))).then_some(confirmation)
        });
        let report = v1::WriteRegionsReport {
            confirmations: confirmations.collect(),
            claims: known
                .checked_for_fleet
                .values()
                .flatten()
                .cloned()
                .collect(),
        };
        if report == known.reported || link.write_regions(report.clone()) {
            self.write_regions.reported = report;
            self.write_regions.has_news = false;
        }
    }

    /// Returns whether a switch need not wait for this agent's writes. Those in a region that is
    /// down may hang for long, so they count as finished once its streams have been closed.
    fn has_finished_writes(&self, service: &str, now: Timestamp) -> bool {
        self.services.get(service).is_none_or(|state| {
            let service = &state.service;
            let is_quiet = service.writes_in_flight() == 0 && !self.write_regions.has_predecessor;
            let are_hanging = state.writes.held_for(now) > WRITES_END_WITHIN
                && service.write_region().is_some_and(|one| one.is_shut());
            is_quiet || are_hanging
        })
    }
}
