//! Remembers the addresses that each host name last resolved to, for use while DNS is down. Like
//! the system's resolver, the table is shared by the whole process.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use tokio::time::Instant;

/// How long a lookup must stay unanswered before DNS counts as down rather than slow. The system's
/// resolver tries its second server after 5 s.
pub const SILENT_AFTER: Duration = Duration::from_secs(6);

/// How long after a name's last successful lookup its addresses expire.
const VALID_FOR: Duration = Duration::from_hours(24);
/// Exported times are rounded down to this step, so that the text does not change with each lookup.
const EXPORT_STEP: Duration = Duration::from_hours(1);
/// The maximum number of names. The name that was resolved longest ago is dropped first.
const MAX_NAMES: usize = 16_384;
/// The maximum number of addresses per name, which is enough to spread one agent's requests.
const MAX_ADDRESSES: usize = 64;

static TABLE: Mutex<Table> = Mutex::new(Table {
    names: BTreeMap::new(),
    reserved: BTreeSet::new(),
});

struct Table {
    names: BTreeMap<String, Entry>,
    /// The names for which the system's resolver is not the authority.
    reserved: BTreeSet<String>,
}

/// What DNS last said about one name.
#[derive(Debug, Clone)]
pub struct Entry {
    addresses: Vec<IpAddr>,
    /// When DNS last returned the addresses.
    pub confirmed: SystemTime,
    /// Whether DNS has since reported that the name does not exist.
    pub is_deleted: bool,
    /// When the first lookup since DNS's last response began.
    asked: Option<Instant>,
}

impl Entry {
    /// Returns the addresses, whether or not they are still valid.
    pub fn addresses(&self, port: u16) -> Vec<SocketAddr> {
        let addresses = self.addresses.iter();
        addresses.map(|ip| SocketAddr::new(*ip, port)).collect()
    }

    /// Returns whether the name is neither deleted nor expired. Otherwise, its addresses may be
    /// used only with proof that they still reach the same server.
    pub fn is_valid(&self) -> bool {
        // A time far in the future means that the clock is wrong, so the age is unknown.
        let age = self.confirmed.elapsed();
        !self.is_deleted && age.unwrap_or_else(|ahead| ahead.duration()) < VALID_FOR
    }

    /// Returns whether the name's lookups have been unanswered for `SILENT_AFTER`.
    pub(crate) fn is_silent(&self) -> bool {
        self.asked.is_some_and(|at| at.elapsed() >= SILENT_AFTER)
    }

    fn new(addresses: impl IntoIterator<Item = IpAddr>, confirmed: SystemTime) -> Self {
        let mut addresses = Vec::from_iter(addresses.into_iter().take(MAX_ADDRESSES));
        addresses.sort_unstable();
        Self {
            addresses,
            confirmed,
            is_deleted: false,
            asked: None,
        }
    }
}

impl Table {
    fn insert(&mut self, host: &str, entry: Entry) {
        self.names.insert(host.to_owned(), entry);
        if self.names.len() > MAX_NAMES {
            let oldest = self.names.iter().min_by_key(|(_, entry)| entry.confirmed);
            if let Some(host) = oldest.map(|(host, _)| host.clone()) {
                self.names.remove(&host);
            }
        }
    }
}

fn table() -> MutexGuard<'static, Table> {
    TABLE.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records that `host` resolved to `addresses`.
pub fn remember(host: &str, addresses: impl IntoIterator<Item = IpAddr>) {
    table().insert(host, Entry::new(addresses, SystemTime::now()));
}

/// Records that `host` does not exist, so that its addresses may now belong to another service.
pub fn mark_deleted(host: &str) {
    if let Some(entry) = table().names.get_mut(host) {
        entry.is_deleted = true;
    }
}

/// Records that a lookup of `host` begins.
pub(crate) fn mark_asked(host: &str) {
    if let Some(entry) = table().names.get_mut(host) {
        entry.asked.get_or_insert_with(Instant::now);
    }
}

/// Sets the names that the calling code resolves with DNS servers of its own. What the system's
/// resolver says about these names is not recorded, because it may not know their zone.
pub fn reserve(hosts: BTreeSet<String>) {
    table().reserved = hosts;
}

