//! Describes idle backends for `rampctl status`, `rampctl survive` and the dashboard.

use fleet_config::model::Service;
use fleet_rules::{BackendName, Timestamp, standby::Reachability, text::span};
use rampmeter_api::{convert::timestamp, v1};

use super::{Findings, Standbys, idle::IdleBackend};
use crate::state::problem::Problem;

/// The maximum number of a backend's unreachable endpoints that are named.
const NAMED: usize = 5;

impl Standbys {
    /// Returns the idle backends, the unreachable ones first.
    pub(crate) fn list(&self) -> Vec<v1::Standby> {
        let findings = self.findings.lock();
        let all = findings.idle.iter();
        let mut all = Vec::from_iter(all.map(|(name, backend)| findings.describe(name, backend)));
        all.sort_by_key(|one| {
            let has_no_fault = one.unreachable_endpoints.is_empty();
            (one.unreachable_time.is_none(), has_no_fault)
        });
        all
    }

    /// Returns a sentence for each idle backend that has unreachable endpoints, or that some POP
    /// cannot reach. The unreachable backends come first.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let findings = self.findings.lock();
        let mut faulty = Vec::from_iter(findings.idle.iter().filter(|(_, backend)| {
            findings.failing(backend).next().is_some() || findings.broken_path(backend).is_some()
        }));
        faulty.sort_by_key(|(name, _)| !findings.unreachable.contains_key(*name));
        let problems = faulty.into_iter().map(|(name, backend)| Problem {
            text: findings.describe(name, backend).summary,
            name: name.to_string(),
            minor: backend.is_standby,
        });
        problems.collect()
    }

    /// Adds to the prediction for the loss of the region `lost` which of the service's other regions
    /// are unreachable, and when those and any idle destinations last served a request.
    pub(crate) fn annotate(&self, prediction: &mut v1::Prediction, service: &Service, lost: &str) {
        if prediction.fate() == v1::Fate::Unaffected {
            return;
        }
        let findings = self.findings.lock();
        for (region, backend) in &service.backends {
            let idle = findings.idle.get(&backend.name);
            let Some(idle) = idle.filter(|_| region.as_str() != lost) else {
                continue;
            };
            let served = last_served(idle, findings.updated);
            let mut destinations = prediction.destinations.iter();
            if findings.unreachable.contains_key(&backend.name) {
                prediction.summary += &format!("; {region} is unreachable, and {served}");
            } else if destinations.any(|to| to.region == region.as_str()) {
                prediction.summary += &match findings.broken_path(idle) {
                    Some(path) => format!("; {region} {path}, and {served}"),
                    None => format!("; {region} {served}"),
                };
            }
        }
    }
}

impl Findings {
    /// Names the POPs in which agents cannot connect to any of a backend's endpoints. That changes no
    /// decision, because other POPs can connect or have not been heard, but it may break a failover.
    fn broken_path(&self, backend: &IdleBackend) -> Option<String> {
        let (endpoint, id) = backend.checks.first()?;
        let first = self.verdicts.get(id)?;
        let fails_all = |pop: &&String| {
            let mut verdicts = backend.checks.iter().map(|(_, id)| self.verdicts.get(id));
            verdicts.all(|verdict| verdict.is_some_and(|of| of.failed_pops.contains(pop)))
        };
        let pops = first.failed_pops.iter().filter(fails_all);
        let pops = Vec::from_iter(pops.map(String::as_str)).join(" and in ");
        let error = &first.error;
        (!pops.is_empty())
            .then(|| format!("cannot be reached by an agent in {pops} ({endpoint}: {error})"))
    }

    fn describe(&self, name: &BackendName, backend: &IdleBackend) -> v1::Standby {
        let failing = Vec::from_iter(self.failing(backend));
        let (reachability, all) = (self.reachability(backend), backend.checks.len());
        let state = match (reachability, failing.first(), self.broken_path(backend)) {
            (Reachability::Unreachable, Some((endpoint, error)), _) => {
                format!("is unreachable ({endpoint}: {error})")
            }
            (_, Some((endpoint, error)), _) => format!(
                "is unreachable at {} of {all} endpoints ({endpoint}: {error})",
                failing.len()
            ),
            (_, None, Some(path)) => path,
            (Reachability::Reachable, ..) => "accepts connections".to_owned(),
            _ if all == 0 => "is not checked".to_owned(),
            _ => "has not been checked by enough agents".to_owned(),
        };
        let mut standby = v1::Standby {
            backend: name.to_string(),
            ..Default::default()
        };
        standby.set_reachability(match reachability {
            Reachability::Reachable => v1::Reachability::Reachable,
            Reachability::Unreachable => v1::Reachability::Unreachable,
            _ => v1::Reachability::Unspecified,
        });
        standby.not_checked = all == 0;
        standby.endpoints = all as u32;
        let named = failing.iter().take(NAMED);
        standby.unreachable_endpoints = named.map(|(url, _)| (*url).to_owned()).collect();
        standby.error = failing.first().map_or("", |(_, error)| *error).to_owned();
        standby.unreachable_time = self.unreachable.get(name).copied().map(timestamp);
        standby.last_served_time = backend.last_served.map(timestamp);
        standby.standby = backend.is_standby;
        let kind = if backend.is_standby {
            "standby"
        } else {
            "backend"
        };
        let served = last_served(backend, self.updated);
        standby.summary = format!("{kind} {name} {state}; it {served}");
        standby
    }
}

fn last_served(backend: &IdleBackend, now: Timestamp) -> String {
    match backend.last_served {
        Some(at) => format!("last served a request {} ago", span(now.since(at))),
        None => "has no served request on record".to_owned(),
    }
}
