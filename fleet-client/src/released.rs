//! Keeps the Rust paths of earlier releases working. New code does not use these names.
//!
//! Each inline module holds the released names of the module that it is named after, which
//! re-exports them with one hidden glob import.

pub(crate) mod holds;
mod unwind_safety;

pub(crate) mod admit {
    pub use crate::admit::{
        counts::{dirty_set, diversion, errors, recorder, split},
        latency::{overdue, request_class, round_trip},
        outliers::{counts as blame, samples as accused},
    };

    /// The agent does not detect repeated requests, so a client's retry waits in the queue
    /// like any other request.
    #[doc(hidden)]
    pub mod repeats {
        pub use crate::released::holds::Fingerprint;
    }

    #[doc(hidden)]
    pub mod kind {
        pub use crate::admit::latency::request_class::RequestClass as Kind;
    }

    #[doc(hidden)]
    pub mod stance {
        pub use breaker_core::admission::Shares;

        pub use crate::admit::rule::{AdmissionRule as Stance, Inputs, Rule, ruling};
    }

    #[doc(hidden)]
    pub mod steer {
        pub use breaker_core::plan::bands::{AssignedRegion as Placed, Band, Bands};
    }

    #[doc(hidden)]
    pub mod way {
        pub use crate::admit::routing::{
            Directions, Injection, RegionRouting as Way, Strategy as Course,
        };
    }

    #[doc(hidden)]
    pub mod refusal {
        pub use crate::admit::rejection::{
            Denied, OverQuota, Rejected as Refusal, RejectionReason as RefusalReason, Shed,
        };
    }
}

pub(crate) mod admit_backpressure {
    pub use crate::admit::backpressure::KeptSlot as KeptPlace;
}

pub(crate) mod admit_counts {
    #[doc(hidden)]
    pub mod answers {
        pub use crate::admit::counts::responses::{Counted, ResponseCounters as Answers};
    }
}

pub(crate) mod admit_counts_errors {
    pub use crate::admit::counts::errors::ErrorLabels as What;
}

pub(crate) mod admit_outliers_counts {
    pub use crate::admit::outliers::counts::{
        CandidateCounts as Accused, GroupBy as By, OutlierTracker as Blame,
    };
}

pub(crate) mod admit_outliers_samples {
    pub use crate::admit::outliers::samples::OutcomeSample as Note;
}

pub(crate) mod admit_permit {
    pub use crate::admit::permit::PendingOutcome as Owed;
    pub use crate::admit::permit::UpgradeSlot as Stay;
}

pub(crate) mod admit_service {
    pub use crate::admit::service::RequestInfo as Wish;
}

pub(crate) mod admit_shed_order {
    pub use crate::admit::shed_order::ShedPositions as Places;
}

pub(crate) mod classify {
    pub use crate::classify::OverloadResponse as OverloadAnswer;
}

pub(crate) mod fleet {
    #[doc(hidden)]
    pub mod steered {
        pub use crate::fleet::service_state::ServiceState as Steered;
    }

    #[doc(hidden)]
    pub mod watched {
        pub use crate::fleet::backend_state::{BackendState as Watched, Change, Context};
    }
}

pub(crate) mod fleet_apply {
    pub use crate::fleet::apply::ReceivedDecision as Held;
}

pub(crate) mod fleet_local {
    pub use crate::fleet::local::EvaluationInputs as Moment;
}

pub(crate) mod fleet_report {
    pub use crate::fleet::report::ReportSchedule as Rhythm;
}
