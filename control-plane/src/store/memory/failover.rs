//! Lets a simulation fail over to an older copy of the in-memory store, as Redis does when it promotes a
//! replica that lags.

use super::{MemoryStore, State};
use crate::store::Hint;

/// A store's data at one moment.
pub struct StoreCopy(State);

impl StoreCopy {
    /// Copies all data of `store`.
    pub fn of(store: &MemoryStore) -> Self {
        Self(store.shared.state.lock().clone())
    }

    /// Replaces the data of `store`, which loses all later writes. As in the scripts for Redis, a new epoch
    /// begins and the journal gets a new name.
    pub fn promote(self, store: &MemoryStore) {
        let mut state = store.shared.state.lock();
        let lost = std::mem::replace(&mut *state, self.0);
        state.start_epoch((lost.epoch + 1).max(store.now().as_millis()));
        state.journal.succeed(&lost.journal);
        state.appended = lost.appended;
        store.hint(Hint::Everything);
    }
}
