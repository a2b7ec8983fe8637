//! Chooses the one replica that sets a backend's throttle.

use crate::store::ReplicaId;

/// Returns the first replica by name whose load is at least half that of the busiest one.
pub(super) fn choose<'a>(
    loads: impl Iterator<Item = (&'a ReplicaId, f64)> + Clone,
) -> Option<&'a ReplicaId> {
    let most = loads.clone().map(|(_, load)| load).fold(0.0, f64::max);
    let busy = loads.filter(|(_, load)| *load >= most / 2.0);
    busy.map(|(replica, _)| replica).min()
}
