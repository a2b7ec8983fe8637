//! The phases of the limit algorithm.
//!
//! ```text
//! Off ──latency rises──▶ Precaution ──a queue is seen──▶ Limiting ◀──▶ TestingHigher, TestingLower
//! ```
//!
//! An experiment that disproves the queue leads back to `Precaution`. Only an agent enters `Contingency`.
//! Every phase returns to `Off` once the limit has not been needed for a few seconds.

/// What the limit algorithm is currently doing for one backend.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Phase {
    /// No limit is enforced.
    #[default]
    Off,
    /// Latency has risen, but the backend has not shown a queue. The limit is generous, and rises
    /// immediately if the backend turns out to have idle workers.
    Precaution,
    /// The backend has shown a queue. The limit is its estimated workers plus a short queue.
    Limiting,
    /// The limit is briefly raised, to find out whether the backend has unused capacity.
    TestingHigher,
    /// The limit is briefly lowered, to measure the backend's latency without queueing.
    TestingLower,
    /// The backend was overrun while no control plane watched it. The limit follows its throughput.
    Contingency,
}

impl Phase {
    /// Returns the phase's name in metrics.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Precaution => "precaution",
            Self::Limiting => "limiting",
            Self::TestingHigher => "testing_higher",
            Self::TestingLower => "testing_lower",
            Self::Contingency => "contingency",
        }
    }

    pub(super) const fn is_test(self) -> bool {
        matches!(self, Self::TestingHigher | Self::TestingLower)
    }

    /// Returns whether the backend has shown a queue under the current limit.
    pub const fn has_seen_queue(self) -> bool {
        !matches!(self, Self::Off | Self::Precaution)
    }
}
