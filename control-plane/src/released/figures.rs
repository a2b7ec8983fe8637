//! The released items of `control_plane::figures`.

pub use crate::aggregation::statistics::{
    CANDIDATES_TOLD, Intake, Noted, SPAN, ServiceStatistics as Services, Statistics as Figures,
};

pub mod claims {
    pub use crate::aggregation::statistics::services::demand_caps::FleetDemand as Known;
}

pub mod probes {
    pub use crate::aggregation::statistics::health_checks::HealthCheckResults as Probes;
}

pub mod quotas {
    pub use crate::aggregation::statistics::quotas::{OfKey, QuotaStatistics as Quotas, Rates};
}
