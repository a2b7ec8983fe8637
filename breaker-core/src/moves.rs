//! Decides whether a request may leave its region.
//!
//! A standby may lag or have its own state, so a write that lands there can be lost. A write
//! therefore leaves only a region that does not serve it, whereas a read also leaves a slow or full
//! one. Agents ask [`Interchangeable::allows`] before every move that the failover plan does not
//! prescribe. The plan moves reads and writes alike, so a breaker must not open for a region that is
//! merely slow if the service [keeps its writes](Interchangeable::keeps_writes).

/// Says for which requests a service's regions can stand in for each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Interchangeable {
    /// Writes move together with reads.
    Always,
    /// Reads leave a region that is slow, full or down. Writes leave only a region that does not
    /// serve them.
    #[default]
    ForRepeatable,
    /// Only the failover plan moves traffic, and it never divides a POP's traffic among regions.
    Never,
}

/// What a reason to move a request says about its region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grounds {
    /// The region is slow, is full or has had some errors, but may still serve the request.
    Suspicion,
    /// The region does not serve the request, or an operator has asked for the move.
    Proof,
}

impl Interchangeable {
    /// Returns whether an agent may send a request to another region than the planned one.
    pub const fn allows(self, grounds: Grounds, is_read: bool) -> bool {
        match self {
            Self::Always => true,
            Self::ForRepeatable => is_read || matches!(grounds, Grounds::Proof),
            Self::Never => false,
        }
    }

    /// Returns whether writes stay in a region for as long as it serves them.
    pub const fn keeps_writes(self) -> bool {
        !matches!(self, Self::Always)
    }

    /// Returns whether a slow or full region loses its reads, but keeps its writes.
    pub const fn moves_only_reads(self) -> bool {
        matches!(self, Self::ForRepeatable)
    }

    /// Returns whether the service's traffic moves only as a whole.
    pub const fn moves_whole(self) -> bool {
        matches!(self, Self::Never)
    }
}
