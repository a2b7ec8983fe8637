//! Remembers the addresses that each host name last resolved to, for use while DNS is down. Like
//! the system's resolver, the table is shared by the whole process.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
};

/// The maximum number of names. The name that was resolved longest ago is dropped first.
const MAX_NAMES: usize = 16_384;
/// The maximum number of addresses per name, which is enough to spread one agent's requests.
const MAX_ADDRESSES: usize = 64;

static TABLE: Mutex<Table> = Mutex::new(Table {
    names: BTreeMap::new(),
    lookups: 0,
});

struct Table {
    names: BTreeMap<String, Entry>,
    lookups: u64,
}

struct Entry {
    addresses: Vec<IpAddr>,
    /// The value of `Table::lookups` when the name was last resolved.
    lookup: u64,
    /// Whether DNS has since reported that the name does not exist.
    is_deleted: bool,
}

fn table() -> MutexGuard<'static, Table> {
    TABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records that `host` resolved to `addresses`.
pub fn remember(host: &str, addresses: impl IntoIterator<Item = IpAddr>) {
    let mut addresses = Vec::from_iter(addresses.into_iter().take(MAX_ADDRESSES));
    addresses.sort_unstable();
    let mut table = table();
    table.lookups += 1;
    let entry = Entry {
        addresses,
        lookup: table.lookups,
        is_deleted: false,
    };
    table.names.insert(host.to_owned(), entry);
    if table.names.len() > MAX_NAMES {
        let oldest = table.names.values().map(|entry| entry.lookup).min();
        table.names.retain(|_, entry| Some(entry.lookup) != oldest);
    }
}

/// Records that `host` does not exist, so that its addresses may now belong to another service.
pub fn mark_deleted(host: &str) {
    if let Some(entry) = table().names.get_mut(host) {
        entry.is_deleted = true;
    }
}

/// Returns the last addresses of `host`. Those of a deleted name are returned only if the calling
/// code `verifies_peer`, for example with TLS.
pub fn addresses(host: &str, port: u16, verifies_peer: bool) -> Vec<SocketAddr> {
    let table = table();
    let usable = table
        .names
        .get(host)
        .filter(|entry| verifies_peer || !entry.is_deleted);
    let addresses = usable.into_iter().flat_map(|entry| &entry.addresses);
    addresses.map(|ip| SocketAddr::new(*ip, port)).collect()
}

/// Returns the names that still exist as text, with one name and its addresses on each line.
pub fn export() -> String {
    let table = table();
    let existing = table.names.iter().filter(|(_, entry)| !entry.is_deleted);
    let lines = existing.map(|(host, entry)| {
        let addresses = Vec::from_iter(entry.addresses.iter().map(IpAddr::to_string));
        format!("{host} {}\n", addresses.join(" "))
    });
    lines.collect()
}

/// Adds the names in a text from [`export`].
pub fn import(text: &str) {
    for (host, addresses) in text.lines().filter_map(|line| line.split_once(' ')) {
        remember(host, addresses.split(' ').flat_map(str::parse));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deleted_name_is_kept_only_for_verified_peers_and_is_not_saved() {
        let line = "deleted.test 127.0.0.2 ::1\n";
        import(line);
        assert!(export().contains(line));
        assert_eq!(addresses("deleted.test", 80, false).len(), 2);

        mark_deleted("deleted.test");
        assert_eq!(addresses("deleted.test", 80, false), []);
        assert_eq!(addresses("deleted.test", 80, true).len(), 2);
        assert!(!export().contains("deleted.test"));
    }
}
