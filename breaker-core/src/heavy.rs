//! Sheds heavy callers first.
//!
//! [The shedding order](crate::shed) admits or refuses each caller as a whole. That misses its share by far if
//! one caller sends much of the demand. So all other callers come first, and the requests of heavy ones follow
//! one by one, such that a cut leaves each of them the same rate.

use crate::shed::{Priority, ShedKey};

/// A caller with this share of its priority's demand is heavy.
const HEAVY: f64 = 0.05;

/// Its count must exceed that share by so many standard deviations.
const BY_CHANCE: f64 = 3.0;

/// Whether a caller with so many of `all` recent requests is heavy.
pub fn is_heavy(requests: f64, all: f64) -> bool {
    let least = HEAVY * all;
    requests >= least + BY_CHANCE * least.max(1.0).sqrt()
}

/// Upper bound of the share of the demand that a plan does not cover.
const MOST_UNPLANNED: f64 = 0.9;

/// The heavy callers of one origin.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct HeavyCallers {
    /// By priority: the hash of each one's key, and its share of that priority's demand.
    callers: [Vec<(u64, f64)>; 4],
    unplanned: f64,
}

impl HeavyCallers {
    /// Shares are cut so that those of one priority add up to 1 at most.
    pub fn new(callers: impl IntoIterator<Item = (Priority, u64, f64)>) -> Self {
        let mut all = Self::default();
        for (priority, hash, share) in callers {
            let callers = &mut all.callers[priority as usize];
            let left = 1.0 - callers.iter().map(|(_, share)| share).sum::<f64>();
            if share >= HEAVY && left >= HEAVY {
                callers.push((hash, share.min(left)));
            }
        }
        all
    }

    /// The plan leaves out this share of the demand, so its cut admits too many. Heavy callers make up for that.
    #[must_use]
    pub fn with_unplanned(self, share: f64) -> Self {
        let unplanned = if share > 0.0 {
            share.min(MOST_UNPLANNED)
        } else {
            0.0
        };
        Self { unplanned, ..self }
    }

    /// A request's place within its priority, [0, 1). `usual` is its place without heavy callers; `next`
    /// spreads the requests of a heavy one evenly over [0, 1).
    pub fn place(
        &self,
        (priority, key): (Priority, Option<ShedKey>),
        usual: f64,
        next: impl FnOnce() -> f64,
    ) -> f64 {
        let callers = &self.callers[priority as usize];
        let shares = callers.iter().map(|(_, share)| *share);
        let light = (1.0 - shares.clone().sum::<f64>()).max(0.0);
        match callers
            .iter()
            .find(|(hash, _)| Some(*hash) == key.map(ShedKey::bits))
        {
            None => light * usual,
            Some((_, own)) => {
                let level = own * next();
                let place = light + shares.map(|share| share.min(level)).sum::<f64>();
                (place / (1.0 - self.unplanned)).min(1.0_f64.next_down())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Of 1,000 requests of each of two heavy callers and of the light ones, those below a cut.
    fn admitted(cut: f64) -> [usize; 3] {
        let keys = [b"a", b"b", b"c"].map(|name| ShedKey::of(name));
        let shares = [(keys[0].bits(), 0.6), (keys[1].bits(), 0.2)];
        let heavy = HeavyCallers::new(shares.map(|(hash, share)| (Priority::Normal, hash, share)));
        keys.map(|key| {
            let evenly = (0..1000).map(|n| (f64::from(n) + 0.5) / 1000.0);
            evenly
                .filter(|x| heavy.place((Priority::Normal, Some(key)), *x, || *x) < cut)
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
        // 50 fit; 100 are wanted, 70 by one caller; the plan knows of 62.5 and admits 80 %.
        let key = ShedKey::of(b"a");
        let heavy = HeavyCallers::new([(Priority::Normal, key.bits(), 0.7)]).with_unplanned(0.375);
        let evenly = (0..70).map(|n| (f64::from(n) + 0.5) / 70.0);
        let admitted =
            evenly.filter(|x| heavy.place((Priority::Normal, Some(key)), *x, || *x) < 0.8);
        assert_eq!(admitted.count(), 20);
    }

    #[test]
    fn a_few_requests_make_nobody_heavy() {
        assert!(!is_heavy(3.0, 4.0) && !is_heavy(20.0, 300.0));
        assert!(is_heavy(30.0, 300.0));
    }
}
