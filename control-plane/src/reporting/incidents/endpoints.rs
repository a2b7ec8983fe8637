//! Names the endpoints behind an incident. Endpoints that are treated alike share one cause, so that
//! the loss of a zone takes one sentence.

use std::{collections::BTreeMap, time::Duration};

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Timestamp,
    endpoints::fleet::{Scope, Spared},
    rules::Exception,
    text::some_of,
};
use rampmeter_api::v1::{EndpointRow, EndpointState};

use super::causes::{Cause, Effect};
use crate::{
    decisions::{
        DecisionContext,
        ejections::{self, Faulty},
    },
    reporting::traffic::Reader,
    state::config::ActiveConfig,
};

/// The time that the fleet gets to eject an outlier before the outlier is reported as not ejected.
const DECIDED_WITHIN: Duration = Duration::from_secs(3);

/// How long an outlier that the fleet has not ejected is remembered. Agents eject it on their own,
/// so it has no new faults for a while although it is still broken.
const REMEMBERED_FOR: Duration = Duration::from_mins(2);

/// The outliers of one backend that the fleet has not ejected, with the times at which they were
/// first found.
#[derive(Debug, Default)]
pub(super) struct Endpoints(BTreeMap<u64, (Faulty, Timestamp)>);

impl Endpoints {
    /// Returns the causes among a backend's endpoints.
    pub(super) fn causes(
        &mut self,
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        name: &BackendName,
        service: &Service,
    ) -> Vec<Cause> {
        let now = ctx.clock.now();
        let has_recovered = |one: &Faulty| ejections::has_recovered(ctx, name, &one.outlier);
        let found = ejections::faulty(ctx, name, service, now);
        let faulty = self.update(found, has_recovered, now);
        let fails_checks = service.health_check.is_some()
            && ctx.snapshots.get(name).is_some_and(|seen| {
                let mut views = seen.figures.endpoints.iter();
                views.any(|view| view.unhealthy > 0)
            });
        if faulty.is_empty() && !fails_checks {
            return Vec::new();
        }
        describe(name, &faulty, &Reader::new(ctx, fleet).endpoints(name))
    }

    /// Takes in the endpoints that are faulty now, and returns those to report.
    pub(super) fn update(
        &mut self,
        found: Vec<Faulty>,
        has_recovered: impl Fn(&Faulty) -> bool,
        now: Timestamp,
    ) -> Vec<Faulty> {
        self.0.retain(|_, (one, _)| {
            now.since(one.outlier.at) < REMEMBERED_FOR && !has_recovered(one)
        });
        let mut reported = Vec::new();
        for one in found {
            let known = self.0.remove(&one.outlier.key);
            if one.ejection.is_ok() {
                reported.push(one);
            } else {
                let first = known.map_or(now, |(_, first)| first);
                self.0.insert(one.outlier.key, (one, first));
            }
        }
        let spared = self.0.values();
        let spared = spared.filter(|(_, first)| now.since(*first) >= DECIDED_WITHIN);
        reported.extend(spared.map(|(one, _)| one.clone()));
        reported
    }
}

/// Describes the faulty endpoints, and the `rows` that fail their health checks. Drained endpoints
/// are left out, because an operator has already dealt with them.
pub(super) fn describe(name: &BackendName, faulty: &[Faulty], rows: &[EndpointRow]) -> Vec<Cause> {
    let by_address = BTreeMap::from_iter(rows.iter().map(|row| (&row.address, row)));
    let row = |one: &Faulty| by_address.get(&one.address).copied();
    let mut groups = BTreeMap::<_, Vec<&Faulty>>::new();
    for one in faulty {
        let state = row(one).map(EndpointRow::state);
        if !matches!(
            state,
            Some(EndpointState::Drained | EndpointState::Unhealthy)
        ) {
            let treatment = one.ejection.as_ref().map(location).map_err(|why| *why);
            groups.entry(treatment).or_default().push(one);
        }
    }
    let causes = groups.into_iter().map(|(treatment, group)| {
        let first = group[0];
        let addresses = Vec::from_iter(group.iter().map(|one| one.address.as_str()));
        let subject = Subject { name, addresses };
        let evidence = ejections::evidence(&first.outlier);
        match treatment {
            Ok(location) => Cause {
                avoided_since: (group.iter().map(|one| one.outlier.at).max()).unwrap_or_default(),
                ..subject.ejected(&evidence, &location, first.serves_others)
            },
            Err(why) => {
                let can_drain = row(first).is_some_and(|row| row.endpoint.ends_with(&row.address));
                subject.spared(&evidence, why, can_drain)
            }
        }
    });
    let mut causes = Vec::from_iter(causes);
    let unhealthy = rows.iter();
    let unhealthy = Vec::from_iter(unhealthy.filter(|row| row.state() == EndpointState::Unhealthy));
    // A backend without a healthy endpoint has an outage instead.
    if let Some(first) = unhealthy.first().filter(|_| unhealthy.len() < rows.len()) {
        let addresses = Vec::from_iter(unhealthy.iter().map(|row| row.address.as_str()));
        causes.push(Subject { name, addresses }.unhealthy(&first.detail));
    }
    causes
}

