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
    /// Reads leave the write region only while it is down.
    WhileDown,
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
            Self::ForRepeatable | Self::WhileDown => is_read || matches!(grounds, Grounds::Proof),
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

/// A throttle of a region that keeps its writes. Reads leave first, which frees their part of the
/// admitted share for writes. What fits in no region is still rejected by priority.
#[derive(Debug, Clone, Copy, PartialEq)]
#[non_exhaustive]
pub struct ReadsFirst {
    /// The share of the writes that the region admits.
    pub writes: f64,
    /// The share of the reads that the region admits.
    pub reads: f64,
}

impl ReadsFirst {
    /// Divides a throttle that admits the share `admitted` of the demand. `reads` is the share of the
    /// demand that is reads, and `room` is the share that other regions could take.
    pub fn new(admitted: f64, reads: f64, room: f64) -> Self {
        if reads <= 0.0 {
            return Self {
                writes: admitted,
                reads: admitted,
            };
        }
        let writes = (admitted + room).min(admitted / (1.0 - reads)).min(1.0);
        Self {
            writes,
            reads: ((admitted - (1.0 - reads) * writes) / reads).max(0.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn writes_get_the_share_of_the_reads_that_can_leave() {
        for ((admitted, reads, room), expected) in [
            ((0.5, 0.75, 1.0), (1.0, 1.0 / 3.0)),
            ((0.25, 0.5, 1.0), (0.5, 0.0)),
            ((0.5, 0.5, 0.25), (0.75, 0.25)),
            ((0.5, 0.5, 0.0), (0.5, 0.5)),
            ((0.5, 0.0, 1.0), (0.5, 0.5)),
            ((0.5, 1.0, 1.0), (1.0, 0.5)),
        ] {
            let shares = ReadsFirst::new(admitted, reads, room);
            assert_eq!((shares.writes, shares.reads), expected, "{reads}, {room}");
        }
    }

    proptest! {
        #[test]
        fn the_region_gets_what_the_throttle_admits(
            admitted in 0.01..1.0f64,
            reads in 0.0..=1.0f64,
            room in 0.0..2.0f64,
        ) {
            let shares = ReadsFirst::new(admitted, reads, room);
            let sent = reads * shares.reads + (1.0 - reads) * shares.writes;
            prop_assert!((sent - admitted).abs() < 1e-9, "{shares:?}");
            prop_assert!(reads * (shares.writes - shares.reads) <= room + 1e-9, "{shares:?}");
        }
    }
}
