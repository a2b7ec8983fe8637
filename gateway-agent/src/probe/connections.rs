//! Runs connection checks, which connect to an endpoint, complete any TLS handshake, and close the
//! connection without sending a request.

use std::{collections::BTreeMap, net::SocketAddr, rc::Rc, sync::Arc, time::Duration};

use fleet_client::{
    admit::{backend::SharedState, latency::round_trip::RoundTrip},
    fleet::drive::Shared,
};
use fleet_config::{Endpoint, KeyPair, Scheme, UpstreamTls};
use network::{ATTEMPT_DELAY, alternate_families, race};
use rampmeter_api::v1;
use tokio::{
    io::AsyncWriteExt,
    sync::Semaphore,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use super::{ask::printable, prober::AT_A_TIME};
use crate::{
    attached::Dialing,
    backend::{dial::dial, tls::Tls},
};

/// The average time between two checks of an endpoint that accepts connections.
const INTERVAL: Duration = Duration::from_secs(15);

/// The time between two checks of a failing endpoint, which is short so that its return is noticed
/// soon. The first checks of new assignments are spread over the same time.
const RETRY: Duration = Duration::from_secs(2);

/// The number of checks in a row that must fail before the failure is reported.
const FALL: u32 = 2;

/// The maximum number of a DNS name's addresses that one check tries.
const MAX_ADDRESSES: usize = 4;

/// The tasks that run this agent's connection checks. Dropping this value stops them.
pub(super) struct Checks {
    tasks: JoinSet<()>,
    running: BTreeMap<u64, AbortHandle>,
    /// The limits on concurrent checks: one for connection checks, and one that includes health
    /// checks. Standbys that do not respond can therefore not delay the health checks.
    limits: [Rc<Semaphore>; 2],
}

impl Checks {
    pub(super) fn new(all_checks: Rc<Semaphore>) -> Self {
        Self {
            tasks: JoinSet::new(),
            running: BTreeMap::new(),
            limits: [Rc::new(Semaphore::new(AT_A_TIME / 2)), all_checks],
        }
    }

    /// Starts and stops tasks to match the control plane's assignment.
    pub(super) fn follow(&mut self, control: &Shared) {
        while self.tasks.try_join_next().is_some() {}
        let locked = control.lock();
        let assigned = locked.probing.connections.assigned();
        self.running.retain(|id, task| {
            if !assigned.contains_key(id) {
                task.abort();
            }
            assigned.contains_key(id) && !task.is_finished()
        });
        for id in assigned.keys() {
            self.running.entry(*id).or_insert_with(|| {
                let task = repeat(control.clone(), *id, self.limits.clone());
                self.tasks.spawn_local(task)
            });
        }
    }
}

/// Runs one check regularly, for as long as it is assigned.
async fn repeat(control: Shared, id: u64, [own, all]: [Rc<Semaphore>; 2]) {
    // The ID is a hash, so it spreads the checks over time as well as a random number would.
    let spread = f64::from(id as u16) / f64::from(u16::MAX);
    let set_result = |result| control.lock().probing.connections.set_result(id, result);
    let mut wait = RETRY.mul_f64(spread);
    let mut failures = 0_u32;
    for round in 0.. {
        sleep(wait).await;
        let mut turn = std::pin::pin!(async { (own.acquire().await, all.acquire().await) });
        let _permits = match timeout(INTERVAL, &mut turn).await {
            Ok(permits) => permits,
            // Withdraw a result that cannot be renewed in time.
            Err(_) => {
                set_result(None);
                turn.await
            }
        };
        let Some(attempt) = Attempt::prepare(&control, id) else {
            return;
        };
        let result = attempt.run(round).await;
        let has_passed = result == Some(Ok(()));
        (failures, wait) = if has_passed {
            (0, INTERVAL.mul_f64(0.9 + 0.2 * spread))
        } else {
            (failures.saturating_add(1), RETRY)
        };
        if has_passed || failures >= FALL {
            set_result(result);
        }
    }
}

/// Everything that one run of a check needs.
struct Attempt {
    check: v1::ConnectionCheck,
    /// The backend that the check names, unless this agent's fleet file lacks it.
    backend: Option<Arc<SharedState>>,
}

impl Attempt {
    fn prepare(control: &Shared, id: u64) -> Option<Self> {
        let control = control.lock();
        let check = control.probing.connections.assigned().get(&id)?.clone();
        let backend = control.backends.get(check.backend.as_str());
        let backend = backend.map(|state| state.backend.shared.clone());
        Some(Self { check, backend })
    }

    /// Connects to any of the endpoint's addresses. Returns `None` if the agent itself is unable to
    /// connect, because it has run out of file descriptors.
    async fn run(&self, round: usize) -> Option<Result<(), String>> {
        let endpoint = Endpoint {
            scheme: match self.check.tls {
                Some(_) => Scheme::Https,
                None => Scheme::Http,
            },
            host: self.check.host.clone(),
            port: u16::try_from(self.check.port).ok()?,
        };
        let tls = self.tls();
        let http2 = self.check.tls.as_ref().is_some_and(|tls| tls.http2);
        let round_trip = RoundTrip::default();
        let addresses = self.addresses(&endpoint, round).into_iter();
        let attempts =
            addresses.map(|address| dial(&endpoint, address, tls.as_deref(), http2, &round_trip));
        let limit = Duration::from_millis(self.check.timeout_ms.into());
        match timeout(limit, race(attempts.collect(), ATTEMPT_DELAY)).await {
            Ok(Ok(mut stream)) => {
                // Close a TLS session in order, so that the server logs no error.
                let _ = timeout(RETRY, stream.shutdown()).await;
                Some(Ok(()))
            }
            Ok(Err(error)) => error
                .filter(|error| !error.is_ours())
                .map(|error| Err(printable(&error.to_string()))),
            Err(_) => Some(Err(format!("no connection within {limit:?}"))),
        }
    }

    /// Returns some of the addresses that requests would use, and other ones in the next round.
    /// `None` stands for a name that must be resolved first.
    fn addresses(&self, endpoint: &Endpoint, round: usize) -> Vec<Option<SocketAddr>> {
        let known = self.backend.iter();
        let known = known.flat_map(|backend| backend.addresses.of(&endpoint.to_string()));
        let usable = known.filter(|target| target.may_connect());
        let mut addresses = Vec::from_iter(usable.map(|target| target.address));
        if addresses.is_empty() {
            return vec![None];
        }
        let first = round.wrapping_mul(MAX_ADDRESSES) % addresses.len();
        addresses.rotate_left(first);
        let mut addresses = alternate_families(addresses, |one| one.is_some_and(|a| a.is_ipv6()));
        addresses.truncate(MAX_ADDRESSES);
        addresses
    }

    /// Returns the backend's TLS configuration if it has the check's settings. Otherwise loads the
    /// files, which happens only while a rollout tests new settings.
    fn tls(&self) -> Option<Arc<Tls>> {
        let wanted = self.check.tls.clone()?;
        let pair = wanted.cert_file.zip(wanted.key_file);
        let settings = UpstreamTls {
            server_name: wanted.server_name,
            ca_file: wanted.ca_file.map(Into::into),
            client: pair.map(|(cert_file, key_file)| KeyPair {
                cert_file: cert_file.into(),
                key_file: key_file.into(),
            }),
        };
        let backend = self.backend.as_ref();
        let active = backend.and_then(|backend| Dialing::of(backend).tls.load_full());
        let same = active.filter(|tls| tls.settings == settings);
        Some(same.unwrap_or_else(|| Arc::new(Tls::load(&settings))))
    }
}
