//! Captures the current state of a service, reduced to the facts that its incident needs.

use std::time::Duration;

use fleet_config::model::Service;
use fleet_rules::{
    BackendName, Mode, Timestamp, breaker::StateName, ids::ServiceName, incident::rejections_matter,
};
use rampmeter_api::v1::{WriteRegionStatus, WriteState};

use super::causes::{Cause, Effect};
use crate::{
    aggregation::{
        snapshots::{BackendSnapshot, services::ServiceSnapshot},
        statistics::SPAN,
        traffic::priorities::Outcomes,
    },
    decisions::{DecisionContext, write_regions},
    reporting::priorities,
    state::config::{self, ActiveConfig},
    store::CallerView,
};

/// The share of failed requests from which a backend or a service counts as failing. The alert
/// `RampmeterRequestsFail` uses the same share.
const NOTABLE: f64 = 0.05;

/// Fewer failed requests than this within [`SPAN`] are ordinary errors, even at a low-traffic service.
const FEWEST_REQUESTS: f64 = 3.0;

/// An ejected endpoint explains failed or slow requests for this long, because the requests that
/// hang there take time to end.
const EXPLAINS_FOR: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct Facts {
    /// The outcomes of the service's requests, per second over the last [`SPAN`].
    pub(super) rates: CallerView,
    /// The same by priority, while requests are not served.
    pub(super) priorities: Option<Outcomes>,
    pub(super) backends: Vec<BackendFacts>,
    pub(super) awaits_approval: bool,
    /// Whether a limit in the fleet file causes most of the rejections.
    pub(super) is_at_limit: bool,
    /// The configuration revision that last changed the service, and the time of that change.
    pub(super) last_change: Option<(u64, Timestamp)>,
    /// The endpoints, routes and status codes that are at fault, the worst first.
    pub(super) causes: Vec<Cause>,
    /// The service further down a chain of calls that makes this one fail or wait.
    pub(super) culprit: Option<ServiceName>,
    /// Where the writes go, if the service has a write region.
    pub(super) writes: Option<Writes>,
}

#[derive(Debug)]
pub(super) struct BackendFacts {
    pub(super) name: BackendName,
    pub(super) state: State,
    pub(super) is_slow: bool,
    /// Whether requests are lost while the backend is limited for being slow.
    pub(super) is_limited: bool,
    /// Whether the backend's demand is above normal.
    pub(super) is_in_demand: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum State {
    Up,
    /// The breaker is closed, but many requests fail.
    Failing,
    Recovering,
    /// The backend gets a share of its requests, because it responds with 503 or 429.
    Throttled,
    DownAtPops,
    Down,
    /// The backend is down, but the breaker's mode lets all requests through.
    DownUnprotected,
    /// An operator has drained the backend, or forced its breaker open.
    TakenOut,
    Drill,
}

impl State {
    /// Returns whether the backend cannot serve requests, whatever its endpoints and routes do.
    pub(super) fn is_out(self) -> bool {
        matches!(
            self,
            Self::Down | Self::DownUnprotected | Self::TakenOut | Self::Drill
        )
    }
}

impl Facts {
    pub(super) fn of(
        ctx: &DecisionContext,
        fleet: &ActiveConfig,
        name: &ServiceName,
        service: &Service,
        now: Timestamp,
    ) -> Self {
        let snapshots = &ctx.snapshots;
        let snapshot = snapshots.services.get(name.as_str()).unwrap_or_default();
        let rates = snapshot.figures.rates;
        let is_losing = rates.refused > 0.0 || rates.failed > NOTABLE * rates.succeeded;
        let names = || service.backends.values().map(|backend| &backend.name);
        let backends = names().filter_map(|name| {
            let seen = snapshots.get(name)?;
            let state = state(name, &seen, service, &snapshot, now);
            let is_used =
                !snapshot.figures.is_idle() && !matches!(state, State::Down | State::TakenOut);
            let is_throttled = seen.breaker.is_throttled_as_slow();
            let is_full = is_used && (is_throttled || ctx.concurrency_limits.is_reached(name));
            Some(BackendFacts {
                name: name.clone(),
                state,
                is_slow: is_full || (is_used && snapshots.is_slow(name, &seen, now)),
                is_limited: is_throttled || (is_full && is_losing),
                is_in_demand: snapshots.queue(name).is_in_demand,
            })
        });
        let at_limit = names().map(|name| ctx.statistics.diversions.refused_at_limit(name, now));
        Self {
            rates,
            priorities: is_losing
                .then(|| priorities::rates(ctx, name.as_str(), now))
                .flatten(),
            backends: backends.collect(),
            awaits_approval: snapshot.steering.proposed.is_some(),
            is_at_limit: rates.refused > 0.0 && at_limit.sum::<f64>() > rates.refused / 2.0,
            last_change: config::last_change(&ctx.config_locks, name.as_str()),
            causes: Vec::new(),
            culprit: None,
            writes: write_regions::status(ctx, fleet, name).map(|status| Writes {
                status,
                follow_role_check: service.role_check.is_some()
                    && !service.moves_only_by_approval(),
                has_idle_standbys: service.interchangeable.reads_follow_writes(),
            }),
        }
    }

