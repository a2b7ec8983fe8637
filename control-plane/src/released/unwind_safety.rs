//! Keeps released types `RefUnwindSafe`. A `parking_lot` lock prevents the compiler from deriving
//! that trait.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::{
    agent_streams::handshake::rate_limit::HelloLimit,
    aggregation::{
        evaluation_queue::EvaluationQueue,
        report_requests::ReportRequester,
        snapshots::{Snapshots, services::ServiceSnapshots},
        statistics::{
            ServiceStatistics, Statistics, health_checks::HealthCheckResults,
            quotas::QuotaStatistics,
        },
    },
    api::http::Lease,
    auth::{Access, Rejections},
    decisions::{candidate::Candidates, published::PublishedDecisions, quotas::Quotas},
    state::{
        agent_copies::{AgentCopies, gathering::Gathering},
        clock::Clock,
        metrics::Metrics,
        peers::Peers,
        sessions::{Session, Sessions, quota_leases::QuotaOutbox, report_now::ReportNowOutbox},
    },
    store::{memory::MemoryStore, redis::RedisStore},
};

impl RefUnwindSafe for Access {}
impl RefUnwindSafe for AgentCopies {}
impl RefUnwindSafe for Candidates {}
impl RefUnwindSafe for Clock {}
impl RefUnwindSafe for EvaluationQueue {}
impl RefUnwindSafe for Gathering {}
impl RefUnwindSafe for HealthCheckResults {}
impl RefUnwindSafe for HelloLimit {}
impl RefUnwindSafe for Lease {}
impl RefUnwindSafe for MemoryStore {}
impl RefUnwindSafe for Metrics {}
impl RefUnwindSafe for Peers {}
impl RefUnwindSafe for PublishedDecisions {}
impl RefUnwindSafe for QuotaOutbox {}
impl RefUnwindSafe for QuotaStatistics {}
impl RefUnwindSafe for Quotas {}
impl RefUnwindSafe for RedisStore {}
impl RefUnwindSafe for Rejections {}
impl RefUnwindSafe for ReportNowOutbox {}
impl RefUnwindSafe for ReportRequester {}
impl RefUnwindSafe for ServiceSnapshots {}
impl RefUnwindSafe for ServiceStatistics {}
impl RefUnwindSafe for Session {}
impl RefUnwindSafe for Sessions {}
impl RefUnwindSafe for Snapshots {}
impl RefUnwindSafe for Statistics {}
impl UnwindSafe for Access {}
impl UnwindSafe for MemoryStore {}
impl UnwindSafe for RedisStore {}
impl UnwindSafe for Session {}
impl UnwindSafe for Sessions {}
