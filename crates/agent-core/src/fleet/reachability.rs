//! Probes the regions while no control plane decides for this agent, because the same outage may
//! have taken a region down. Requests would show the loss too late or never: an agent may have
//! little traffic, and most agents send none to the lost region.
//!
//! A probe opens a TCP connection and sends nothing. The results have two uses:
//!
//! * A region that accepts no connection is lost, and the agent follows its contingency plans.
//! * A preferred backend that accepts no connection is avoided, even if the rest of its region
//!   works.
//!
//! Both require another region to be reachable. Otherwise this agent's own network is down.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use fleet_config::Endpoint;
use fleet_rules::{Timestamp, rules::Mechanism};
use futures_util::future::{join, join_all};
use tokio::{
    net::TcpStream,
    task::JoinSet,
    time::{Instant, sleep, timeout},
};

use crate::{
    addresses::TargetAddress,
    admit::service::Service,
    fleet::{control::Control, drive::Shared, guidance::Guidance},
};

/// How often the agent checks whether it has a control plane.
const POLL_LINK_EVERY: Duration = Duration::from_millis(200);
/// The pause between two rounds of probes.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// The time in which a connection must be accepted. It allows for one retransmission.
const CONNECT_WITHIN: Duration = Duration::from_millis(1500);
/// The maximum number of addresses that one probe tries.
const ADDRESSES: usize = 8;

/// The maximum number of services whose preferred backends are probed. The most recently used ones
/// are chosen, among those that had a request within `USED_FOR`.
const SERVICES: usize = 16;
const USED_FOR: Duration = Duration::from_secs(300);
/// The minimum time between two such choices, so that an unstable link causes few probes.
const CHOOSE_AGAIN_AFTER: Duration = Duration::from_secs(30);

type Targets = Vec<Arc<TargetAddress>>;

/// A service whose preferred backend is probed until it accepts a connection.
struct Suspect {
    service: Arc<Service>,
    has_failed: bool,
}

/// Keeps the lost regions and the avoided backends current. Runs until the future is dropped.
pub(super) async fn run(control: &Shared) -> ! {
    let mut was_guided = false;
    let mut suspects = Vec::new();
    let mut chosen_at = None::<Instant>;
    let mut due = Instant::now();
    loop {
        sleep(POLL_LINK_EVERY).await;
        let is_guided = control.lock().guidance() == Guidance::Guided;
        let is_newly_lost = std::mem::replace(&mut was_guided, is_guided) && !is_guided;
        if is_guided {
            suspects.clear();
            control.lock().set_lost_regions(BTreeSet::new());
            continue;
        }
        if is_newly_lost && chosen_at.is_none_or(|at| at.elapsed() >= CHOOSE_AGAIN_AFTER) {
            chosen_at = Some(Instant::now());
            suspects = control.lock().suspects();
        }
        if due <= Instant::now() {
            suspects = probe(control, suspects).await;
            due = Instant::now() + PROBE_EVERY;
        }
    }
}

/// Runs one round of probes and applies the results. Returns the suspects that still fail.
async fn probe(control: &Shared, suspects: Vec<Suspect>) -> Vec<Suspect> {
    let regions = control.lock().targets_by_region(&suspects);
    let (names, regions): (Vec<_>, Vec<_>) = regions.into_iter().unzip();
    let backends = suspects.iter().map(Suspect::targets);
    let (regions, backends) = join(
        join_all(regions.into_iter().map(accepts)),
        join_all(backends.map(accepts)),
    )
    .await;
    let mut reachable = BTreeSet::new();
    let mut lost = BTreeSet::new();
    for (name, accepted) in names.into_iter().zip(regions) {
        if accepted {
            reachable.insert(name);
        } else {
            lost.insert(name);
        }
    }

    let mut control = control.lock();
    if reachable.is_empty() || control.guidance() == Guidance::Guided {
        lost.clear();
    }
    control.set_lost_regions(lost);
    let now = control.clock.now();
    let results = suspects.into_iter().zip(backends);
    results
        .filter_map(|(suspect, accepted)| suspect.apply(accepted, &reachable, now))
        .collect()
}

