//! Implements the safety checks that stop an operator from turning a service off by accident. The
//! service's state is read from the store before each change, so that the checks never use stale
//! data.

use std::collections::{BTreeMap, BTreeSet};

use fleet_rules::{
    BackendName, BreakerPolicy, Mode, Timestamp,
    breaker::StateName,
    ids::{RegionName, ServiceName},
};
use tonic::Status;

use crate::{
    decisions::{
        commit::{BackendRecord, ServiceRecord},
        write_regions,
    },
    grpc_errors,
    plane::Plane,
    state::{config::ActiveConfig, store_calls},
    store::SyncRequest,
};

/// The maximum number of services whose state is read in one store call, so that the call does not
/// time out.
const CHUNK: usize = 1000;

/// Rejects a change that takes a write region out of traffic without moving its writes, unless the
/// operator overrides this check with `break_glass`. Returns whether `break_glass` was needed. `doing`
/// describes the change in the error message, such as "forcing it open".
pub(super) fn may_reject_writes(
    plane: &Plane,
    fleet: &ActiveConfig,
    name: &BackendName,
    doing: &str,
    break_glass: bool,
) -> Result<bool, Status> {
    let is_write_region = write_regions::is_write_region(plane, fleet, name);
    if !is_write_region || break_glass {
        return Ok(is_write_region);
    }
    let (service, region) = (name.service(), name.region());
    let message = format!(
        "{region} is the write region of {service}: {doing} rejects the service's writes. Move them \
         first with `rampctl primary`, or set failover.interchangeable: true if any region can \
         serve any request."
    );
    Err(needs_break_glass("WRITE_REGION", &message))
}

fn needs_break_glass(reason: &str, problem: &str) -> Status {
    let message = format!("{problem} To do it anyway, set break_glass (rampctl: --break-glass)");
    grpc_errors::overridable(reason, problem, message)
}

/// One service's failover plan, drains, drill and breakers, freshly read from the store so that an
/// operator's change can be checked for safety.
pub(super) struct StoredService<'a> {
    pub(super) policy: &'a BreakerPolicy,
    pub(super) known: ServiceRecord,
    backends: BTreeMap<RegionName, BackendRecord>,
    /// The regions whose backends are idle and accept no connections.
    unreachable: BTreeSet<RegionName>,
}

impl<'a> StoredService<'a> {
    /// Reads the state of the service that the backend `name` belongs to.
    pub(super) async fn of_backend(
        plane: &Plane,
        fleet: &'a ActiveConfig,
        name: &BackendName,
    ) -> Result<Self, Status> {
        let service = fleet.file.services.get_key_value(name.service());
        let (service, _) = service.ok_or_else(grpc_errors::no_config)?;
        Self::of_service(plane, fleet, service).await
    }

    /// Reads one service's state from the store.
    pub(super) async fn of_service(
        plane: &Plane,
        fleet: &'a ActiveConfig,
        service: &ServiceName,
    ) -> Result<Self, Status> {
        let standings = Self::of_services(plane, fleet, &[service]).await?;
        standings.into_iter().next().ok_or_else(|| {
            tracing::error!(%service, "the store returned no record for a requested service");
            Status::internal("the store returned no record for this service")
        })
    }

    /// Reads the state of several services from the store.
    pub(super) async fn of_services(
        plane: &Plane,
        fleet: &'a ActiveConfig,
        services: &[&ServiceName],
    ) -> Result<Vec<Self>, Status> {
        let mut standings = Vec::new();
        for chunk in services.chunks(CHUNK) {
            let configured = chunk.iter().filter_map(|s| fleet.file.services.get(*s));
            let backends = configured.flat_map(|service| service.backends.values());
            let request = SyncRequest {
                read: backends.map(|backend| backend.name.clone()).collect(),
                services: chunk.iter().copied().cloned().collect(),
                ..SyncRequest::default()
            };
            let reply = store_calls::sync(plane, request).await;
            let reply = reply.map_err(|e| grpc_errors::of_store(&e))?;
            let mut known = BTreeMap::new();
            for state in reply.backends {
                known.insert(state.name.clone(), BackendRecord::of(state));
            }
            for state in reply.services {
                let Some(service) = fleet.file.services.get(&state.name) else {
                    continue;
                };
                let regions = service.backends.iter();
                let unreachable = regions
                    .clone()
                    .filter(|(_, b)| plane.standbys.is_unreachable(&b.name));
                let known = regions
                    .filter_map(|(region, b)| Some((region.clone(), known.remove(&b.name)?)));
                standings.push(Self {
                    policy: &service.breaker,
                    backends: known.collect(),
                    unreachable: unreachable.map(|(region, _)| region.clone()).collect(),
                    known: ServiceRecord::of(state),
                });
            }
        }
        Ok(standings)
    }

    /// Returns the stored record of the service's backend in `region`.
    pub(super) fn backend(&self, region: &str) -> Result<BackendRecord, Status> {
        self.backends.get(region).cloned().ok_or_else(|| {
            tracing::error!(service = %self.known.name, region, "the store has no readable record for this backend");
            Status::failed_precondition(
                "this control plane cannot read the backend's record, which a newer version \
                 wrote: use a control plane of that version",
            )
        })
    }

