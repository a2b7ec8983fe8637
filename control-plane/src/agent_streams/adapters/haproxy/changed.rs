//! Tracks the backends whose weights we have changed at one HAProxy. Only these backends get a
//! weight in agent check responses, because sending any weight undoes an operator's `set weight`.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{BackendName, weights::Weight};
use tokio::time::Instant;

use super::lines::percent;

/// How long agent check responses keep including the full weight after a backend recovers. This
/// gives every server of the backend time to receive that weight.
const RESTORED_FOR: Duration = Duration::from_secs(15);

/// The backends whose weight the control plane has changed at one HAProxy. Each backend maps to the
/// time at which the control plane began to restore its full weight, or to `None` while the weight
/// is still reduced.
#[derive(Debug, Default)]
pub(super) struct Changed(BTreeMap<BackendName, Option<Instant>>);

impl Changed {
    /// Tracks whether a backend's weight is reduced at this HAProxy. Returns `true` if the response
    /// to the agent check must include a weight, which is the case while the weight is reduced and
    /// for a short time after it is restored.
    pub(super) fn follow(&mut self, backend: &BackendName, weight: Option<Weight>) -> bool {
        let is_down = percent(weight).is_none() && weight.is_some_and(|weight| weight.is_out);
        if percent(weight).is_some_and(|percent| percent < 100) {
            self.0.insert(backend.clone(), None);
        } else if let Some(restored) = self.0.get_mut(backend).filter(|_| !is_down)
            && restored.get_or_insert_with(Instant::now).elapsed() >= RESTORED_FOR
        {
            self.0.remove(backend);
        }
        self.0.contains_key(backend)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_weight_is_sent_only_to_set_or_undo_our_own() {
        let mut changed = Changed::default();
        let backend = BackendName::parse("pay/east").unwrap();
        let mut sends = |share| {
            let weight = Weight {
                share,
                ..Default::default()
            };
            changed.follow(&backend, Some(weight))
        };
        assert!(!sends(1.0) && !sends(0.0) && sends(0.3));
        tokio::time::advance(RESTORED_FOR).await;
        assert!(sends(1.0));
        tokio::time::advance(RESTORED_FOR).await;
        assert!(!sends(1.0));
    }
}
