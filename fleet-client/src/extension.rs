//! Lets a proxy keep state of its own with backends and configurations, such as TLS settings.

use std::{
    any::Any,
    fmt::Debug,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
};

use arc_swap::ArcSwap;

use crate::admit::{backend::SharedState, snapshot::Snapshot};

/// What a proxy does with each configuration before requests see it. It may read files.
pub trait Extension: Debug + Sync {
    /// Configures one backend. Returns whether its connections and the state of its endpoints are void.
    fn configure_backend(
        &self,
        shared: &SharedState,
        service: &fleet_config::Service,
        backend: &fleet_config::Backend,
    ) -> bool;

    /// Fills the attachment of `next`.
    fn configure(&self, next: &Snapshot, before: Option<&Snapshot>);

    /// What a configuration needs and this host lacks, in sentences.
    fn problems(&self, table: &Snapshot) -> Vec<String>;
}

/// A client's extension, if it has one. Its lock is held while a configuration is installed; requests never take it.
#[derive(Debug, Clone, Default)]
pub struct ExtensionSlot(Arc<Mutex<Option<&'static dyn Extension>>>);

impl ExtensionSlot {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Option<&'static dyn Extension>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets it unless there is one, and applies it to the configuration in force.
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

/// One value of a type that only the proxy knows.
#[derive(Debug, Default)]
pub struct Attachment(OnceLock<Box<dyn Any + Send + Sync>>);

impl Attachment {
    /// The value; `init` makes it at the first call.
    ///
    /// # Panics
    /// If it was made with another type.
    pub fn get_or_init<T: Any + Send + Sync>(&self, init: impl FnOnce() -> T) -> &T {
        let value = self.0.get_or_init(|| Box::new(init()));
        value.downcast_ref().expect("an attachment has one type")
    }
}