    /// Returns whether the service has a region other than `region` that admits requests, meaning
    /// that it is not drained and its breaker is not open. An unreachable region does not count, unless
    /// `region` is unreachable too, so that nothing is lost.
    fn others_admitted(&self, region: &str, now: Timestamp) -> bool {
        let others = self.backends.iter().filter(|(r, _)| r.as_str() != region);
        others.into_iter().any(|(other, known)| {
            let drained = self.known.steering.drains.get(other);
            let drained = drained.is_some_and(|drain| drain.expires > now);
            let is_worse = self.unreachable.contains(other) && !self.unreachable.contains(region);
            !drained && !is_worse && known.breaker.admission(self.policy, None, now) > 0.0
        })
    }

    /// Returns a warning if draining `region` may cause requests to be rejected, because even the
    /// best of the service's remaining regions admits only part of its requests.
    pub(super) fn others_ramp(&self, region: &str, now: Timestamp) -> Option<String> {
        let others = self.backends.iter().filter(|(other, _)| {
            let drain = self.known.steering.drains.get(*other);
            other.as_str() != region && drain.is_none_or(|drain| drain.expires <= now)
        });
        let admitted = others.map(|(other, known)| {
            let admission = known.breaker.admission(self.policy, None, now);
            (admission, other)
        });
        let (admission, other) = admitted.max_by(|a, b| a.0.total_cmp(&b.0))?;
        (admission > 0.0 && admission < 0.99).then(|| {
            format!(
                "{}: {other} admits only {:.0} % of its requests now, and the rest may be rejected",
                self.known.name,
                admission * 100.0
            )
        })
    }

    /// Rejects a change that would take the service's last region out of traffic, unless the
    /// operator overrides this check with `break_glass`. Returns whether `break_glass` was needed.
    /// `doing` describes the change in the error message, such as "draining it".
    pub(super) fn may_lose(
        &self,
        region: &str,
        doing: &str,
        break_glass: bool,
        now: Timestamp,
    ) -> Result<bool, Status> {
        if self.others_admitted(region, now) {
            return Ok(false);
        }
        if break_glass {
            return Ok(true);
        }
        let service = &self.known.name;
        let message = format!(
            "{region} is the last region of {service} that admits requests{}: {doing} turns the \
             service off.",
            self.why_others_are_not(region, now)
        );
        Err(needs_break_glass("LAST_ADMITTED_REGION", &message))
    }

    /// Rejects a drill that would turn the service off, or that could be confused with a real
    /// failure. The second check is needed because ending a drill closes the backend's breaker,
    /// which would be wrong if the backend had really failed.
    pub(super) fn may_drill(&self, region: &str, now: Timestamp) -> Result<(), Status> {
        let service = &self.known.name;
        if let Some(drill) = self.known.steering.running_drill() {
            let message = format!(
                "{service} already has a running drill, {} on {} by {}, for another {:.0} s \
                 ({}): stop it first, or wait",
                drill.id,
                drill.backend,
                drill.actor,
                now.until(drill.ends).as_secs_f64(),
                drill.reason
            );
            return Err(grpc_errors::precondition("DRILL_RUNS", message));
        }
        if !self.others_admitted(region, now) {
            let message = format!(
                "{region} is the last region of {service} that admits requests{}: a drill there \
                 would turn the service off",
                self.why_others_are_not(region, now)
            );
            return Err(grpc_errors::precondition("LAST_ADMITTED_REGION", message));
        }
        let drain = self.known.steering.drains.get(region);
        if let Some(drain) = drain.filter(|drain| drain.expires > now) {
            let message = format!(
                "{region} is drained for {service} by {} ({}), so it has no requests for a drill \
                 to fail",
                drain.actor, drain.reason
            );
            return Err(grpc_errors::precondition("DRAINED", message));
        }
        let breaker = self.backend(region)?.breaker;
        if let Some(over) = breaker.over.as_ref().filter(|over| over.expires > now) {
            let message = format!(
                "{service}/{region} has an override by {} for another {:.0} s ({}): clear it first",
                over.actor,
                now.until(over.expires).as_secs_f64(),
                over.reason
            );
            return Err(grpc_errors::precondition("OVERRIDDEN", message));
        }
        let mut circuits = breaker.circuits();
        let open = circuits.find(|(_, circuit)| circuit.state() != StateName::Closed);
        let Some((pop, circuit)) = open else {
            return Ok(());
        };
        let location = pop.map(|pop| format!(" at {pop}")).unwrap_or_default();
        let message = format!(
            "{service}/{region} is {}{location}: a drill can only start while the breaker is CLOSED",
            circuit.state().as_str()
        );
        Err(grpc_errors::precondition("NOT_CLOSED", message))
    }

