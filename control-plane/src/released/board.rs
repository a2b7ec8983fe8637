//! The released items of `control_plane::board`.

use breaker_core::Timestamp;

use crate::store::ReplicaView;

pub use crate::aggregation::snapshots::{
    BackendSnapshot as Seen, Snapshots as Board, by_pop, traffic,
};

pub mod services {
    use crate::store::ServiceView;

    pub use crate::aggregation::snapshots::services::{
        ServiceSnapshot as SeenService, ServiceSnapshots as Services, traffic,
    };

    /// Adds up several replicas' statistics for a service. Kept only for compatibility: use
    /// `views.into_iter().sum()` instead.
    pub fn merge(views: impl IntoIterator<Item = ServiceView>) -> ServiceView {
        views.into_iter().sum()
    }

    /// Returns the demand for a service, by request priority. Kept only for compatibility: use
    /// [`ServiceView::demand`] instead.
    pub fn demand(figures: &ServiceView) -> breaker_core::ByPriority {
        figures.demand()
    }
}

/// Adds up several replicas' statistics for a backend. Kept only for compatibility: use
/// `views.into_iter().sum()` instead.
pub fn merge(views: impl IntoIterator<Item = ReplicaView>) -> ReplicaView {
    views.into_iter().sum()
}

/// Returns a backend's load, computed from its statistics. Kept only for compatibility: use
/// [`ReplicaView::load`] instead.
pub fn load(
    figures: &ReplicaView,
    suspects: &[breaker_core::evidence::Suspect],
    since: Timestamp,
    now: Timestamp,
) -> breaker_core::Load {
    figures.load(suspects, since, now)
}