fn location(scope: &Scope) -> String {
    match scope.pops.len() {
        _ if scope.is_everywhere => "for the whole fleet".to_owned(),
        1 => format!("for the POP {}", some_of(&scope.pops)),
        _ => format!("for the POPs {}", some_of(&scope.pops)),
    }
}

/// One or more endpoints of a backend.
struct Subject<'a> {
    name: &'a BackendName,
    addresses: Vec<&'a str>,
}

impl Subject<'_> {
    /// Starts a cause. `state` is an adjective, and `evidence` is about the first endpoint.
    fn cause(&self, state: &str, evidence: &str) -> Cause {
        let (name, count, first) = (self.name, self.addresses.len(), self.addresses[0]);
        let mut cause = Cause::default();
        cause.named.backend = name.to_string();
        if count == 1 {
            first.clone_into(&mut cause.named.endpoint);
            cause.headline = format!("endpoint {first} is {state}");
            cause.named.summary = format!("endpoint {first} of {name} {evidence}");
            cause.advice = format!("Check the logs of {first}, and restart or replace it");
        } else {
            let some = some_of(&self.addresses);
            cause.headline = format!("{count} endpoints are {state}");
            cause.named.summary = format!(
                "{count} endpoints of {name} are {state} ({some}); for example, {first} {evidence}"
            );
            cause.advice = format!(
                "Find what these endpoints share, such as a zone or a version, in `rampctl endpoints {name}`"
            );
        }
        cause
    }

    fn pronoun(&self) -> &'static str {
        if self.addresses.len() == 1 {
            "it"
        } else {
            "them"
        }
    }

    fn ejected(&self, evidence: &str, location: &str, serves_others: bool) -> Cause {
        let (mut cause, it) = (self.cause("ejected", evidence), self.pronoun());
        cause.mitigation = format!(
            "Rampmeter has ejected {it} {location}, and brings {it} back when trial requests succeed."
        );
        if serves_others {
            let first = self.addresses[0];
            cause.advice =
                format!("Check the network path to {first}, because other POPs are served there");
        }
        cause
    }

    fn spared(&self, evidence: &str, why: Spared, can_drain: bool) -> Cause {
        let (mut cause, it) = (self.cause("faulty", evidence), self.pronoun());
        let name = self.name;
        let reason = match why {
            Spared::Disabled => ", because `ejection.consecutive_failures` is 0".to_owned(),
            Spared::By(exception @ (Exception::MaxEjection | Exception::Needed)) => {
                format!(", because {}", exception.description())
            }
            Spared::By(exception) => format!(
                " for the fleet, because {}. Each agent decides for itself",
                exception.description()
            ),
            Spared::Undecided => " for the fleet. Each agent decides for itself".to_owned(),
        };
        cause.mitigation = format!("Rampmeter has not ejected {it}{reason}.");
        cause.effect = Effect::Slight;
        match (why, &self.addresses[..]) {
            (Spared::By(Exception::MaxEjection | Exception::Needed), _) => {
                cause.advice = format!("Repair {it}, or add healthy instances to {name}");
            }
            (Spared::Disabled, [address]) if can_drain => {
                cause.advice = format!(
                    "Check its logs, and take it out with `rampctl endpoint drain {address} --for 1h --reason …`"
                );
            }
            _ => {}
        }
        cause
    }

    fn unhealthy(&self, detail: &str) -> Cause {
        let mut cause = self.cause("unhealthy", &format!("is unhealthy {detail}"));
        let it = self.pronoun();
        cause.mitigation = format!("Rampmeter avoids {it} until the health checks pass.");
        cause
    }
}
