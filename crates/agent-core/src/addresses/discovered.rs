//! Applies the endpoint list found by service discovery. While such a list exists, it replaces the
//! endpoints in the fleet file.

use std::sync::{LazyLock, atomic::Ordering::Relaxed};

use fleet_config::Endpoint;
use fleet_rules::shed::ShedKey;

use super::{Addresses, MAX_ADDRESSES};

#[derive(Debug, Default)]
pub(super) struct Lists {
    pub(super) configured: Vec<Endpoint>,
    pub(super) discovered: Option<Vec<Endpoint>>,
}

impl Addresses {
    /// Returns whether the backend has no endpoints, which happens when service discovery finds
    /// none.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.is_empty.load(Relaxed)
    }

    /// Sets the discovered endpoint list, and returns whether anything changed. Requests in flight
    /// to removed endpoints are allowed to finish.
    pub(crate) fn set_discovered(&self, list: Option<&[Endpoint]>) -> bool {
        let list = list.map(own_part);
        let mut lists = self.lists.lock();
        let differs = lists.discovered != list;
        if differs {
            lists.discovered = list;
            self.use_list(&lists, false);
        }
        differs
    }
}

/// Returns the discovered endpoints that this agent uses. If `list` has more than `MAX_ADDRESSES`
/// entries, each agent picks its own random subset, which stays the same between calls.
fn own_part(list: &[Endpoint]) -> Vec<Endpoint> {
    static SALT: LazyLock<ShedKey> =
        LazyLock::new(|| ShedKey::of(&crate::dice::random().to_le_bytes()));
    let mut list = list.to_vec();
    if list.len() > MAX_ADDRESSES {
        list.sort_by_cached_key(|one| {
            ShedKey::of(one.to_string().as_bytes())
                .position(*SALT, 0)
                .to_bits()
        });
        list.truncate(MAX_ADDRESSES);
    }
    list
}
