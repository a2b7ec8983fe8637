//! The released items of `control_plane::decide`.

pub mod candidate {
    pub use crate::decisions::candidate::{
        CandidateBreaker as Beside, Candidates, Episode, Samples, policies, room, widened,
    };
}

pub mod commit {
    pub use crate::decisions::commit::{
        ATTEMPTS, Attempt, BackendRecord, BackendRecord as Known, ServiceRecord as KnownService,
    };
}

pub mod coordinator {
    pub use crate::decisions::coordinator::{CALM, Coordinator, HOT, IDLE, SPACING};
}

pub mod drills {
    pub use crate::decisions::drills::{left_behind, observe, shown};
}

pub mod probes {
    pub use crate::{
        decisions::health_checks::{
            configured, is_complete, is_hopeless, place, run, status, unhealthy, why, wire,
        },
        state::sessions::health_checks::Assignment,
    };
}

pub mod settle {
    pub use crate::recovery::startup::{remember_identity, run};
}
