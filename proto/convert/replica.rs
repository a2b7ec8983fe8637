//! Orders the stores of a fleet. Agents and replicas must agree on this order.

use crate::v1::StoreIdentity;

impl StoreIdentity {
    /// Returns whether agents should leave the store `other` for this one, because this store is
    /// newer and belongs to the same fleet.
    pub fn supersedes(&self, other: &Self) -> bool {
        !self.fleet.is_empty()
            && self.fleet == other.fleet
            && (self.create_ms, &self.id) > (other.create_ms, &other.id)
    }
}