impl Suspect {
    fn targets(&self) -> Targets {
        let preferred = &self.service.regions[0];
        preferred.shared.addresses.undrained().to_vec()
    }

    /// Starts, extends or ends the avoidance of the preferred backend. Returns the suspect if it
    /// needs another probe.
    fn apply(self, accepted: bool, reachable: &BTreeSet<String>, now: Timestamp) -> Option<Self> {
        let (preferred, others) = self.service.regions.split_first()?;
        let avoid = &preferred.shared.avoid;
        if accepted {
            if self.has_failed {
                avoid.end_resets(now);
            }
            return None;
        }
        let has_alternative = others
            .iter()
            .any(|other| reachable.contains(other.name.region()));
        if has_alternative && Mechanism::AvoidUnreachable.decides() && avoid.resets(now) {
            tracing::warn!(backend = %preferred.name, "backend accepts no connections; trying other regions first");
        }
        Some(Self {
            has_failed: true,
            ..self
        })
    }
}

/// Returns whether one of the targets accepts a connection in time. The targets are tried in random
/// order, so that no endpoint gets the whole fleet's probes.
async fn accepts(mut targets: Targets) -> bool {
    fastrand::shuffle(&mut targets);
    let attempts = targets.into_iter().take(ADDRESSES).map(connect).collect();
    let first = network::race(attempts, network::ATTEMPT_DELAY);
    matches!(timeout(CONNECT_WITHIN, first).await, Ok(Ok(())))
}

async fn connect(target: Arc<TargetAddress>) -> io::Result<()> {
    let endpoint = &target.endpoint;
    if let Some(mut task) = connect_simulated(endpoint) {
        return task.join_next().await.ok_or(io::ErrorKind::NotFound)??;
    }
    if let Some(address) = target.address {
        return TcpStream::connect(address).await.map(drop);
    }
    // A probe sends nothing, so it may use remembered addresses as soon as DNS is slow.
    let no_handshake = |_| std::future::ready(Ok(()));
    network::connect_verified(&endpoint.host, endpoint.port, no_handshake).await
}

/// In a simulation, connects in a local task, because the simulated network is not `Send`. Dropping
/// the result cancels the task.
fn connect_simulated(endpoint: &Endpoint) -> Option<JoinSet<io::Result<()>>> {
    let simulated = crate::simulation::network()?;
    let endpoint = endpoint.clone();
    let mut task = JoinSet::new();
    task.spawn_local(async move { simulated.connect(&endpoint).await.map(drop) });
    Some(task)
}

impl Control {
    /// Chooses the most recently used services that have several regions.
    fn suspects(&self) -> Vec<Suspect> {
        let now = self.clock.now();
        let last_used = |service: &Arc<Service>| {
            let [preferred, _, ..] = &*service.regions else {
                return None;
            };
            let used = self.backends.get(&preferred.name)?.last_wanted()?;
            (now.since(used) < USED_FOR).then(|| (used, service.clone()))
        };
        let services = self.services.values().map(|state| &state.service);
        let mut in_use = Vec::from_iter(services.filter_map(last_used));
        in_use.sort_by_key(|(used, _)| std::cmp::Reverse(*used));
        let suspect = |(_, service)| Suspect {
            service,
            has_failed: false,
        };
        in_use.into_iter().take(SERVICES).map(suspect).collect()
    }

    /// Returns the addresses in each region of the suspects, and of the other services that have
    /// demand and could fail over.
    fn targets_by_region(&self, suspects: &[Suspect]) -> BTreeMap<String, Targets> {
        let mut targets = BTreeMap::<_, Targets>::new();
        for (name, state) in &self.services {
            let plan = self
                .steerings
                .get(name.as_str())
                .and_then(|held| held.decision.plan.as_ref());
            let is_wanted = plan.is_some_and(|plan| plan.demand() > 0.0)
                || suspects.iter().any(|suspect| suspect.service.name == *name);
            if state.service.regions.len() < 2 || !is_wanted {
                continue;
            }
            for backend in &state.service.regions {
                let of_region = targets.entry(backend.name.region().to_owned()).or_default();
                of_region.extend_from_slice(&backend.shared.addresses.undrained());
            }
        }
        targets.retain(|_, addresses| !addresses.is_empty());
        targets
    }
}
