//! Injects a fault into an admitted request during a drill (a deliberate failure test). The fault
//! looks like a real backend failure, so that the drill also exercises everything that reacts to
//! real failures.

use std::{rc::Rc, time::Duration};

use agent_core::admit::permit::Permit;
use fleet_config::{Retry, Timeouts};
use fleet_rules::{
    outcome::{FailureKind, OutcomeClass},
    steering,
};
use http::Request;
use tokio::time::sleep;

use crate::{
    backend::{
        forward::{Again, Attempt, Call, forward},
        pool::Pool,
        retry::UNAVAILABLE,
        upload::Upload,
    },
    request::{agent_error::AgentError, upgrade::Upgrade},
};

/// Fails or delays a request as a drill (a deliberate failure test) specifies. A delayed request is
/// then forwarded normally.
pub(crate) async fn rehearse(
    mut permit: Permit,
    fault: steering::Fault,
    pool: Rc<Pool>,
    timeouts: Timeouts,
    (request, upgrade): (Box<Request<Upload>>, Option<Box<Upgrade>>),
    call: Call<'_>,
) -> Attempt {
    let (kind, waited) = match fault {
        steering::Fault::Error => (FailureKind::Http5xx, Duration::ZERO),
        steering::Fault::Dead => (FailureKind::Connect, Duration::ZERO),
        // If the injected delay would exceed the timeout for response headers, simulate that
        // timeout instead, and never forward the request.
        steering::Fault::Delay(by) if by >= timeouts.response_headers => {
            sleep(timeouts.response_headers).await;
            (FailureKind::Timeout, timeouts.response_headers)
        }
        steering::Fault::Delay(by) => {
            sleep(by).await;
            permit.delayed(by);
            return match upgrade {
                None => forward(permit, pool, timeouts, request, call).await,
                Some(upgrade) => upgrade.forward(permit, pool, timeouts, request, call).await,
            };
        }
    };
    let class = OutcomeClass::Failure(kind);
    let again = if is_worth_it(kind, call) {
        let owed = permit.finish_attempt(class, None);
        Some(Box::new(Again { request, owed }))
    } else {
        permit.finish(class, None);
        None
    };
    Attempt {
        answer: Err(AgentError::Drill(kind)),
        waited,
        again,
    }
}

/// Returns whether a real failure of this `kind` would be retried, so that a simulated failure can
/// be treated in the same way.
fn is_worth_it(kind: FailureKind, call: Call<'_>) -> bool {
    let is_listed =
        |retry: &Retry| call.may_retry_answer && retry.grpc_codes.contains(&UNAVAILABLE);
    let may_go_on = call.retry.is_some() || call.may_move;
    match kind {
        FailureKind::Connect => may_go_on,
        FailureKind::Timeout => false,
        FailureKind::Http5xx | FailureKind::Reset | FailureKind::Grpc => {
            (may_go_on && call.may_repeat) || call.retry.is_some_and(is_listed)
        }
    }
}
