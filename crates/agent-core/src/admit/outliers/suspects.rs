//! Collects the requests that broke one connection after another, until they are reported. Such a
//! request may crash the endpoints that run it.

use std::{
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    time::Duration,
};

use fleet_rules::Timestamp;
use parking_lot::Mutex;

use crate::admit::latency::request_class::RequestClass;

/// Each URL is reported once in this time, and at most `MAX_URLS` are. A region that breaks all
/// connections makes every request a suspect, and must not flood the log.
const REPORTED_EVERY: Duration = Duration::from_secs(10);
const MAX_URLS: usize = 8;

/// The recent suspects at one backend.
#[derive(Debug, Default)]
pub struct Suspects {
    recent: Mutex<Vec<Suspect>>,
    /// Whether some are unreported. This spares the background task the lock.
    has_news: AtomicBool,
}

#[derive(Debug)]
struct Suspect {
    url: u64,
    group: u32,
    at: Timestamp,
    is_reported: bool,
}

impl Suspects {
    /// Adds a request of this class, and returns whether it will be reported.
    pub fn add(&self, class: &RequestClass, now: Timestamp) -> bool {
        let mut recent = self.recent.lock();
        recent.retain(|one| now.since(one.at) < REPORTED_EVERY);
        let is_new = recent.len() < MAX_URLS && recent.iter().all(|one| one.url != class.url);
        if is_new {
            recent.push(Suspect {
                url: class.url,
                group: class.group(),
                at: now,
                is_reported: false,
            });
            self.has_news.store(true, Relaxed);
        }
        is_new
    }

    /// Returns the groups, that is, the methods and routes, of the suspects since the last call.
    pub(crate) fn take_groups(&self) -> Vec<u32> {
        if !self.has_news.load(Relaxed) {
            return Vec::new();
        }
        let mut recent = self.recent.lock();
        self.has_news.store(false, Relaxed);
        let news = recent.iter_mut().filter_map(|one| {
            (!std::mem::replace(&mut one.is_reported, true)).then_some(one.group)
        });
        news.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_few_urls_are_reported_and_each_only_once_in_a_while() {
        let suspects = Suspects::default();
        let add = |path: char, ms| {
            let class = RequestClass::of("GET", &format!("/{path}"), Some(0));
            suspects.add(&class, Timestamp::from_millis(ms))
        };
        assert!(add('a', 0) && !add('a', 9_999));
        assert_eq!(('b'..='z').filter(|path| add(*path, 1)).count(), 7);
        assert_eq!(suspects.take_groups().len(), 8);
        assert!(suspects.take_groups().is_empty());
        assert!(add('a', 10_000));
        assert_eq!(suspects.take_groups().len(), 1);
    }
}
