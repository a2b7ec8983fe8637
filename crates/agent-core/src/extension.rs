//! Lets a proxy attach its own state, such as TLS settings, to backends and configurations.

use std::{
    any::Any,
    fmt::Debug,
    sync::{Arc, OnceLock},
};

use arc_swap::ArcSwap;
use parking_lot::{Mutex, MutexGuard};

use crate::admit::{backend::SharedState, snapshot::Snapshot};

/// Hooks through which a proxy prepares each new configuration before requests use it. The hooks
/// may read files.
pub trait Extension: Debug + Sync {
    /// Applies a new configuration to the proxy's own state for one backend. Returns `true` if the
    /// backend's connections and endpoint state must be discarded.
    fn configure_backend(
        &self,
        shared: &SharedState,
        service: &fleet_config::model::Service,
        backend: &fleet_config::model::Backend,
    ) -> bool;

    /// Builds the proxy's own state for the new configuration `next`, and stores it in
    /// `next.attachment`. `before` is the previous configuration, if any.
    fn configure(&self, next: &Snapshot, before: Option<&Snapshot>);

    /// Returns one sentence for each thing that the configuration requires but this host lacks.
    fn problems(&self, table: &Snapshot) -> Vec<String>;
}

/// Holds the hooks (`Extension`) through which a proxy prepares each new configuration, if the
/// proxy has registered any. The lock is held while a configuration is installed, and requests
/// never take it.
#[derive(Debug, Clone, Default)]
pub struct ExtensionSlot(Arc<Mutex<Option<&'static dyn Extension>>>);

impl ExtensionSlot {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<&'static dyn Extension>> {
        self.0.lock()
    }

    /// Registers a proxy's configuration hooks, and runs them on the active configuration. Does
    /// nothing if hooks are already registered.
    pub(crate) fn fill(&self, extension: &'static dyn Extension, table: &ArcSwap<Snapshot>) {
        let mut slot = self.lock();
        if slot.is_some() {
            return;
        }
        *slot = Some(extension);
        let table = table.load();
        for backend in table.backends() {
            if let Some((service, settings)) = table.fleet().backend_with_service(&backend.name) {
                backend.shared.configure(service, settings, Some(extension));
            }
        }
        extension.configure(&table, None);
    }
}

/// A slot in which the proxy stores its own state, such as TLS settings, without this crate knowing
/// the type. The value is created on first use.
#[derive(Debug, Default)]
pub struct Attachment(OnceLock<Box<dyn Any + Send + Sync>>);

impl Attachment {
    /// Returns the value, creating it with `init` on the first call.
    ///
    /// # Panics
    /// Panics if the value was created with a different type.
    pub fn get_or_init<T: Any + Send + Sync>(&self, init: impl FnOnce() -> T) -> &T {
        let value = self.0.get_or_init(|| Box::new(init()));
        value.downcast_ref().expect("an attachment has one type")
    }
}
