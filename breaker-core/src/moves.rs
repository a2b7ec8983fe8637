//! Decides whether a request may leave its region.
//!
//! Moving a request has a cost, because a standby may lag, have a cold cache or have its own state.
//! The evidence must match that cost. Agents ask [`Interchangeable::allows`] before every move
//! that the failover plan does not prescribe.

/// Says for which requests a service's regions can stand in for each other.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Interchangeable {
    /// Any request may move on any sign of trouble.
    Always,
    /// A suspicion moves only repeatable requests. Other requests need proof.
    #[default]
    ForRepeatable,
    /// Only the failover plan moves traffic, and it never divides a POP's traffic among regions.
    Never,
}

/// The strength of a reason to move a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Grounds {
    /// A precaution, or a sign of trouble that one agent has seen.
    Suspicion,
    /// The evidence that opens a breaker, a sustained overload or an operator's instruction.
    Proof,
}

impl Interchangeable {
    /// Returns whether an agent may send a request to another region than the planned one.
    pub const fn allows(self, grounds: Grounds, is_repeatable: bool) -> bool {
        match self {
            Self::Always => true,
            Self::ForRepeatable => is_repeatable || matches!(grounds, Grounds::Proof),
            Self::Never => false,
        }
    }

    /// Returns whether the service's traffic moves only as a whole.
    pub const fn moves_whole(self) -> bool {
        matches!(self, Self::Never)
    }
}
