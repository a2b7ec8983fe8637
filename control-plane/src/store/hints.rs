//! Change notifications (hints) from the store. They let a replica sync immediately instead of
//! waiting for its next poll. Hints may be lost, so a hint carries no data and only names what to
//! read again.

use fleet_rules::{BackendName, ids::ServiceName};
use tokio::sync::broadcast;

use super::About;

/// A notification that something in the store has changed and should be read again.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hint {
    /// This backend's record or events have changed.
    Backend(BackendName),
    /// This service's record or events have changed.
    Service(ServiceName),
    /// The fleet file has changed.
    Config,
    /// There are new events about the fleet as a whole.
    Events,
    /// Notifications may have been missed, so everything should be read again.
    Everything,
}

impl From<About> for Hint {
    fn from(about: About) -> Self {
        match about {
            About::Fleet => Self::Events,
            About::Backend(name) => Self::Backend(name),
            About::Service(name) => Self::Service(name),
        }
    }
}

/// A subscription to the store's change notifications.
#[derive(Debug)]
pub struct Hints(pub(super) broadcast::Receiver<Hint>);

impl From<broadcast::Receiver<Hint>> for Hints {
    fn from(receiver: broadcast::Receiver<Hint>) -> Self {
        Self(receiver)
    }
}

impl Hints {
    /// Waits for the next notification. Never returns once the store has been dropped. This method
    /// is cancel safe.
    pub async fn next(&mut self) -> Hint {
        match self.0.recv().await {
            Ok(hint) => hint,
            Err(broadcast::error::RecvError::Lagged(_)) => Hint::Everything,
            Err(broadcast::error::RecvError::Closed) => std::future::pending().await,
        }
    }
}
