//! Activates a fleet file at this agent.

use std::{collections::BTreeMap, sync::Arc};

use fleet_config::{Pop, model::Fleet};
use fleet_rules::{PopId, Timestamp, endpoints::are_replaced};
use rampmeter_api::v1;

use super::{
    backend_state::BackendState, control::Control, service_state::ServiceState, stage::Stage,
};
use crate::{
    admit::snapshot::Snapshot,
    config::configuration::{ConfigSource, FleetText},
};

impl Control {
    /// Applies a fleet file from the control plane or from disk. If the file is invalid, keeps the
    /// current one and records the error.
    pub fn install_text(
        &mut self,
        source: ConfigSource,
        text: FleetText,
        now: Timestamp,
    ) -> Result<(), String> {
        let FleetText {
            revision,
            yaml,
            parsed,
        } = text;
        let installed = parsed.and_then(|file| self.install(source, revision, file, now));
        self.config_error = installed.clone().err();
        if installed.is_ok() {
            self.yaml = Some((revision, yaml));
            self.unsaved.config |= source == ConfigSource::ControlPlane;
        }
        installed
    }

    /// Returns whether `config` has the same revision and text as the active configuration. If so,
    /// the active configuration is marked as coming from the control plane. The text is compared
    /// too, because revisions restart at 1 when the control plane loses its store.
    pub fn keeps(&mut self, config: &v1::Config) -> bool {
        let running = self.yaml.as_ref();
        let same = running
            .is_some_and(|(revision, yaml)| (*revision, yaml) == (config.revision, &config.yaml));
        if same {
            self.source = ConfigSource::ControlPlane;
            self.config_error = None;
        }
        same
    }

    /// Makes a parsed fleet file this agent's active configuration, and records where the file came
    /// from.
    pub fn install(
        &mut self,
        source: ConfigSource,
        revision: u64,
        file: Fleet,
        now: Timestamp,
    ) -> Result<(), String> {
        self.check_pop(&file.pops)?;
        self.bootstrap.replace();
        self.activate(source, revision, file.into(), now);
        Ok(())
    }

    /// Activates the fleet file of an agent that has no control plane. The file's `text` is the only secret
    /// that such agents share, so the key of the hash in `baggage` comes from it.
    pub fn install_local(&mut self, text: &str, file: Fleet, now: Timestamp) -> Result<(), String> {
        self.install(ConfigSource::File, 0, file, now)?;
        self.group_secret.derive_from(text);
        Ok(())
    }

    /// Activates a fleet file that lists this agent's POP.
    pub(crate) fn activate(
        &mut self,
        source: ConfigSource,
        revision: u64,
        file: Arc<Fleet>,
        now: Timestamp,
    ) {
        self.read_traffic(now);
        self.note_file_source(source);
        self.route_by(file, revision, false, now);
        self.source = source;
        self.stage = Stage::default();
        tracing::info!(
            revision,
            source = source.as_str(),
            backends = self.backends.len(),
            "configuration applied"
        );
    }

    /// Starts routing requests by the fleet file `file`. `is_staged` means that a rollout is only
    /// testing the file at this agent.
    pub(super) fn switch_to(
        &mut self,
        file: Arc<Fleet>,
        revision: u64,
        is_staged: bool,
        now: Timestamp,
    ) -> Result<(), String> {
        self.check_pop(&file.pops)?;
        self.route_by(file, revision, is_staged, now);
        Ok(())
    }

    fn route_by(&mut self, fleet: Arc<Fleet>, revision: u64, is_staged: bool, now: Timestamp) {
        let slot = self.extension.clone();
        let extension = slot.lock();
        let table = self.table.load();
        let pop = &self.identity.pop;
        let mut next = table.next(
            *extension,
            revision,
            fleet.clone(),
            pop,
            self.cores,
            &self.wake,
        );
        next.is_bootstrap = !is_staged && !self.bootstrap.is_replaced();
        if is_staged {
            next.answers = table.answers.clone();
        }
        self.traffic.configure(&next.answers, now);
        if let Some(proxy) = *extension {
            proxy.configure(&next, Some(&table));
        }
        let mut before = std::mem::take(&mut self.backends);
        let mut served = BTreeMap::new();
        for backend in next.backends() {
            let Some((service, configured)) = fleet.backend_with_service(&backend.name) else {
                continue;
            };
            let mut backend_state = match before.remove(&backend.name) {
                Some(mut backend_state) => {
                    backend_state.set_policy(service);
                    let old = table.fleet().backend(&backend.name);
                    if old.is_some_and(|old| are_replaced(&old.endpoints, &configured.endpoints)) {
                        backend_state.forget_evidence(now);
                    }
                    backend_state
                }
                None => Box::new(BackendState::new(backend.clone(), service, now)),
            };
            let of_service = served.entry(backend.name.service().to_owned());
            let of_service = of_service.or_insert_with(|| backend.shared.served.load_full());
            backend.shared.served.store(Arc::clone(of_service));
            let first = next.services.get(backend.name.service());
            let first = first.and_then(|service| service.home_of_reads());
            backend_state.limit_settings.is_standby =
                first.is_some_and(|first| first.name != backend.name);
            self.backends.insert(backend.name.clone(), backend_state);
        }
        for gone in before.values_mut() {
            gone.retire();
        }
        self.install_services(&next, now);
        self.usage.configure(&next);
        self.splits.configure(&next);
        self.refresh_all(now);
        self.table.store(Arc::new(next));
        self.configure_probes(now);
        self.apply_endpoint_drains(now);
        self.apply_ejections(now);
        // Reapply the endpoint lists from service discovery, because a backend that was removed and
        // added again may still have an outdated list.
        for name in Vec::from_iter(self.backends.keys().cloned()) {
            self.apply_list(&name);
        }
    }

    fn install_services(&mut self, next: &Snapshot, now: Timestamp) {
        let mut before = std::mem::take(&mut self.services);
        for (name, service) in &next.services {
            let mut service_state = match before.remove(name) {
                Some(mut service_state) => {
                    service_state.renew(service.clone());
                    service_state
                }
                None => Box::new(ServiceState::new(service.clone(), now)),
            };
            let settings = next.fleet().service(name.as_str());
            service_state.writes.configure(settings);
            self.services.insert(name.clone(), service_state);
        }
        // Drop the control plane's decisions about removed services, so that they do not apply to a
        // new service that is later added under the same name.
        self.steerings
            .retain(|name| next.is_staged() || next.services.contains_key(name));
    }

    pub(crate) fn check_pop(&self, pops: &BTreeMap<PopId, Pop>) -> Result<(), String> {
        let pop = &self.identity.pop;
        if pops.contains_key(pop.as_str()) {
            return Ok(());
        }
        let known: Vec<&str> = pops.keys().map(|pop| pop.as_str()).collect();
        let known = known.join(", ");
        Err(format!(
            "this agent's POP {pop:?} is not in the fleet file, which lists: {known}"
        ))
    }
}