    /// Explains why the service's regions other than `region` admit no requests, such as " (us-west
    /// is drained by ada, eu-west is OPEN)". Returns an empty string if the service has no other
    /// region.
    fn why_others_are_not(&self, region: &str, now: Timestamp) -> String {
        let others = self.backends.iter().filter(|(r, _)| r.as_str() != region);
        let whys = others.map(|(other, known)| {
            let drain = self.known.steering.drains.get(other);
            match (drain.filter(|d| d.expires > now), &known.breaker.over) {
                (Some(drain), _) => format!("{other} is drained by {}", drain.actor),
                (None, Some(over)) if over.mode == Mode::ForcedOpen => {
                    format!("{other} is forced open by {}", over.actor)
                }
                (None, _) if self.unreachable.contains(other) => {
                    format!("{other} accepts no connections")
                }
                (None, _) => {
                    let state = known.breaker.fleet.state().as_str();
                    format!("{other} is {state}")
                }
            }
        });
        match whys.collect::<Vec<_>>().join(", ") {
            whys if whys.is_empty() => whys,
            whys => format!(" ({whys})"),
        }
    }

    /// Rejects forcing a drained region's breaker closed, because the override and the drain would
    /// contradict each other.
    pub(super) fn may_force_closed(&self, region: &str, now: Timestamp) -> Result<(), Status> {
        let drain = self.known.steering.drains.get(region);
        let Some(drain) = drain.filter(|drain| drain.expires > now) else {
            return Ok(());
        };
        let message = format!(
            "{region} is drained for {} by {} for another {:.0} s ({}): clear the drain first",
            self.known.name,
            drain.actor,
            now.until(drain.expires).as_secs_f64(),
            drain.reason
        );
        Err(grpc_errors::precondition("CONTRADICTS_DRAIN", message))
    }

    /// Rejects draining a region whose breaker an operator has forced closed.
    pub(super) fn may_drain(&self, region: &str, now: Timestamp) -> Result<(), Status> {
        let over = self.backend(region)?.breaker.over;
        let contradicts = |over: &fleet_rules::breaker::Override| {
            over.mode == Mode::ForcedClosed && over.expires > now
        };
        let Some(over) = over.filter(contradicts) else {
            return Ok(());
        };
        let message = format!(
            "{}/{region} is forced closed by {} for another {:.0} s ({}): clear the override first",
            self.known.name,
            over.actor,
            now.until(over.expires).as_secs_f64(),
            over.reason
        );
        Err(grpc_errors::precondition("CONTRADICTS_OVERRIDE", message))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use fleet_rules::{Breaker, Circuit, Ramp};

    use super::*;
    use crate::store::{BackendState, Record, ServiceState};

    const NOW: Timestamp = Timestamp::from_millis(100_000);

    fn region(name: &str, ramp: Option<Ramp>) -> (RegionName, BackendRecord) {
        let breaker = Breaker {
            fleet: Circuit::Closed {
                since: NOW,
                ramp,
                trips: 1,
                last_open: Duration::ZERO,
                served: Duration::ZERO,
                served_at: NOW,
            },
            ..Breaker::new(1, NOW)
        };
        let state = BackendState {
            name: BackendName::parse(&format!("pay/{name}")).expect("a name"),
            epoch: 1,
            version: None,
            record: Some(Record {
                breaker,
                last_transition: Bytes::new(),
            }),
        };
        let name = RegionName::new(name).expect("a name");
        (name, BackendRecord::of(state))
    }

    fn standing(policy: &BreakerPolicy, west: Option<Ramp>) -> StoredService<'_> {
        let state = ServiceState {
            name: ServiceName::new("pay").expect("a name"),
            epoch: 1,
            version: None,
            record: None,
        };
        StoredService {
            policy,
            known: ServiceRecord::of(state),
            backends: [region("east", None), region("west", west)].into(),
            unreachable: BTreeSet::new(),
        }
    }

    #[test]
    fn a_drain_that_leaves_a_ramping_region_has_a_warning() {
        let policy = BreakerPolicy::default();
        let ramp = Ramp {
            from: 0.1,
            from_at: NOW - Duration::from_secs(3),
            duration: Duration::from_secs(30),
        };
        let standing = standing(&policy, Some(ramp));
        let warning = standing.others_ramp("east", NOW).expect("west ramps");
        assert!(
            warning.starts_with("pay: west admits only 20 % of its requests now"),
            "{warning}"
        );
        assert_eq!(standing.others_ramp("west", NOW), None);
    }

    #[test]
    fn drains_and_drills_do_not_count_on_an_unreachable_standby() {
        let policy = BreakerPolicy::default();
        let mut standing = standing(&policy, None);
        let [east, west] = ["east", "west"].map(|name| RegionName::new(name).unwrap());
        standing.unreachable.insert(west);
        let refusal = standing.may_lose("east", "it", false, NOW).unwrap_err();
        assert!(refusal.message().contains("(west accepts no connections)"));
        assert!(standing.may_drill("east", NOW).is_err());
        assert!(standing.may_lose("east", "it", true, NOW).unwrap());
        assert!(!standing.may_lose("west", "it", false, NOW).unwrap());
        standing.unreachable.insert(east);
        assert!(!standing.may_lose("east", "it", false, NOW).unwrap());
    }
}