    /// Adds the causes that are not just symptoms of a backend's outage, or of load shedding.
    pub(super) fn with_causes(mut self, mut causes: Vec<Cause>) -> Self {
        causes.retain(|Cause { named, .. }| {
            let is_route = named.status == 0 && !named.method.is_empty();
            let is_out = self
                .backends
                .iter()
                .any(|one| one.name.as_str() == named.backend && one.state.is_out());
            !(is_out || (is_route && self.is_rejecting()))
        });
        self.causes = causes;
        self
    }

    /// Returns the cause to act on first, unless a backend's state or its load is the likelier cause.
    pub(super) fn main_cause(&self, is_slow: bool, now: Timestamp) -> Option<&Cause> {
        let is_minor =
            |one: &BackendFacts| matches!(one.state, State::Up | State::Failing | State::TakenOut);
        self.causes.first().filter(|cause| match cause.effect {
            Effect::Severe if !self.is_unserved() => true,
            _ if self.is_rejecting() || !self.backends.iter().all(is_minor) => false,
            Effect::Avoided if self.is_unserved() || is_slow => {
                now.since(cause.avoided_since) < EXPLAINS_FOR
            }
            _ => true,
        })
    }

    /// Returns whether the service as a whole fails or rejects enough requests for an incident.
    pub(super) fn is_unserved(&self) -> bool {
        let rates = &self.rates;
        // A single request is evidence enough if the cause is known and nothing else succeeds.
        let serves_nothing = self.is_abnormal() && rates.failed + rates.refused > rates.succeeded;
        self.is_notable(rates.failed)
            || self.is_rejecting()
            || serves_nothing
            || self.has_no_region()
    }

    pub(super) fn is_rejecting(&self) -> bool {
        rejections_matter(self.rates.refused, self.requests())
    }

    pub(super) fn is_notable(&self, rate: f64) -> bool {
        self.share(rate) >= NOTABLE && (rate * SPAN.as_secs_f64()).round() >= FEWEST_REQUESTS
    }

    /// Returns whether a breaker or an operator restricts some backend's traffic.
    pub(super) fn is_abnormal(&self) -> bool {
        let mut states = self.backends.iter().map(|one| one.state);
        states.any(|state| !matches!(state, State::Up | State::Failing))
    }

    /// Returns the first backend that is in `state`.
    pub(super) fn find(&self, state: State) -> Option<&BackendName> {
        let found = self.backends.iter().find(|one| one.state == state);
        found.map(|one| &one.name)
    }

