//! The hashes under which baselines are stored and exchanged. All agents compute the same keys.

use crate::{PopId, shed::ShedKey};

/// The number of bits of a key that are a hash. The two bits above them hold the [`Scope`].
const HASH_BITS: u32 = 30;

/// Identifies a group of requests that has a baseline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Key(u32);

/// What a key stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Scope {
    Kind,
    /// The kinds that share a parent path, or a last path segment.
    Neighbours,
    /// A route, or the whole backend.
    Wide,
    /// All requests from one POP.
    Pop,
}

impl Key {
    pub(super) const BACKEND: Self = Self::new(Scope::Wide, 0);

    const fn new(scope: Scope, hash: u64) -> Self {
        // The high bits of a hash are better mixed.
        Self((scope as u32) << HASH_BITS | (hash >> (u64::BITS - HASH_BITS)) as u32)
    }

    /// Returns the key for the hash of one kind of request.
    pub const fn of_kind(hash: u64) -> Self {
        Self::new(Scope::Kind, hash)
    }

    pub(super) fn of_pop(pop: &PopId) -> Self {
        // The low bits of this hash tell similar names apart.
        let hash = ShedKey::of(pop.as_str().as_bytes()).bits();
        Self::new(Scope::Pop, hash << (u64::BITS - HASH_BITS))
    }

    /// Reads a key from a message.
    pub const fn from_bits(bits: u32) -> Self {
        Self(bits)
    }

    /// Returns the key as it is written in messages.
    pub const fn bits(self) -> u32 {
        self.0
    }

    pub(super) const fn scope(self) -> Scope {
        match self.0 >> HASH_BITS {
            0 => Scope::Kind,
            1 => Scope::Neighbours,
            2 => Scope::Wide,
            _ => Scope::Pop,
        }
    }
}

/// The groups that one request belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keys {
    pub(super) kind: Key,
    pub(super) neighbours: [Key; 2],
    pub(super) route: Key,
}

impl Keys {
    /// Creates the keys from the hashes of a request's kind, parent path, last path segment and
    /// route.
    pub const fn new(kind: u64, parent: u64, last_segment: u64, route: u64) -> Self {
        Self {
            kind: Key::of_kind(kind),
            neighbours: [
                Key::new(Scope::Neighbours, parent),
                Key::new(Scope::Neighbours, last_segment),
            ],
            route: Key::new(Scope::Wide, route),
        }
    }

    /// Reads the keys from a message.
    pub fn from_bits(bits: [u32; 4]) -> Self {
        let [kind, parent, last_segment, route] =
            bits.map(|bits| u64::from(bits) << (u64::BITS - HASH_BITS));
        Self::new(kind, parent, last_segment, route)
    }

    /// Returns the keys as they are written in messages.
    pub fn bits(self) -> [u32; 4] {
        let [parent, last_segment] = self.neighbours;
        [self.kind, parent, last_segment, self.route].map(Key::bits)
    }
}
