//! Keeps the Rust paths of earlier releases working. New code does not use these names.
//!
//! Each inline module holds the released names of the module that it is named after, which
//! re-exports them with one hidden glob import.

mod failover_limit;
mod first_comparison;
mod first_limiter;

pub(crate) mod root {
    pub use crate::{
        AgentView as Witness, OutlierCandidate as Accused, OutlierKind as AccusedKind,
    };

    #[doc(hidden)]
    pub mod accused {
        pub use crate::outliers::{
            ACCUSED_KEPT, LEAST_SHARED, Outlier as Blamed, OutlierCandidate as Accused,
            OutlierKind as AccusedKind, merge,
        };
    }

    #[doc(hidden)]
    pub mod asking {
        pub use crate::report_requests::{
            OTHERS_AFTER, RecentOverloads as Refusals, ReportRequests as Asking,
            ReportRounds as Turns, SecondRound as SecondTurn, pace,
        };
    }

    #[doc(hidden)]
    pub mod blast {
        pub use crate::blast_radius::{is_confined, may_open};
    }

    #[doc(hidden)]
    pub mod heavy {
        pub use crate::heavy_clients::{HeavyClients as HeavyCallers, is_heavy};
    }

    #[doc(hidden)]
    pub mod vantage {
        pub use crate::verdict::{
            AgentView as Witness, FleetView, PopView, Verdict, awaits_reports, judge,
        };
    }
}

pub(crate) mod admission {
    pub use crate::admission::{Blocked as Shut, RejectionReason as RefusalReason};
}

pub(crate) mod backpressure {
    pub use crate::backpressure::{
        DemandTracker as Meter, LearnedState as Memory, LimitAlgorithm as Law, LimitInputs as Terms,
    };
}

pub(crate) mod breaker {
    pub use crate::breaker::BreakerEvent as Happening;
}

pub(crate) mod controller {
    use std::borrow::Cow;

    pub use crate::controller::Evaluation as Look;
    use crate::{
        Breaker, BreakerPolicy, Timestamp, Tuning, alternatives::Alternatives,
        controller::Controller,
    };

    impl Controller {
        #[doc(hidden)]
        pub fn policy<'a>(
            &mut self,
            configured: (&'a BreakerPolicy, Tuning),
            is_alone: bool,
            breaker: &Breaker,
            now: Timestamp,
        ) -> Cow<'a, BreakerPolicy> {
            let others = Alternatives::assumed(is_alone);
            self.policy_for(configured, &others, &self.queue(), breaker, now)
        }
    }
}

pub(crate) mod endpoints {
    #[doc(hidden)]
    pub mod comparison {
        pub use crate::released::first_comparison::{Comparison, Review, Totals};
    }
}

pub(crate) mod plan {
    pub use crate::plan::RegionStatistics as RegionFigures;
}

pub(crate) mod plan_bands {
    pub use crate::plan::bands::AssignedRegion as Placed;
}

pub(crate) mod queue {
    pub use crate::queue::LimiterInputs as Terms;
    pub use crate::released::{
        failover_limit::FailoverLimit,
        first_limiter::{Flow, Queue, SPAN, Slowness},
    };
}

pub(crate) mod reporting {
    pub use crate::reporting::{ReportSchedule as Rhythm, SteadyStateSchedule as CalmRound};
}

pub(crate) mod rollout {
    pub use crate::rollout::{
        AgentReport as Witness, ResponseClass as Answer, ResponseTracker as Meter,
        StageEvaluator as Judge,
    };
}

pub(crate) mod split {
    pub use crate::split::{BaselineLatency as UsualLatency, OutcomesByAgent as Witnesses};
}

pub(crate) mod steering {
    pub use crate::steering::{
        AbortConditions as Guard, ClientOutcomes as Callers, SteeringEvent as Steered,
    };
}

pub(crate) mod weights {
    pub use crate::weights::ProxyOutcomes as Ends;
}
