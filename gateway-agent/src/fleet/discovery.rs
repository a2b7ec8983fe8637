//! Runs the sources of discovered backends, and decides which list of endpoints each one uses.
//!
//! | the source | requests go to |
//! |---|---|
//! | has a list, also an empty one | that list |
//! | has none yet, forbids us, or does not know the name | the fleet file's `endpoints` |
//! | does not answer | its last list; after 5 min, or when all of that fail, the fleet file's |

use std::{collections::BTreeMap, net::SocketAddr, sync::Arc, time::Duration};

use breaker_core::{BackendName, Timestamp};
use fleet_config::{Cluster, Endpoint, HostOptions, KubernetesService, Scheme};
use rampmeter_api::v1;
use tokio::{
    sync::watch,
    task::{AbortHandle, JoinSet},
    time::sleep,
};

use crate::{
    admit::snapshot::Snapshot,
    backend::discovery::{Finding, kubernetes, srv},
    clock,
    config::host::SharedHost,
    fleet::{
        control::Control,
        drive::{Shared, stopped},
    },
};

/// Interval of checks for another configuration, and of stale lists.
const LOOK: Duration = Duration::from_millis(200);

/// A list is used for so long after its source has stopped answering.
const STALE_FOR: Duration = Duration::from_mins(5);

/// Interval of reports of a count that has not changed.
const REPORT_EVERY: Duration = Duration::from_secs(2);

/// Where one backend's endpoints are looked for.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Source {
    Kubernetes(Cluster, KubernetesService),
    /// The name, the scheme of its targets, and the DNS servers.
    Srv(String, Scheme, Vec<SocketAddr>),
}

/// What is known of one backend's source.
#[derive(Debug)]
pub(crate) struct Discovery {
    /// In words.
    pub(crate) source: String,
    /// `None`: the fleet file's endpoints are used.
    pub(crate) list: Option<Vec<Endpoint>>,
    /// Why there is no fresh list.
    pub(crate) problem: Option<String>,
    /// Since when the source has not answered.
    pub(crate) stale_since: Option<Timestamp>,
    /// The count that was last reported, and when.
    reported: Option<(usize, Timestamp)>,
}

impl Discovery {
    fn new(source: &Source) -> Self {
        Self {
            source: match source {
                Source::Kubernetes(_, service) => format!("Service {service}"),
                Source::Srv(name, ..) => format!("SRV {name}"),
            },
            list: None,
            problem: None,
            stale_since: None,
            reported: None,
        }
    }

    fn learn(&mut self, finding: Finding, now: Timestamp) {
        (self.list, self.problem, self.stale_since) = match finding {
            Finding::Listed(list) => (Some(list), None, None),
            Finding::Unusable(why) => (None, Some(why), None),
            Finding::Unreachable(why) => {
                (self.list.take(), Some(why), self.stale_since.or(Some(now)))
            }
        };
    }

    /// Drops a stale list that is too old, or whose endpoints all fail. Returns whether it did.
    fn expire(&mut self, all_fail: impl FnOnce() -> bool, now: Timestamp) -> bool {
        let Some(since) = self.stale_since else {
            return false;
        };
        self.list
            .take_if(|list| now.since(since) >= STALE_FOR || (!list.is_empty() && all_fail()))
            .is_some()
    }

    /// The problem in a sentence.
    pub(crate) fn sentence(&self, backend: &BackendName) -> Option<String> {
        let used = if self.list.is_some() {
            "its last list"
        } else {
            "the fleet file's endpoints"
        };
        Some(format!(
            "{backend} uses {used}; {}: {}",
            self.source,
            self.problem.as_ref()?
        ))
    }
}

/// Follows the sources until stopped.
pub(crate) async fn run(control: Shared, host: SharedHost, mut stop: watch::Receiver<bool>) {
    let (mut tasks, mut running) = (
        JoinSet::new(),
        BTreeMap::<BackendName, (Source, AbortHandle)>::new(),
    );
    let mut seen = None;
    loop {
        let (table, host) = (control.lock().table.load_full(), host.load_full());
        let is_known = |(known_table, known_host): &(_, _)| {
            Arc::ptr_eq(known_table, &table) && Arc::ptr_eq(known_host, &host)
        };
        if !seen.as_ref().is_some_and(is_known) {
            let wanted = sources(&table, &host.options);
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
                        .set_discovery(&name, Some(Discovery::new(&source)));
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
            () = sleep(LOOK) => {}
        }
    }
}

