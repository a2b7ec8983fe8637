//! Lets a proxy attach its own state, such as TLS settings, to backends and configurations.

use std::{
    any::Any,
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use arc_swap::ArcSwap;

use crate::admit::{backend::SharedState, snapshot::Snapshot};

/// Hooks through which a proxy prepares each new configuration before requests use it. The hooks
/// may read files.
pub trait Extension: Debug + Sync {
    /// Configures one backend. Returns `true` if its connections and the state of its endpoints
    /// must be discarded.
    fn configure_backend(
        &self,
        shared: &SharedState,
        service: &fleet_config::Service,
        backend: &fleet_config::Backend,
    ) -> bool;

    /// Initialises the proxy's attachment on the new snapshot `next`.
    fn configure(&self, next: &Snapshot, before: Option<&Snapshot>);

    /// Returns one sentence for each thing that the configuration requires but this host lacks.
    fn problems(&self, table: &Snapshot) -> Vec<String>;
}

/// Holds the proxy's extension, if there is one. The lock is held while a configuration is
/// installed, and requests never take it.
#[derive(Debug, Clone, Default)]
pub struct ExtensionSlot(Arc<Mutex<Option<&'static dyn Extension>>>);

impl ExtensionSlot {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<&'static dyn Extension>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the extension and applies it to the active configuration. Does nothing if an extension
    /// is already set.
    pub(crate) fn fill(&self, extension: &'static dyn Extension, table: &ArcSwap<Snapshot>) {
        let mut slot = self.lock();
        if slot.is_some() {
            return;
        }
        *slot = Some(extension);
        let table = table.load();
        for backend in table.backends() {
            let found = table
                .config
                .as_ref()
                .and_then(|config| config.backend(&backend.name));
            if let Some((service, settings)) = found {
                backend.shared.configure(service, settings, Some(extension));
            }
        }
        extension.configure(&table, None);
    }
}

/// A lazily initialised value whose type only the proxy knows.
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
