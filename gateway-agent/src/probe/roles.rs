//! Runs role checks, which ask each region of a service whether it accepts writes.
//!
//! Every interval starts a round in each region. Rounds may overlap, and each result is passed on as
//! it arrives, so a server that hangs delays neither the next round nor another region.

mod claim;
mod round;
mod servers;

use std::collections::BTreeMap;

use agent_core::fleet::drive::Shared;
use fleet_rules::ids::{RegionName, ServiceName};
use futures_util::{StreamExt, stream::FuturesUnordered};
use rampmeter_api::v1;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, sleep_until},
};

use self::{
    claim::{Claim, Stance},
    servers::{Server, Servers},
};
use crate::config::host::SharedHost;

/// The tasks that run this agent's role checks, one per service. Dropping this value stops them.
#[derive(Default)]
pub(super) struct Checks {
    tasks: JoinSet<()>,
    running: BTreeMap<ServiceName, AbortHandle>,
}

impl Checks {
    /// Starts and stops tasks to match the services that this agent must check now.
    pub(super) fn follow(&mut self, control: &Shared, host: &SharedHost) {
        while self.tasks.try_join_next().is_some() {}
        let wanted = control.lock().role_checks();
        self.running.retain(|service, task| {
            if !wanted.contains(service) {
                task.abort();
            }
            wanted.contains(service) && !task.is_finished()
        });
        for service in wanted {
            self.running.entry(service).or_insert_with_key(|service| {
                let (shared, host) = (control.clone(), host.clone());
                let control = control.clone();
                let report = move |claims| {
                    let mut control = control.lock();
                    let now = control.clock.now();
                    control.take_role_result(claims, now);
                };
                self.tasks
                    .spawn_local(repeat(shared, host, service.clone(), report))
            });
        }
    }
}

/// Checks a service's regions for as long as it has a role check. Each round reads the settings
/// anew, so that a change of the fleet file does not forget who claims the role.
pub(crate) async fn repeat(
    control: Shared,
    host: SharedHost,
    service: ServiceName,
    report: impl Fn(v1::RoleClaims),
) {
    let mut servers = Servers::default();
    let mut claims = BTreeMap::<RegionName, Claim<Server>>::new();
    let mut rounds = FuturesUnordered::new();
    let mut has_reported = false;
    for is_first in std::iter::once(true).chain(std::iter::repeat(false)) {
        let snapshot = control.lock().table.load_full();
        let settings = snapshot.fleet().service(service.as_str());
        let Some(check) = &settings.role_check else {
            return;
        };
        let (next, fall) = (Instant::now() + check.interval, check.fall);
        let regions = servers.of(&control, settings, check);
        drop(snapshot);
        claims.retain(|region, _| regions.contains_key(region));
        for (region, all) in regions {
            let Some(round) = claims.entry(region.clone()).or_default().begin(&all) else {
                continue;
            };
            let limits = host.load().config.upstream;
            rounds.push(async move {
                let ask = async |server: &Server| server.ask(&limits).await;
                let outcome = round::run(&round, ask).await;
                (region, round, outcome)
            });
        }
        loop {
            let (region, round, outcome) = tokio::select! {
                biased;
                Some(ended) = rounds.next() => ended,
                () = sleep_until(next) => break,
            };
            let Some(claim) = claims.get_mut(&region) else {
                continue;
            };
            let before = claim.stance();
            let why = outcome.reason().to_owned();
            claim.end(&round, outcome, fall);
            if claim.stance() != before {
                log(&service, &region, claim.stance(), &why);
            }
            has_reported |= claim::are_known(claims.values().map(Claim::stance), !is_first);
            if has_reported {
                report(message(&service, &claims));
            }
        }
    }
}

fn message(service: &ServiceName, claims: &BTreeMap<RegionName, Claim<Server>>) -> v1::RoleClaims {
    let regions = |stance| {
        let found = claims.iter().filter(|(_, claim)| claim.stance() == stance);
        found.map(|(region, _)| region.to_string()).collect()
    };
    v1::RoleClaims {
        service: service.to_string(),
        claiming_regions: regions(Stance::Claims),
        denying_regions: regions(Stance::Denies),
    }
}

fn log(service: &ServiceName, region: &RegionName, stance: Stance, why: &str) {
    match stance {
        Stance::Claims => tracing::info!(%service, %region, "the region passes its role check"),
        Stance::Denies => {
            tracing::info!(%service, %region, why, "the region says that it accepts no writes");
        }
        Stance::Silent => {
            tracing::warn!(%service, %region, why, "the region does not respond to its role check");
        }
        Stance::Unknown => {}
    }
}