pub(crate) fn is_reserved(host: &str) -> bool {
    table().reserved.contains(host)
}

/// Returns what DNS last said about `host`, if that name has ever resolved.
pub fn recall(host: &str) -> Option<Entry> {
    table().names.get(host).cloned()
}

/// Returns the valid names as text. Each line has a name, its addresses, and `@` with the Unix time
/// of its last lookup. Earlier releases skip that time, as they do any word that is not an address.
pub fn export() -> String {
    let table = table();
    let valid = table.names.iter().filter(|(_, entry)| entry.is_valid());
    let lines = valid.map(|(host, entry)| {
        let addresses = Vec::from_iter(entry.addresses.iter().map(IpAddr::to_string));
        let time = entry.confirmed.duration_since(UNIX_EPOCH);
        let seconds = time.unwrap_or_default().as_secs();
        let rounded = seconds - seconds % EXPORT_STEP.as_secs();
        format!("{host} {} @{rounded}\n", addresses.join(" "))
    });
    lines.collect()
}

/// Adds the names in a text from [`export`], unless they have expired or are already known. Lines
/// from earlier releases have no time, and count from the time at which the text was `written`.
pub fn import(text: &str, written: SystemTime) {
    let mut table = table();
    for (host, rest) in text.lines().filter_map(|line| line.split_once(' ')) {
        let time =
            |seconds: &str| UNIX_EPOCH.checked_add(Duration::from_secs(seconds.parse().ok()?));
        let (addresses, confirmed) = match rest.split_once('@') {
            Some((addresses, seconds)) => (addresses, seconds.split(' ').next().and_then(time)),
            None => (rest, Some(written)),
        };
        let addresses = addresses.split(' ').flat_map(str::parse);
        let entry = Entry::new(addresses, confirmed.unwrap_or(UNIX_EPOCH));
        if entry.is_valid() && !table.names.contains_key(host) {
            table.insert(host, entry);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn line_of(host: &str) -> Option<String> {
        let text = export();
        let line = text.lines().find(|line| line.starts_with(host));
        line.map(str::to_owned)
    }

    #[test]
    fn a_deleted_name_is_invalid_and_is_not_saved() {
        import("deleted.test 127.0.0.2 ::1\n", SystemTime::now());
        assert_eq!(recall("deleted.test").unwrap().addresses(80).len(), 2);
        mark_deleted("deleted.test");
        assert!(!recall("deleted.test").unwrap().is_valid());
        assert_eq!(line_of("deleted.test"), None);
    }

    #[test]
    fn each_name_expires_by_its_own_time_however_often_the_file_is_written() {
        let now = SystemTime::now();
        let hour = now.duration_since(UNIX_EPOCH).unwrap().as_secs() / 3600;
        let line = |host: &str, hour: u64| format!("{host} 127.0.0.2 @{}", hour * 3600);
        let lines = [
            line("recent.test", hour - 20),
            line("old.test", hour - 25),
            line("future.test", hour + 26),
            "garbled.test 127.0.0.2 @soon".to_owned(),
        ];
        import(&lines.join("\n"), now);
        assert_eq!(line_of("recent.test").as_ref(), Some(&lines[0]));
        for host in ["old.test", "future.test", "garbled.test"] {
            assert!(recall(host).is_none(), "{host}");
        }

        table().insert("unused.test", Entry::new([], now - VALID_FOR));
        assert_eq!(line_of("unused.test"), None);
    }

    #[test]
    fn files_of_earlier_releases_work_in_both_directions() {
        let now = SystemTime::now();
        import("expired.test 127.0.0.2\n", now - VALID_FOR);
        assert!(recall("expired.test").is_none());

        import("earlier.test 127.0.0.2 ::1\n", now - VALID_FOR / 2);
        assert!(line_of("earlier.test").unwrap().contains("127.0.0.2 ::1"));
    }

    #[test]
    fn a_saved_name_does_not_replace_what_dns_has_said() {
        remember("moved.test", [[127, 0, 0, 3].into()]);
        import("moved.test 127.0.0.2\n", SystemTime::now());
        let addresses = recall("moved.test").unwrap().addresses(80);
        assert_eq!(addresses, [SocketAddr::from(([127, 0, 0, 3], 80))]);
    }
}
