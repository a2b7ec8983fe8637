//! Defines the order in which requests are rejected when load is shed.
//!
//! Requests are ordered by priority, then by a hash of the current hour and their shed key (a value
//! such as a user ID). Every agent cuts this order at the same point, so a user is admitted
//! everywhere or nowhere (DAGOR, Zhou et al., SoCC 2018, used by WeChat). The same users are
//! rejected for at most an hour.

use std::ops::{Add, AddAssign, Index, IndexMut};

/// The priority of a request. Variants are listed from most to least important.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Priority {
    /// The highest priority, shed last. For example, payments.
    Critical,
    /// The second-highest priority. These requests are shed only after all NORMAL and LOW requests
    /// have been shed.
    High,
    /// The default priority.
    #[default]
    Normal,
    /// The lowest priority, shed first. For example, marketing analytics.
    Low,
}

impl Priority {
    /// Returns the priority's name as operators and clients write it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Critical => "CRITICAL",
            Self::High => "HIGH",
            Self::Normal => "NORMAL",
            Self::Low => "LOW",
        }
    }

    /// All priorities, most important first.
    pub const ALL: [Self; 4] = [Self::Critical, Self::High, Self::Normal, Self::Low];
}

/// A request count or request rate for each priority.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ByPriority(pub [f64; 4]);

impl ByPriority {
    /// Returns the sum over all priorities.
    pub fn total(&self) -> f64 {
        self.0.iter().sum()
    }
}

impl Index<Priority> for ByPriority {
    type Output = f64;

    fn index(&self, priority: Priority) -> &f64 {
        &self.0[priority as usize]
    }
}

impl IndexMut<Priority> for ByPriority {
    fn index_mut(&mut self, priority: Priority) -> &mut f64 {
        &mut self.0[priority as usize]
    }
}

impl Add for ByPriority {
    type Output = Self;

    fn add(mut self, rhs: Self) -> Self {
        self += rhs;
        self
    }
}

impl AddAssign for ByPriority {
    fn add_assign(&mut self, rhs: Self) {
        for (mine, theirs) in self.0.iter_mut().zip(rhs.0) {
            *mine += theirs;
        }
    }
}

/// The share of requests that has each priority. The shares add up to 1, and the default is all
/// NORMAL.
///
/// Agents combine this mix with the admitted share to compute which requests to shed. The control
/// plane distributes the mix instead of the resulting cutoff, because the mix rarely changes while
/// the cutoff changes constantly.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Mix(ByPriority);

impl Default for Mix {
    fn default() -> Self {
        Self(ByPriority([0.0, 0.0, 1.0, 0.0]))
    }
}

impl Mix {
    /// Computes each priority's share of the requests from the per-priority rates in `demand`. If
    /// there is no demand, returns the default, in which all requests are NORMAL.
    pub fn of(demand: ByPriority) -> Self {
        let total = demand.total();
        if !(total > 0.0 && total.is_finite()) {
            return Self::default();
        }
        // Do not rescale shares that already add up to 1, so that rounding does not alter a
        // priority mix that is serialised and read back.
        let total = if (total - 1.0).abs() < 1e-9 {
            1.0
        } else {
            total
        };
        Self(ByPriority(
            demand.0.map(|rate| (rate / total).clamp(0.0, 1.0)),
        ))
    }

    /// Returns the share of each priority. The shares add up to 1.
    pub const fn shares(&self) -> ByPriority {
        self.0
    }

    /// Returns a request's position among all requests, in [0, 1). Requests with a higher position
    /// are shed first: if the share `a` of the demand is admitted, those with a position below `a`
    /// pass.
    ///
    /// `position` is the request's position among the requests of its own priority, also in [0, 1).
    pub fn position(&self, priority: Priority, position: f64) -> f64 {
        let before: f64 = self.0.0[..priority as usize].iter().sum();
        before + self.0[priority] * position
    }

    /// Returns the share of the requests with this `priority` that are admitted when load is shed.
    /// `admission` is the admitted share across all priorities.
    pub fn admitted(&self, priority: Priority, admission: f64) -> f64 {
        if admission >= 1.0 {
            return 1.0;
        }
        let before: f64 = self.0.0[..priority as usize].iter().sum();
        let share = self.0[priority];
        if share > 0.0 {
            ((admission - before) / share).clamp(0.0, 1.0)
        } else {
            // No requests of this priority have been seen so far. Admit the priority fully if the
            // higher priorities do not use up the admitted share, and reject it fully if they do.
            f64::from(u8::from(before < admission))
        }
    }
}

/// The hash of a shed key, the value that groups requests which are admitted or shed together. The
/// hash is the same on every host and in every version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ShedKey(u64);

impl ShedKey {
    /// Hashes the value of a shed key, such as a user ID. Requests with the same value are admitted
    /// or shed together.
    pub fn of(value: &[u8]) -> Self {
        Self(fnv1a(value))
    }

    /// Returns the shed key's hash, which is displayed instead of the original value (such as a
    /// user ID).
    pub const fn bits(self) -> u64 {
        self.0
    }

    /// Returns this shed key's pseudo-random position in [0, 1). Within a priority, requests with a
    /// higher position are shed first.
    ///
    /// The position depends on `salt` and on `hour` (Unix time / 3600). Failover plans use the
    /// service name as the salt and throttles use the backend name, so that the region chosen for a
    /// request does not affect whether the request is throttled.
    pub fn position(self, salt: Self, hour: u64) -> f64 {
        let mixed = finish(self.0 ^ finish(salt.0 ^ finish(hour)));
        // Convert the hash to a number in [0, 1). Use only its top 53 bits, because that is the
        // precision of an `f64`.
        (mixed >> 11) as f64 / (1_u64 << 53) as f64
    }
}

/// Returns the 64-bit FNV-1a hash (Fowler, Noll, Vo) of `bytes`, which is the same on every host
/// and in every version.
pub(crate) fn fnv1a(bytes: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3);
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, step)
}

/// Applies the SplitMix64 finaliser (Steele, Lea, Flood, OOPSLA 2014), so that keys differing in
/// one bit get unrelated hashes.
pub(crate) const fn finish(mut x: u64) -> u64 {
    x = x.wrapping_add(0x9e37_79b9_7f4a_7c15);
    x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ (x >> 31)
}