    /// Returns the first backend in `state` whose state can affect clients.
    pub(super) fn find_used(&self, state: State) -> Option<&BackendName> {
        let found = self.backends.iter().filter(|one| one.state == state);
        found
            .map(|one| &one.name)
            .find(|name| !self.is_idle_standby(name))
    }

    pub(super) fn is_write_region(&self, name: &BackendName) -> bool {
        self.writes
            .as_ref()
            .is_some_and(|writes| writes.go_to(name.region()))
    }

    /// Returns whether a backend would get no requests even if it were healthy.
    pub(super) fn is_idle_standby(&self, name: &BackendName) -> bool {
        self.writes
            .as_ref()
            .is_some_and(|writes| writes.has_idle_standbys)
            && !self.is_write_region(name)
    }

    /// Returns whether a backend is down and no other backend can take its requests.
    pub(super) fn has_no_region(&self) -> bool {
        let is_out = |one: &BackendFacts| matches!(one.state, State::Down | State::TakenOut);
        self.find(State::Down).is_some() && self.backends.iter().all(is_out)
    }

    /// Returns `rate` as a share of all the service's requests.
    pub(super) fn share(&self, rate: f64) -> f64 {
        rate / self.requests().max(f64::MIN_POSITIVE)
    }

    fn requests(&self) -> f64 {
        let rates = &self.rates;
        rates.succeeded + rates.failed + rates.refused + rates.over_quota
    }
}

fn state(
    name: &BackendName,
    seen: &BackendSnapshot,
    service: &Service,
    snapshot: &ServiceSnapshot,
    now: Timestamp,
) -> State {
    let breaker = &seen.breaker;
    let steering = &snapshot.steering;
    let is_failing = || {
        let counts = seen.figures.seen_since(now - SPAN).counts;
        (counts.failures + counts.overloads) as f64 > NOTABLE * counts.requests as f64
    };
    match breaker.mode(&service.breaker) {
        _ if steering
            .running_drill()
            .is_some_and(|drill| drill.backend == *name) =>
        {
            State::Drill
        }
        _ if steering.is_drained(name.region(), now) => State::TakenOut,
        Mode::ForcedOpen => State::TakenOut,
        Mode::Enforce if seen.is_down() => State::Down,
        _ if seen.is_down() => State::DownUnprotected,
        _ if breaker
            .pops
            .values()
            .any(|pop| pop.state() != StateName::Closed) =>
        {
            State::DownAtPops
        }
        _ if !breaker.is_steady() => State::Recovering,
        _ if breaker.throttle.is_some() && !breaker.slow => State::Throttled,
        _ if snapshot.figures.rates.failed > 0.0 && is_failing() => State::Failing,
        _ => State::Up,
    }
}

/// What an incident needs to know about a service that has a write region.
#[derive(Debug, Default)]
pub(super) struct Writes {
    pub(super) status: WriteRegionStatus,
    /// Whether a role check moves the writes without an approval.
    pub(super) follow_role_check: bool,
    /// Whether other regions get no requests while the write region is up.
    pub(super) has_idle_standbys: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// No agent runs the role check, so the writes could not follow the database.
    Unchecked,
    /// The writes are rejected.
    Waiting,
    /// Several regions say that they accept writes, so their data may diverge.
    Contested,
}

#[derive(Debug)]
pub(super) struct Fault {
    pub(super) kind: Kind,
    pub(super) summary: String,
    /// The next step, as a sentence.
    pub(super) advice: String,
}

impl Writes {
    pub(super) fn go_to(&self, region: &str) -> bool {
        self.status.regions.iter().any(|own| own == region)
    }

