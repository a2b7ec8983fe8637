//! Decides which checks a team's change must pass.
//!
//! Each key's row gives its [`KeyClass`]. Before you declare a key as confined, make sure that it cannot affect other
//! services through agents, Envoys or the control plane. A key that needs a grant must have a check in [`objections`].

use std::collections::BTreeSet;

use super::{Change, files};

/// Whether a team may change a fleet file key with a token that is limited to its own services.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyClass {
    /// The key affects only its own service, so a team may set any value.
    Confined,
    /// Some values of the key affect other services. A team may set such a value only with a
    /// permission that an admin has granted under `owners`. Without one, an admin must apply the
    /// change.
    NeedsGrant,
    /// A team cannot change the key or anything below it.
    AdminOnly,
}

/// The top-level keys that only an admin may set, so that a team's file cannot contain them.
const ADMIN_ONLY: [&str; 4] = ["pops", "defaults", "rollout", "owners"];

pub(crate) fn is_admin_only(key: &str) -> bool {
    ADMIN_ONLY.contains(&key)
}

pub(super) fn objections(change: &Change<'_>) -> Vec<String> {
    let (a, b) = (change.live, change.next);
    let differ = [
        a.pops != b.pops,
        a.defaults != b.defaults,
        a.rollout != b.rollout,
        a.owners != b.owners,
    ];
    // The checks below assume that these keys are unchanged.
    if let Some((key, _)) = ADMIN_ONLY.iter().zip(differ).find(|(_, differs)| *differs) {
        return vec![format!(
            "it changes {key}, which only an admin of the whole fleet may change"
        )];
    }
    let mut all = [
        change.foreign_services(),
        change.foreign_files(files::secret),
        change.foreign_files(files::all),
        change.foreign_targets(),
        change.foreign_clusters(),
        change.shared_servers(),
        change.foreign_identity_headers(),
        change.takeovers(),
    ]
    .concat();
    // Several checks can report the same problem.
    let mut seen = BTreeSet::new();
    all.retain(|objection| seen.insert(objection.clone()));
    all
}
