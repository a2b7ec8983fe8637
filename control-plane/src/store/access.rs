//! The stored record of credentials that are no longer valid although the fleet's CA issued them:
//! revoked certificates and tokens, and join tokens that have been used up.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

/// The maximum number of revocations that are kept, and separately the maximum number of join
/// tokens whose uses are tracked. Beyond this limit, the entries that expire soonest are dropped.
const ENTRIES: usize = 10_000;

/// The record of revoked credentials and used join tokens that all replicas share. Merging two
/// copies of the record keeps the entries of both, so an entry is not lost before it expires.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AccessRecord {
    /// A counter that increases with every change to the record.
    pub revision: u64,
    /// The revocations, keyed by subject: `agent/ID` or `token/ID`.
    pub revocations: BTreeMap<String, Revocation>,
    /// The uses of each join token that has a limited number of uses, keyed by token ID.
    pub join_tokens: BTreeMap<String, JoinTokenUse>,
}

/// The revocation of a certificate or token before its expiry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Revocation {
    /// The time of the revocation. Credentials issued up to this time are revoked.
    pub at: SystemTime,
    /// The time by which the revoked credentials have expired anyway, so that this entry can be
    /// dropped.
    pub until: SystemTime,
    /// The operator who revoked the credentials.
    pub actor: String,
    /// The reason that the operator gave for the revocation.
    pub reason: String,
}

/// The agents that have used one join token to join the fleet, tracked to enforce the token's limit
/// on uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokenUse {
    /// The IDs of the agents that joined with the token. An agent that joins again counts only
    /// once.
    pub agents: BTreeSet<String>,
    /// The time at which the join token expires.
    pub until: SystemTime,
}

impl AccessRecord {
    /// Merges another record into this one, and returns whether anything was added.
    pub fn merge(&mut self, other: &Self) -> bool {
        let mut is_new = false;
        for (subject, theirs) in &other.revocations {
            let ours = self.revocations.get(subject);
            if ours.is_none_or(|ours| ours.at < theirs.at) {
                self.revocations.insert(subject.clone(), theirs.clone());
                is_new = true;
            }
        }
        for (id, theirs) in &other.join_tokens {
            let ours = self.join_tokens.entry(id.clone());
            let ours = ours.or_insert_with(|| JoinTokenUse {
                agents: BTreeSet::new(),
                until: theirs.until,
            });
            let before = ours.agents.len();
            ours.agents.extend(theirs.agents.iter().cloned());
            is_new |= ours.agents.len() > before;
        }
        is_new
    }

    /// Removes expired entries and enforces the limit on the number of entries.
    pub fn expire(&mut self, now: SystemTime) {
        self.revocations.retain(|_, entry| entry.until > now);
        self.join_tokens.retain(|_, entry| entry.until > now);
        keep_latest(&mut self.revocations, |entry| entry.until);
        keep_latest(&mut self.join_tokens, |entry| entry.until);
    }

    /// Returns the most recent revocation of `subject` (`agent/ID` or `token/ID`), if there is one.
    pub fn revoked(&self, subject: &str) -> Option<&Revocation> {
        self.revocations.get(subject)
    }
}

fn keep_latest<V>(entries: &mut BTreeMap<String, V>, until: impl Fn(&V) -> SystemTime) {
    if entries.len() <= ENTRIES {
        return;
    }
    let mut ends: Vec<_> = entries.values().map(&until).collect();
    ends.sort_unstable();
    let first = ends[ends.len() - ENTRIES];
    entries.retain(|_, entry| until(entry) >= first);
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    fn at(seconds: u64) -> SystemTime {
        UNIX_EPOCH + Duration::from_secs(seconds)
    }

    fn revoked(subject: &str, seconds: u64) -> AccessRecord {
        let revocation = Revocation {
            at: at(seconds),
            until: at(seconds + 100),
            actor: "ana".to_owned(),
            reason: format!("at {seconds}"),
        };
        let mut record = AccessRecord::default();
        record.revocations.insert(subject.to_owned(), revocation);
        let used = JoinTokenUse {
            agents: [format!("edge-{seconds}")].into(),
            until: at(seconds + 100),
        };
        record.join_tokens.insert("one".to_owned(), used);
        record
    }

    #[test]
    fn merged_records_have_the_latest_of_both_whatever_their_order() {
        let a = revoked("agent/a", 10);
        let b = revoked("agent/a", 20);
        let c = revoked("agent/c", 5);
        let merge = |all: [&AccessRecord; 3]| {
            let mut merged = AccessRecord::default();
            for record in all {
                assert!(merged.merge(record) || *record != c);
            }
            merged
        };
        let merged = merge([&c, &a, &b]);
        assert_eq!(merged, merge([&c, &b, &a]));
        assert_eq!(merged.revoked("agent/a").expect("revoked").at, at(20));
        assert_eq!(merged.join_tokens["one"].agents.len(), 3);
        assert!(!merged.clone().merge(&a), "nothing new");
    }

    #[test]
    fn what_has_expired_goes_and_the_rest_is_bounded() {
        let mut record = revoked("agent/a", 10);
        record.merge(&revoked("agent/b", 20));
        record.expire(at(115));
        assert!(record.revoked("agent/a").is_none() && record.revoked("agent/b").is_some());
        for n in 0..ENTRIES as u64 + 10 {
            record.merge(&revoked(&format!("agent/{n}"), 100 + n));
        }
        record.expire(at(115));
        assert_eq!(record.revocations.len(), ENTRIES);
        assert!(record.revoked("agent/b").is_none(), "the first to expire");
    }
}