/// Pods' addresses are of use only inside their own cluster.
fn sources(table: &Snapshot, host: &HostOptions) -> BTreeMap<BackendName, Source> {
    let sources = table.backends().filter_map(|backend| {
        let (name, options) = (&backend.name, table.options.of_backend(&backend.name)?);
        let source = match (&options.kubernetes, &options.srv) {
            (Some(service), _) => {
                let cluster = host
                    .kubernetes
                    .as_ref()
                    .filter(|own| own.region.as_str() == name.region())?;
                Source::Kubernetes(cluster.clone(), service.clone())
            }
            (None, srv) => {
                Source::Srv(srv.clone()?, options.srv_scheme(), host.dns_servers.clone())
            }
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

impl Control {
    /// Begins or ends the discovery of a backend.
    fn set_discovery(&mut self, name: &BackendName, discovery: Option<Discovery>) {
        match discovery {
            Some(discovery) => self.discovery.insert(name.clone(), discovery),
            None => self.discovery.remove(name),
        };
        self.apply_list(name);
    }

    fn discovered(&mut self, name: &BackendName, finding: Finding) {
        let Some(discovery) = self.discovery.get_mut(name) else {
            return;
        };
        let before = discovery.sentence(name);
        discovery.learn(finding, self.clock.now());
        match discovery.sentence(name) {
            after if after == before => {}
            Some(problem) => tracing::warn!("{problem}"),
            None => tracing::info!("{name} has a fresh list again; {}", discovery.source),
        }
        self.apply_list(name);
    }

    fn expire_lists(&mut self) {
        let (now, mut expired) = (self.clock.now(), Vec::new());
        for (name, discovery) in &mut self.discovery {
            let state = self.backends.get(name);
            let all_fail = || {
                state.is_some_and(|state| state.backend.shared.addresses.all_fail(clock::instant()))
            };
            if discovery.expire(all_fail, now) {
                tracing::warn!("{}", discovery.sentence(name).unwrap_or_default());
                expired.push(name.clone());
            }
        }
        expired.iter().for_each(|name| self.apply_list(name));
    }

    /// Tells a backend which list to use.
    pub(super) fn apply_list(&mut self, name: &BackendName) {
        let list = self
            .discovery
            .get(name)
            .and_then(|discovery| discovery.list.as_deref());
        let addresses = self
            .backends
            .get(name)
            .map(|state| &state.backend.shared.addresses);
        if addresses.is_some_and(|addresses| addresses.set_discovered(list)) {
            tracing::info!(backend = %name, discovered = list.map(<[_]>::len), "its endpoints have changed");
            self.apply_health(name);
        }
    }

    /// The counts that are due, of backends whose capacity follows them.
    pub(super) fn endpoint_reports(&mut self, now: Timestamp) -> Vec<v1::EndpointsReport> {
        let table = self.table.load();
        let due = self.discovery.iter_mut().filter_map(|(name, discovery)| {
            table.options.of_backend(name)?.capacity_rps_per_endpoint?;
            let count = discovery
                .list
                .as_ref()
                .filter(|_| discovery.stale_since.is_none())?
                .len();
            if discovery
                .reported
                .is_some_and(|(last, at)| last == count && now.since(at) < REPORT_EVERY)
            {
                return None;
            }
            discovery.reported = Some((count, now));
            let mut report = v1::EndpointsReport::default();
            (report.backend, report.ready_endpoints) =
                (name.to_string(), u32::try_from(count).ok()?);
            Some(report)
        });
        due.collect()
    }

    /// What the fleet file needs and this agent lacks.
    pub(crate) fn problems(&self) -> Vec<String> {
        let lists = self
            .discovery
            .iter()
            .filter_map(|(name, discovery)| discovery.sentence(name));
        self.table.load().external.problems().chain(lists).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_stale_list(endpoints: usize) -> Discovery {
        let mut discovery = Discovery::new(&Source::Srv("a".to_owned(), Scheme::Http, Vec::new()));
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "192.0.2.1".to_owned(),
            port: 80,
        };
        discovery.learn(
            Finding::Listed(vec![endpoint; endpoints]),
            Timestamp::default(),
        );
        assert!(
            !discovery.expire(|| true, Timestamp::default() + 9 * STALE_FOR),
            "it is fresh"
        );
        for at in [0, 200_000] {
            discovery.learn(
                Finding::Unreachable("away".to_owned()),
                Timestamp::from_millis(at),
            );
        }
        discovery
    }

    #[test]
    fn a_stale_list_is_used_for_five_minutes_or_until_all_of_it_fails() {
        let [before, after] = [299_000, 300_000].map(Timestamp::from_millis);
        for (endpoints, all_fail, now, expires) in [
            (1, false, before, false),
            (1, false, after, true),
            (1, true, before, true),
            (0, true, before, false),
            (0, true, after, true),
        ] {
            let mut discovery = with_stale_list(endpoints);
            assert_eq!(discovery.expire(|| all_fail, now), expires);
            assert_eq!(discovery.list.is_none(), expires);
        }
    }
}
