//! Gives the simulated endpoints their addresses, and hashes sticky users to them.

use std::net::{Ipv4Addr, SocketAddr};

use fleet_rules::{
    endpoints::{choice, key_of},
    shed::ShedKey,
};

use super::{Instance, Scenario};

/// The port of the first endpoint. The other endpoints use the ports that follow, and then their replacements.
const FIRST_PORT: usize = 9000;

impl Scenario {
    /// Returns the address that an endpoint has at `now`.
    pub(crate) fn address(&self, instance: Instance, now: f64) -> SocketAddr {
        let replaced = self.generation(instance, now) * self.regions * self.endpoints;
        let port = FIRST_PORT + replaced + self.index(instance);
        (Ipv4Addr::LOCALHOST, port as u16).into()
    }

    /// Returns the endpoint that has, or once had, the address with this `port`.
    pub(crate) fn instance_at(&self, port: u16) -> Option<Instance> {
        let index = usize::from(port).checked_sub(FIRST_PORT)?;
        self.all_instances()
            .nth(index % (self.regions * self.endpoints))
    }

    /// Returns the one of `candidates` to which consistent hashing sends a sticky `user`. Every gateway
    /// uses the same hash, so that none has more luck with an uneven spread than another.
    pub(crate) fn own_endpoint(
        &self,
        user: u32,
        candidates: impl Iterator<Item = Instance>,
        now: f64,
    ) -> Option<Instance> {
        let salt = |instance: &Instance| key_of(self.address(*instance, now));
        let key = ShedKey::of(user.to_string().as_bytes());
        choice::for_key(&Vec::from_iter(candidates), salt, key).copied()
    }
}
