//! Finds the servers that a service's role check asks in each region, and how to reach them.

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use agent_core::{fleet::drive::Shared, health::findings::Job};
use fleet_config::{Endpoint, HealthCheck, Scheme, UpstreamLimits, UpstreamTls, model::Service};
use fleet_rules::ids::{BackendName, RegionName};
use tokio::time::Instant;

use crate::{
    attached::Dialing,
    backend::tls::Tls,
    probe::ask::{Role, ask_role},
};

/// How often the TLS files for `role_check_endpoints` are checked for changes.
const RELOAD_EVERY: Duration = Duration::from_secs(10);

/// One address that a role check asks. Two values are equal if they name the same address.
#[derive(Clone)]
pub(super) struct Server {
    job: Job,
    address: Option<SocketAddr>,
    tls: Option<Arc<Tls>>,
}

impl PartialEq for Server {
    fn eq(&self, other: &Self) -> bool {
        (&self.job.endpoint, self.address) == (&other.job.endpoint, other.address)
    }
}

impl Server {
    pub(super) async fn ask(&self, limits: &UpstreamLimits) -> Result<Role, String> {
        let asked = ask_role(&self.job, self.address, self.tls.as_deref(), limits).await;
        asked.map_err(|why| format!("{}: {why}", self.job.endpoint))
    }
}

/// Lists the servers of one service.
#[derive(Default)]
pub(super) struct Servers {
    /// The TLS configuration for `role_check_endpoints`, and when its files were last checked.
    tls: Option<(Arc<Tls>, Instant)>,
}

impl Servers {
    /// Returns the servers of each of the service's regions.
    pub(super) fn of(
        &mut self,
        control: &Shared,
        service: &Service,
        check: &HealthCheck,
    ) -> BTreeMap<RegionName, Vec<Server>> {
        let regions = service.backends.iter().map(|(region, backend)| {
            let servers = if backend.role_check_endpoints.is_empty() {
                of_backend(control, &backend.name, check)
            } else {
                let listed = backend.role_check_endpoints.iter();
                listed
                    .map(|one| self.listed(one, check, &service.tls))
                    .collect()
            };
            (region.clone(), servers)
        });
        regions.collect()
    }

    /// Returns a server of `role_check_endpoints`. The service's `Host`, server name and protocol are
    /// those of its own endpoints, so they do not apply.
    fn listed(&mut self, endpoint: &Endpoint, check: &HealthCheck, tls: &UpstreamTls) -> Server {
        let job = Job {
            endpoint: endpoint.clone(),
            check: check.clone(),
            host: check.host.clone().unwrap_or_else(|| endpoint.authority()),
            http2: false,
        };
        Server {
            job,
            address: None,
            tls: (endpoint.scheme == Scheme::Https).then(|| self.tls(tls)),
        }
    }

    fn tls(&mut self, of_service: &UpstreamTls) -> Arc<Tls> {
        let settings = UpstreamTls {
            server_name: None,
            ..of_service.clone()
        };
        let now = Instant::now();
        self.tls.take_if(|(tls, _)| tls.settings != settings);
        let load = || (Arc::new(Tls::load(&settings)), now);
        let (tls, checked) = self.tls.get_or_insert_with(load);
        if now >= *checked + RELOAD_EVERY {
            *checked = now;
            if let Some(changed) = tls.reload() {
                *tls = Arc::new(changed);
            }
        }
        tls.clone()
    }
}

/// Returns the addresses of a backend's listed or discovered endpoints, except the drained ones.
fn of_backend(control: &Shared, name: &BackendName, check: &HealthCheck) -> Vec<Server> {
    let control = control.lock();
    let snapshot = control.table.load();
    let settings = snapshot.fleet().backend_with_service(name);
    let Some((settings, state)) = settings.zip(control.backends.get(name)) else {
        return Vec::new();
    };
    let shared = &state.backend.shared;
    let tls = Dialing::of(shared).tls.load_full();
    let targets = shared.addresses.undrained();
    let usable = targets.iter().filter(|target| target.may_connect());
    let servers = usable.map(|target| Server {
        job: Job::new(&target.endpoint, check, settings),
        address: target.address,
        tls: tls.clone(),
    });
    servers.collect()
}