    pub(super) fn fault(&self, backends: &[BackendFacts]) -> Option<Fault> {
        let WriteRegionStatus {
            service, regions, ..
        } = &self.status;
        let own = regions.join(" and ");
        let claims = self.status.claims.as_ref();
        let claiming = claims.map_or(&[][..], |claims| &claims.claiming_regions);
        let (kind, summary, advice) = match self.status.state() {
            WriteState::Down => return Some(self.down(backends)),
            WriteState::NoRole if claiming.len() < 2 => {
                let why = format!("{own} fails its role check");
                let advice = match claiming {
                    [region] if !self.follow_role_check => {
                        format!(
                            "Run {}, because {region} is the primary now.",
                            self.command(region, &why)
                        )
                    }
                    _ if self.follow_role_check => "Make one region's database the primary; the \
                        writes then follow its role check."
                        .to_owned(),
                    _ => format!(
                        "Make one region's database the primary, and then run {}.",
                        self.command("REGION", &why)
                    ),
                };
                (Kind::Waiting, waiting(&why), advice)
            }
            WriteState::NoRole | WriteState::SeveralRoles => {
                let writes = if claiming.iter().any(|region| self.go_to(region)) {
                    format!("stay in {own}")
                } else {
                    "get 503".to_owned()
                };
                let summary = format!(
                    "{} each claim to be the primary, and the writes {writes}",
                    claiming.join(" and ")
                );
                let advice =
                    "Demote all databases but one at once, because their data can diverge.";
                (Kind::Contested, summary, advice.to_owned())
            }
            WriteState::RoleUnknown => {
                let advice = format!(
                    "Connect a gateway agent of the current version, because only those can make \
                     the writes of {service} follow its database."
                );
                (
                    Kind::Unchecked,
                    "no agent runs the role check".to_owned(),
                    advice,
                )
            }
            _ => return None,
        };
        Some(Fault {
            kind,
            summary,
            advice,
        })
    }

    fn down(&self, backends: &[BackendFacts]) -> Fault {
        let WriteRegionStatus {
            service,
            regions,
            proposed_region,
            ..
        } = &self.status;
        // A region that only fails its health checks still has a closed breaker.
        let own = backends.iter().filter(|one| self.go_to(one.name.region()));
        let mut own = own.filter(|one| one.state != State::Up || regions.len() == 1);
        let down = own
            .clone()
            .find(|one| one.state.is_out())
            .or_else(|| own.next());
        let region = down.map_or("a write region", |one| one.name.region());
        let backend = down.map_or("it", |one| one.name.as_str());
        let (why, remedy) = match down.map(|one| one.state) {
            Some(State::Drill) => ("is in a drill", format!("Stop the drill on {backend}")),
            Some(State::TakenOut) => (
                "is taken out of traffic",
                format!("End the drain or override of {backend}"),
            ),
            _ => ("is down", format!("Restore {backend}")),
        };
        let why = format!("{region} {why}");
        let mut standbys = backends.iter().filter(|one| !one.state.is_out());
        let target = match proposed_region.as_str() {
            "" => standbys.find_map(|one| Some(one.name.region()).filter(|to| *to != region)),
            proposed => Some(proposed),
        };
        let advice = match target {
            _ if down.is_some_and(|one| one.state == State::Drill) => format!("{remedy}."),
            None => format!("{remedy}, because no other region could take the writes."),
            Some(to) if self.follow_role_check => format!(
                "{remedy}, or promote the database in {to}; the writes then follow its role check."
            ),
            // `rampctl primary` would also move the writes of POPs whose write region is up.
            Some(to) if regions.len() > 1 && !proposed_region.is_empty() => format!(
                "{remedy}, or move its writes to {to} with `rampctl plan approve {service} \
                 --reason \"{why}\"`."
            ),
            Some(to) => format!(
                "{remedy}, or promote the database in {to} and run {}.",
                self.command(to, &why)
            ),
        };
        Fault {
            kind: Kind::Waiting,
            summary: waiting(&why),
            advice,
        }
    }

    fn command(&self, region: &str, reason: &str) -> String {
        let service = &self.status.service;
        format!("`rampctl primary {service} {region} --reason \"{reason}\"`")
    }
}

fn waiting(why: &str) -> String {
    format!("writes are waiting and get 503, because {why}")
}
