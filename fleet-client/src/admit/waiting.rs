//! Lets a request that was not admitted wait, where it may: for room in another region, for a throttle, or for a slot.

use tokio::time::Instant;

use crate::admit::{
    backend::BackendIndex,
    gate::CoreGate,
    permit::Permit,
    refusal::{Denied, RefusalReason},
    repeats::Fingerprint,
    service::{RequestInfo, Service},
};

impl CoreGate {
    /// Waits after [`Denied::Full`], at most `until` the caller's deadline.
    ///
    /// # Errors
    /// It is not admitted afterwards either, or was denied in another way.
    pub async fn wait_for_permit(
        &self,
        (service, info, request): (&Service, &RequestInfo, Fingerprint),
        denied: Denied,
        until: Option<Instant>,
        make_room: &impl Fn(BackendIndex) -> bool,
    ) -> Result<Permit, Denied> {
        let denied = match denied {
            // Its first region is open, and the others are full.
            Denied::Full(open)
                if !matches!(open.reason, RefusalReason::Throttle | RefusalReason::Limit) =>
            {
                match self
                    .hold_for_failover((service, info), open, until, make_room)
                    .await
                {
                    Ok(permit) => return Ok(permit),
                    Err(denied) => denied,
                }
            }
            denied => denied,
        };
        match denied {
            Denied::Full(refusal) if refusal.reason == RefusalReason::Throttle => {
                self.hold((service, info, request), refusal, until, make_room)
                    .await
            }
            Denied::Full(full) => self.wait(service, info, full, make_room).await,
            denied => Err(denied),
        }
    }
}
