//! Runs endpoint discovery from Kubernetes and DNS SRV records.
//!
//! Each source yields complete endpoint lists, and [`agent_core::fleet::discovery`] decides which
//! list is used. Host names are resolved to addresses in the same way whichever list they come
//! from.

mod kubernetes;
pub(crate) mod names;
mod srv;

use std::{collections::BTreeMap, fmt, net::SocketAddr, sync::Arc, time::Duration};

use agent_core::{
    admit::snapshot::Snapshot,
    fleet::{
        discovery::{Discovery, Finding},
        drive::{Shared, stopped},
    },
};
use fleet_config::{Cluster, HostConfig, KubernetesService, Scheme};
use fleet_rules::BackendName;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::sleep,
};

use crate::config::host::SharedHost;

/// How often to check for a new configuration and for stale endpoint lists.
const CHECK_EVERY: Duration = Duration::from_millis(200);

/// The source from which one backend's endpoints are discovered.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Kubernetes(Cluster, KubernetesService),
    /// DNS SRV records: the name to query, the URL scheme of the targets, and the DNS servers to
    /// use.
    Srv(String, Scheme, Vec<SocketAddr>),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Kubernetes(_, service) => write!(f, "Service {service}"),
            Self::Srv(name, ..) => write!(f, "SRV {name}"),
        }
    }
}

/// Runs one endpoint discovery task for each backend that uses Kubernetes or SRV records, until
/// `stop` is set. Tasks are started and stopped as the configuration changes.
pub(crate) async fn run(control: Shared, host: SharedHost, mut stop: watch::Receiver<bool>) {
    let mut tasks = JoinSet::new();
    let mut running = BTreeMap::<BackendName, (Source, AbortHandle)>::new();
    let mut seen = None;
    loop {
        let table = control.lock().table.load_full();
        let host = host.load_full();
        let is_known = |(known_table, known_host): &(_, _)| {
            Arc::ptr_eq(known_table, &table) && Arc::ptr_eq(known_host, &host)
        };
        if !seen.as_ref().is_some_and(is_known) {
            let wanted = sources(&table, &host.config);
            for (name, (_, task)) in
                running.extract_if(.., |name, (source, _)| wanted.get(name) != Some(source))
            {
                task.abort();
                control.lock().set_discovery(&name, None);
            }
            for (name, source) in wanted {
                running.entry(name.clone()).or_insert_with(|| {
                    control
                        .lock()
                        .set_discovery(&name, Some(Discovery::new(source.to_string())));
                    (
                        source.clone(),
                        tasks.spawn_local(follow(control.clone(), name, source)),
                    )
                });
            }
            seen = Some((table, host));
        }
        control.lock().expire_lists();
        while tasks.try_join_next().is_some() {}
        tokio::select! {
            biased;
            () = stopped(&mut stop) => return,
            () = sleep(CHECK_EVERY) => {}
        }
    }
}

/// Returns the number of endpoint discovery sources (Kubernetes Services and SRV names) that this
/// agent watches. Each source uses one connection or DNS lookup at a time, so one file descriptor
/// must be reserved for it.
pub(crate) fn count(table: &Snapshot, host: &HostConfig) -> usize {
    sources(table, host).len()
}

/// Returns the discovery source of each backend that has one. Kubernetes is used only for backends
/// in the agent's own cluster, because pod addresses are not reachable from outside it.
fn sources(table: &Snapshot, host: &HostConfig) -> BTreeMap<BackendName, Source> {
    let sources = table.backends().filter_map(|backend| {
        let name = &backend.name;
        let settings = table.fleet().backend(&backend.name)?;
        let source = match (&settings.kubernetes, &settings.srv) {
            (Some(service), _) => {
                let cluster = host
                    .kubernetes
                    .as_ref()
                    .filter(|own| own.region.as_str() == name.region())?;
                Source::Kubernetes(cluster.clone(), service.clone())
            }
            (None, srv) => Source::Srv(srv.clone()?, settings.srv_scheme, host.dns_servers.clone()),
        };
        Some((name.clone(), source))
    });
    sources.collect()
}

async fn follow(control: Shared, name: BackendName, source: Source) {
    let found = |finding| control.lock().discovered(&name, finding);
    match &source {
        Source::Kubernetes(cluster, service) => kubernetes::watch(cluster, service, found).await,
        Source::Srv(records, scheme, servers) => srv::watch(records, *scheme, servers, found).await,
    }
}
