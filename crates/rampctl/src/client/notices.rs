//! Collects the notices that a replica sends in response headers, such as that its view is partial.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rampmeter_api::{REACHED_HEADER, WARNING_HEADER};
use tonic::metadata::MetadataMap;

/// The notices of the latest response, shared by the clones of one client.
#[derive(Clone, Default)]
pub(crate) struct Notices(Arc<Mutex<Vec<String>>>);

impl Notices {
    pub(crate) fn record(&self, headers: &MetadataMap) {
        let values = [WARNING_HEADER, REACHED_HEADER]
            .into_iter()
            .flat_map(|name| headers.get_all(name));
        *self.lock() = values
            .flat_map(|value| value.to_str())
            .map(str::to_owned)
            .collect();
    }

    pub(crate) fn take(&self) -> Vec<String> {
        std::mem::take(&mut self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<String>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
