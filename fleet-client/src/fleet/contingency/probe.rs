//! Finds the lost regions while no control plane decides for this agent.
//!
//! Requests cannot show the loss, because most agents send none to that region. Each agent instead
//! opens a TCP connection to each region. A region is lost if none of several endpoints accepts a
//! connection, while another region does.

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    net::SocketAddr,
    time::Duration,
};

use futures_util::future::join_all;
use tokio::{
    net::TcpStream,
    time::{Instant, sleep, timeout},
};

use crate::{
    dice,
    fleet::{control::Control, drive::Shared},
};

/// How often the agent checks whether it has a control plane.
const POLL_LINK_EVERY: Duration = Duration::from_millis(200);
/// The pause between two probes of all regions.
const PROBE_EVERY: Duration = Duration::from_secs(2);
/// The time in which a region must accept a connection. It allows for one retransmission.
const CONNECT_WITHIN: Duration = Duration::from_millis(1500);
/// The maximum number of addresses that one probe of a region tries.
const ADDRESSES: usize = 8;

/// Keeps the set of lost regions current. Runs until the future is dropped.
pub(in crate::fleet) async fn run(control: &Shared) -> Infallible {
    if crate::simulation::network().is_some() {
        return std::future::pending().await;
    }
    let mut due = Instant::now();
    loop {
        sleep(POLL_LINK_EVERY).await;
        control.lock().note_silence();
        let mut lost = None;
        if !control.lock().is_guided() && due <= Instant::now() {
            let targets = control.lock().probe_targets();
            lost = Some(unreachable(targets).await);
            due = Instant::now() + PROBE_EVERY;
        }
        let mut control = control.lock();
        if control.is_guided() {
            control.set_lost_regions(BTreeSet::new());
        } else if let Some(lost) = lost {
            control.set_lost_regions(lost);
        }
    }
}

async fn unreachable(targets: BTreeMap<String, Vec<SocketAddr>>) -> BTreeSet<String> {
    let mut probes = Vec::new();
    for addresses in targets.values() {
        let attempts = addresses.iter().copied().map(TcpStream::connect).collect();
        probes.push(timeout(
            CONNECT_WITHIN,
            network::race(attempts, network::ATTEMPT_DELAY),
        ));
    }
    let results = join_all(probes).await;
    let regions = targets.len();
    let failed = targets
        .into_keys()
        .zip(results)
        .filter(|(_, result)| !matches!(result, Ok(Ok(_))));
    let lost = BTreeSet::from_iter(failed.map(|(region, _)| region));
    // If no region is reachable, this agent's own network is down.
    if lost.len() < regions {
        lost
    } else {
        BTreeSet::new()
    }
}

impl Control {
    /// Records the time if a control plane that had counted the agents has stopped responding.
    pub(crate) fn note_silence(&mut self) {
        if self.is_silent() && !self.replica.pops.is_empty() {
            self.unguided_at = Some(self.clock.now());
        }
    }

    /// Picks random addresses in each region, so that no endpoint gets the whole fleet's probes.
    /// Only services that have demand and could fail over are included.
    fn probe_targets(&self) -> BTreeMap<String, Vec<SocketAddr>> {
        let mut targets = BTreeMap::<_, Vec<_>>::new();
        for (name, state) in &self.services {
            let plan = self
                .steerings
                .get(name.as_str())
                .and_then(|held| held.decision.plan.as_ref());
            if state.service.regions.len() < 2 || plan.is_none_or(|plan| plan.demand() <= 0.0) {
                continue;
            }
            for backend in &state.service.regions {
                let all = backend.shared.addresses.undrained();
                let of_region = targets.entry(backend.name.region().to_owned()).or_default();
                of_region.extend(all.iter().filter_map(|target| target.address));
            }
        }
        targets.retain(|_, addresses| {
            addresses.sort_by_cached_key(|_| dice::random());
            addresses.truncate(ADDRESSES);
            !addresses.is_empty()
        });
        targets
    }
}
