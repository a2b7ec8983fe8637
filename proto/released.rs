//! Keeps the traits that released messages had. prost stops deriving `Eq` and `Hash` when a message
//! gains a list of messages.

use std::hash::{Hash, Hasher};

use crate::v1::{Incident, StagedFile};

impl Eq for Incident {}

impl Hash for Incident {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.service, &self.summary, self.start_time).hash(state);
    }
}

/// The only floating-point field is a prediction's request rate, which is never NaN.
impl Eq for StagedFile {}

impl Hash for StagedFile {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.rollout, self.time_ms).hash(state);
    }
}
