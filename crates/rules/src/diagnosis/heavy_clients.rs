//! Sheds the requests of heavy clients (those that send a large share of the demand) first.
//!
//! [The shedding order](crate::shed) normally admits or rejects all of a client's requests
//! together. That is too coarse for a heavy client: to shed 10 %, it might reject a client that
//! sends 50 %. Heavy clients are therefore shed request by request, before any other client of the
//! same priority. The largest is cut first, so that all heavy clients end up capped at the same
//! rate.

use crate::shed::{Priority, ShedKey};

/// A client counts as heavy, and has its requests shed first, once it sends this share of the
/// requests of one priority.
const HEAVY: f64 = 0.05;

/// A client counts as heavy only if its request count exceeds the threshold share (`HEAVY`) by this
/// many standard deviations, to rule out chance.
const BY_CHANCE: f64 = 3.0;

/// Returns whether a client that sent `requests` out of `all` recent requests counts as heavy. A
/// heavy client's requests are rejected first when load is shed, and are served last in a queue.
pub fn is_heavy(requests: f64, all: f64) -> bool {
    let least = HEAVY * all;
    requests >= least + BY_CHANCE * least.max(1.0).sqrt()
}

/// The cap on the share of a service's demand that is treated as missing from the failover plan. A
/// plan that underestimates demand admits too many requests. To compensate, more requests are
/// rejected from the clients that send the most (see `with_unplanned`).
const MOST_UNPLANNED: f64 = 0.9;

/// The clients that send a large share of the demand, and whose requests are therefore shed first.
/// Covers one group of points of presence that have the same order of preferred regions.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HeavyClients {
    /// For each priority, the hash of each heavy client's key and its share of that priority's
    /// demand.
    clients: [Vec<(u64, f64)>; 4],
    unplanned: f64,
}

impl HeavyClients {
    /// Creates the set of heavy clients. Each entry holds a priority, the hash of a client's key,
    /// and that client's share of the priority's requests. Shares are capped so that they add up to
    /// at most 1 per priority.
    pub fn new(clients: impl IntoIterator<Item = (Priority, u64, f64)>) -> Self {
        let mut all = Self::default();
        for (priority, hash, share) in clients {
            let clients = &mut all.clients[priority as usize];
            let left = 1.0 - clients.iter().map(|(_, share)| share).sum::<f64>();
            if share >= HEAVY && left >= HEAVY {
                clients.push((hash, share.min(left)));
            }
        }
        all
    }

    /// Sets the share of the demand that the failover plan does not account for. Such a plan admits
    /// too many requests. To compensate, more requests are rejected from heavy clients, which are
    /// those that send a large share of the demand.
    #[must_use]
    pub fn with_unplanned(self, share: f64) -> Self {
        let unplanned = if share > 0.0 {
            share.min(MOST_UNPLANNED)
        } else {
            0.0
        };
        Self { unplanned, ..self }
    }

    /// Returns a request's position, in [0, 1), among the requests of its priority. Higher
    /// positions are rejected first when load is shed, and heavy clients' requests are given the
    /// highest. `usual` is the position that the request would have without heavy clients. `next`
    /// returns values that spread a heavy client's requests evenly over [0, 1).
    pub fn position(
        &self,
        (priority, key): (Priority, Option<ShedKey>),
        usual: f64,
        next: impl FnOnce() -> f64,
    ) -> f64 {
        let clients = &self.clients[priority as usize];
        let shares = clients.iter().map(|(_, share)| *share);
        let light = (1.0 - shares.clone().sum::<f64>()).max(0.0);
        match clients
            .iter()
            .find(|(hash, _)| Some(*hash) == key.map(ShedKey::bits))
        {
            None => light * usual,
            Some((_, own)) => {
                let level = own * next();
                let position = light + shares.map(|share| share.min(level)).sum::<f64>();
                (position / (1.0 - self.unplanned)).min(1.0_f64.next_down())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns how many of 1,000 requests are admitted at the share `cut`, for each of two heavy
    /// clients and for the light clients.
    fn admitted(cut: f64) -> [usize; 3] {
        let keys = [b"a", b"b", b"c"].map(|name| ShedKey::of(name));
        let shares = [(keys[0].bits(), 0.6), (keys[1].bits(), 0.2)];
        let heavy = HeavyClients::new(shares.map(|(hash, share)| (Priority::Normal, hash, share)));
        keys.map(|key| {
            let evenly = (0..1000).map(|n| (f64::from(n) + 0.5) / 1000.0);
            evenly
                .filter(|x| heavy.position((Priority::Normal, Some(key)), *x, || *x) < cut)
                .count()
        })
    }

    #[test]
    fn light_callers_come_first_and_heavy_ones_get_equal_rates() {
        assert_eq!(admitted(0.1), [0, 0, 500]);
        assert_eq!(admitted(0.5), [250, 750, 1000]);
        assert_eq!(admitted(0.9), [833, 1000, 1000]);
    }

    #[test]
    fn a_heavy_caller_makes_up_for_demand_that_the_plan_leaves_out() {
        // The capacity is 50 and the demand is 100, of which one client sends 70. The plan assumes
        // a demand of 62.5, so it admits 80 %.
        let key = ShedKey::of(b"a");
        let heavy = HeavyClients::new([(Priority::Normal, key.bits(), 0.7)]).with_unplanned(0.375);
        let evenly = (0..70).map(|n| (f64::from(n) + 0.5) / 70.0);
        let admitted =
            evenly.filter(|x| heavy.position((Priority::Normal, Some(key)), *x, || *x) < 0.8);
        assert_eq!(admitted.count(), 20);
    }

    #[test]
    fn a_few_requests_make_nobody_heavy() {
        assert!(!is_heavy(3.0, 4.0) && !is_heavy(20.0, 300.0));
        assert!(is_heavy(30.0, 300.0));
    }
}
