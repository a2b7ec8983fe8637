//! The released items of `control_plane::plane`.

pub use crate::{
    aggregation::evaluation_queue::{
        EvaluationQueue as Mailbox, PendingEvaluations as Letters, TrialReport as TrialAnswer,
    },
    state::shutdown::{pause, until_set},
};
