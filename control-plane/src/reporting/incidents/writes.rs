//! Describes what is wrong with a service's writes, and the next step. This module does no I/O.

use rampmeter_api::v1::{WriteRegionStatus, WriteState};

use super::facts::{BackendFacts, State};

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
