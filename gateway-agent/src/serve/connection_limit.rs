//! Limits the number of client connections, both in total and per client address.
//!
//! The limits are touched only when a connection opens or closes, so requests never take their
//! locks.

use std::{
    collections::HashMap,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use parking_lot::{Mutex, MutexGuard};

/// The number of separately locked shards in the table of client addresses.
const SHARDS: usize = 64;

/// The counts of open client connections, shared by all cores.
#[derive(Debug, Clone, Default)]
pub(crate) struct ConnectionLimit {
    all: Arc<AtomicUsize>,
    by_address: Arc<Addresses>,
}

#[derive(Debug)]
struct Addresses(Vec<Mutex<HashMap<u128, u32>>>);

/// A guard that counts one connection against the total limit until it is dropped.
#[derive(Debug)]
pub(crate) struct ConnectionSlot(Arc<AtomicUsize>);

/// A guard that counts one connection against its client address's limit until it is dropped.
#[derive(Debug)]
pub(crate) struct AddressSlot {
    addresses: Arc<Addresses>,
    key: u128,
}

impl ConnectionLimit {
    /// Returns the number of open connections.
    pub(crate) fn taken(&self) -> usize {
        self.all.load(Relaxed)
    }

    /// Reserves a slot for a connection, unless `most` connections are already open.
    pub(crate) fn take(&self, most: usize) -> Option<ConnectionSlot> {
        let client_slot = ConnectionSlot(self.all.clone());
        let taken = self.all.fetch_add(1, Relaxed);
        (taken < most).then_some(client_slot)
    }

    /// Reserves a slot for a connection from `address`, unless that address already has `most`
    /// connections.
    pub(crate) fn seat(&self, address: IpAddr, most: u32) -> Option<AddressSlot> {
        let key = key(address);
        let mut shard = self.by_address.shard(key);
        let taken = shard.entry(key).or_default();
        if *taken >= most {
            return None;
        }
        *taken += 1;
        Some(AddressSlot {
            addresses: self.by_address.clone(),
            key,
        })
    }
}

/// Returns the key under which a client's connections are counted: the IPv4 address, or the /64
/// prefix of an IPv6 address. A /64 is the smallest network assigned to one client.
fn key(address: IpAddr) -> u128 {
    match address.to_canonical() {
        IpAddr::V4(address) => u128::from(address.to_bits()),
        // Key an IPv6 client by its /64 prefix. The lowest bit is set so that the key for the
        // all-zero prefix differs from the key for 0.0.0.0.
        IpAddr::V6(address) => address.to_bits() >> 64 << 64 | 1,
    }
}

impl Default for Addresses {
    fn default() -> Self {
        Self((0..SHARDS).map(|_| Mutex::default()).collect())
    }
}

impl Addresses {
    fn shard(&self, key: u128) -> MutexGuard<'_, HashMap<u128, u32>> {
        // Hash both halves of the key, so that IPv4 and IPv6 clients are both spread over the
        // shards.
        let mixed = (key ^ key >> 64) as u64;
        let mixed = mixed.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 58;
        self.0[mixed as usize % SHARDS].lock()
    }
}

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
}

impl Drop for AddressSlot {
    fn drop(&mut self) {
        let mut shard = self.addresses.shard(self.key);
        if let Some(taken) = shard.get_mut(&self.key) {
            *taken -= 1;
            if *taken == 0 {
                shard.remove(&self.key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(text: &str) -> IpAddr {
        text.parse().expect("an address")
    }

    #[test]
    fn there_are_so_many_places_and_a_freed_one_can_be_taken() {
        let client_slots = ConnectionLimit::default();
        let mut taken: Vec<_> = (0..10).map_while(|_| client_slots.take(10)).collect();
        assert_eq!(taken.len(), 10);
        assert!(client_slots.take(10).is_none());
        taken.pop();
        assert!(client_slots.take(10).is_some());
    }

    #[test]
    fn an_address_has_fewer_and_they_are_its_own() {
        let client_slots = ConnectionLimit::default();
        let one = address("192.0.2.1");
        let mut taken: Vec<_> = (0..3).map_while(|_| client_slots.seat(one, 3)).collect();
        assert_eq!(taken.len(), 3);
        assert!(client_slots.seat(one, 3).is_none());
        // An IPv4-mapped IPv6 address counts as the same client.
        assert!(client_slots.seat(address("::ffff:192.0.2.1"), 3).is_none());
        assert!(client_slots.seat(address("192.0.2.2"), 3).is_some());
        taken.pop();
        assert!(client_slots.seat(one, 3).is_some());
    }

    #[test]
    fn all_addresses_of_one_64_are_one_client() {
        let client_slots = ConnectionLimit::default();
        let _seat = client_slots
            .seat(address("2001:db8::1"), 1)
            .expect("it is free");
        assert!(client_slots.seat(address("2001:db8::ffff:2"), 1).is_none());
        assert!(client_slots.seat(address("2001:db8:0:1::1"), 1).is_some());
    }

    #[test]
    fn an_address_without_connections_is_forgotten() {
        let client_slots = ConnectionLimit::default();
        for n in 0..1000_u32 {
            drop(client_slots.seat(std::net::Ipv4Addr::from_bits(n).into(), 1));
        }
        let known: usize = client_slots
            .by_address
            .0
            .iter()
            .map(|shard| shard.lock().len())
            .sum();
        assert_eq!(known, 0);
    }
}
