//! Finds out when an HAProxy has stopped sending a service's requests for a switch of its write
//! region.
//!
//! HAProxy acknowledges nothing, and does not say which requests are in flight. A server has taken
//! a response once it asks again, so the HAProxy confirms when every server has asked twice and no
//! request has ended meanwhile.

use std::collections::BTreeMap;

use tokio::time::Instant;

use super::ASKED_FOR;

/// The maximum number of server names that are tracked for one service.
const SERVERS_KEPT: usize = 10_000;

/// The agent checks of one service's servers at one HAProxy.
#[derive(Debug, Default)]
pub(super) struct Hold {
    /// The term of the running switch, if any.
    term: Option<u64>,
    /// When each server last asked, and how many times in a row it was told to stop.
    servers: BTreeMap<String, (Instant, u8)>,
}

impl Hold {
    /// Records the response to a server's agent check. `term` is that of the switch for which the
    /// server was told to stop, if it was.
    pub(super) fn respond(&mut self, server: &str, term: Option<u64>) {
        if std::mem::replace(&mut self.term, term) != term {
            self.restart();
        }
        if self.servers.len() < SERVERS_KEPT || self.servers.contains_key(server) {
            let now = Instant::now();
            let (asked, told) = self.servers.entry(server.to_owned()).or_insert((now, 0));
            (*asked, *told) = (now, told.saturating_add(1));
        }
    }

    /// Records that a request has ended at a server, which may therefore still get others.
    pub(super) fn end_request(&mut self) {
        if self.term.is_some() {
            self.restart();
        }
    }

    fn restart(&mut self) {
        self.servers.values_mut().for_each(|(_, told)| *told = 0);
    }

    /// Returns whether the HAProxy sends no more requests during the switch with this term.
    pub(super) fn is_taken(&self, term: u64) -> bool {
        self.term == Some(term) && self.servers.values().all(|(_, told)| *told >= 2)
    }

    /// Forgets the servers that no longer ask, and returns whether any is left.
    pub(super) fn sweep(&mut self) -> bool {
        self.servers
            .retain(|_, (asked, _)| asked.elapsed() < ASKED_FOR);
        !self.servers.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_hold_is_taken_once_every_server_has_asked_twice_without_a_request() {
        let mut hold = Hold::default();
        let ask = |hold: &mut Hold, servers: &str, term| {
            servers.split(' ').for_each(|one| hold.respond(one, term));
            hold.is_taken(7)
        };
        assert!(!ask(&mut hold, "east west east west", None));
        assert!(!ask(&mut hold, "east east east west", Some(7)));
        hold.end_request();
        assert!(!ask(&mut hold, "west east west", Some(7)));
        assert!(ask(&mut hold, "east", Some(7)));
        assert!(!ask(&mut hold, "east", Some(8)) && !hold.is_taken(8));
    }
}
