//! Says which regions a request may use.
//!
//! That depends on how a service's regions share their data, which no measurement shows, so the
//! service declares it. Plans, retries, trials and every other move choose only among the regions
//! that [`Interchangeable::usable_regions`] returns.

/// Says for which requests a service's regions can stand in for each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Interchangeable {
    /// Every region can serve every request, so the service has no write region.
    Always,
    /// Every region can serve reads and repeatable requests.
    ForRepeatable,
    /// Other regions serve reads only while the write region is down.
    #[default]
    WhileDown,
    /// Only the write region serves requests.
    Never,
}

/// The regions that a request may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Usable {
    /// Every region of the request's POP.
    All,
    /// Only the write region.
    WriteRegion,
}

impl Interchangeable {
    /// Returns the regions that a request may use.
    pub const fn usable_regions(self, is_read: bool, is_write_region_down: bool) -> Usable {
        match self {
            Self::Always => Usable::All,
            Self::ForRepeatable if is_read => Usable::All,
            Self::WhileDown if is_read && is_write_region_down => Usable::All,
            Self::ForRepeatable | Self::WhileDown | Self::Never => Usable::WriteRegion,
        }
    }

    /// Returns whether reads go to the write region for as long as that is up.
    pub const fn reads_follow_writes(self) -> bool {
        matches!(self.usable_regions(true, false), Usable::WriteRegion)
    }

    /// Returns whether a write region that fails its health checks counts as down. Checks that fail
    /// in every region may be wrong, so only the strictest setting believes those.
    pub const fn is_down_if_unhealthy(self, is_another_healthy: bool) -> bool {
        is_another_healthy || matches!(self, Self::Never)
    }
}

/// A throttle of a write region whose reads may leave. Reads leave first, which frees their part of the
/// admitted share for writes. What fits in no region is still rejected by priority.
#[derive(Debug, Clone, Copy, PartialEq)]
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
