//! Proxy-specific state that is attached to the backends, configuration snapshots and control state
//! of `agent-core`, which itself knows nothing about proxying.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU32, Ordering::Relaxed},
};

use agent_core::{
    admit::{backend::SharedState, snapshot::Snapshot},
    extension::Extension,
    fleet::control::Control,
};
use arc_swap::ArcSwapOption;
use fleet_config::{
    Scheme,
    model::{Backend, Service},
};
use parking_lot::Mutex;

use crate::{
    backend::{retry::Budget, tls::Tls},
    config::external::External,
    serve::connection_limit::ConnectionLimit,
    telemetry::setup::Telemetry,
};

/// What all cores share for sending requests to one backend.
#[derive(Debug, Default)]
pub(crate) struct Dialing {
    /// The TLS settings, or `None` if no endpoint of the backend uses HTTPS.
    pub(crate) tls: ArcSwapOption<Tls>,
    /// Whether connections to the backend preserve the case of header names.
    pub(crate) keeps_case: AtomicBool,
    /// The maximum number of connections to each endpoint, across all cores.
    pub(crate) max_connections: AtomicU32,
    /// The whole agent's recent retries, if this is the first backend of its service. Only a retry
    /// takes this lock.
    pub(crate) retries: Arc<Mutex<Budget>>,
}

impl Dialing {
    pub(crate) fn of(backend: &SharedState) -> &Self {
        backend.attachment.get_or_init(Self::default)
    }
}

/// The connection count, access log and tracing state, which all request-serving threads share and
/// the admin port reports on.
#[derive(Debug)]
pub(crate) struct Serving {
    /// The count of open client connections, used to enforce the connection limit.
    pub(crate) client_slots: ConnectionLimit,
    /// The access log and tracing.
    pub(crate) telemetry: Telemetry,
}

impl Serving {
    pub(crate) fn of(control: &Control) -> &Self {
        control.attachment.get_or_init(|| Self {
            client_slots: ConnectionLimit::default(),
            telemetry: Telemetry::new(control.cores),
        })
    }
}

impl External {
    pub(crate) fn of(table: &Snapshot) -> &Self {
        table.attachment.get_or_init(Self::default)
    }
}

/// The proxy's hooks into `agent-core`, which run when a configuration is applied. They read the
/// files that the configuration refers to, such as TLS certificates, so that no file has to be read
/// while serving a request.
#[derive(Debug)]
pub(crate) struct Proxy;

impl Extension for Proxy {
    fn configure_backend(
        &self,
        shared: &SharedState,
        service: &Service,
        backend: &Backend,
    ) -> bool {
        let dialing = Dialing::of(shared);
        dialing
            .max_connections
            .store(service.limits.max_connections, Relaxed);
        let https = backend.endpoints.iter().any(|e| e.scheme == Scheme::Https);
        let before = dialing.tls.load();
        let settings = https.then(|| service.tls_of(backend));
        let same_tls = before.as_ref().map(|tls| &tls.settings) == settings.as_ref();
        if !same_tls {
            let tls =
                settings.map(|settings| Arc::new(Tls::load_after(before.as_deref(), &settings)));
            if let Some(why) = tls.as_ref().and_then(|tls| tls.error()) {
                tracing::warn!("cannot make TLS connections to {}: {why}", shared.name);
            }
            dialing.tls.store(tls);
        }
        let keeps_case = service.preserve_header_case;
        let same_case = dialing.keeps_case.swap(keeps_case, Relaxed) == keeps_case;
        !same_tls || !same_case
    }

    fn configure(&self, next: &Snapshot, before: Option<&Snapshot>) {
        let before = before.map(External::of).cloned().unwrap_or_default();
        next.attachment.get_or_init(|| before.next(next.fleet()));
        for backend in next.backends() {
            let srv = next
                .fleet()
                .backend(&backend.name)
                .and_then(|settings| settings.srv.as_deref());
            // Update the backend's TLS settings for its SRV name. Use read-copy-update (`rcu`), so
            // that the update is not lost if another task reloads the backend's TLS files at the
            // same time.
            Dialing::of(&backend.shared).tls.rcu(|tls| {
                let changed = tls.as_ref()?.for_srv(srv);
                changed.map(Arc::new).or_else(|| tls.clone())
            });
        }
    }

    fn problems(&self, table: &Snapshot) -> Vec<String> {
        External::of(table).problems().collect()
    }
}
