//! Validates the fields that operators' calls share (actor, reason and duration), and writes the
//! audit log.

use std::time::Duration;

use identity::Holder;
use tonic::{Request, Status};

use crate::{
    auth::{OnlyOwners, Peer, Who},
    grpc_errors,
    plane::Plane,
    state::events::Caller,
};

/// The minimum duration of an operator's override or drain. It gives the override or drain enough
/// time to take effect.
const MIN_LASTING: Duration = Duration::from_secs(1);
/// The maximum duration of an override or drain, so that a forgotten one expires by itself.
const MAX_LASTING: Duration = Duration::from_secs(24 * 3600);

/// The maximum length, in bytes, of the name and of the reason that an operator gives with a
/// change.
const TEXT_LIMIT: usize = 500;

/// The address and identity of the client that made a call.
pub(in crate::api) struct Origin {
    address: String,
    /// The name in the client's token or certificate, if it presented one.
    verified: Option<String>,
    /// The owners (teams) whose services the client may change, or `None` if the client may change
    /// any service.
    pub(in crate::api) only: Option<OnlyOwners>,
}

impl Origin {
    /// Checks that the client may change the service or backend `name`. Fails if the client is
    /// limited to certain owners' services and `name` does not belong to one of those owners.
    pub(in crate::api) fn check_owns(&self, plane: &Plane, name: &str) -> Result<(), Status> {
        let (Some(only), Some(service)) = (&self.only, name.split('/').next()) else {
            return Ok(());
        };
        match plane
            .config()
            .and_then(|live| live.file.service(service).owner.clone())
        {
            Some(owner) if only.0.contains(&owner) => Ok(()),
            Some(owner) => Err(only.refusal(format_args!("{service} belongs to {owner}"))),
            None => Err(only.refusal(format_args!("{service} has no owner"))),
        }
    }

    /// If the client may change only certain owners' services, removes from `all` the items that
    /// belong to anyone else. Fails if that removes every item.
    pub(in crate::api) fn keep_own<T>(
        &self,
        plane: &Plane,
        all: &mut Vec<T>,
        name: impl Fn(&T) -> &str,
    ) -> Result<(), Status> {
        let first = all
            .first()
            .map_or(Ok(()), |one| self.check_owns(plane, name(one)));
        all.retain(|one| self.check_owns(plane, name(one)).is_ok());
        if all.is_empty() { first } else { Ok(()) }
    }
}

/// Reads the client's address and identity from a request.
pub(in crate::api) fn origin<T>(request: &Request<T>) -> Origin {
    let extensions = request.extensions();
    let peer = extensions.get::<Peer>();
    let holder = extensions.get::<Who>().and_then(Who::holder);
    Origin {
        only: extensions.get().cloned(),
        address: peer.map_or_else(|| "unknown".to_owned(), Peer::shown),
        verified: holder.map(|holder| match holder {
            Holder::Person { name, .. } => name.clone(),
            other => other.to_string(),
        }),
    }
}

/// Builds the record of who makes a change and why. Fails if `reason` is empty.
pub(in crate::api) fn caller(name: &str, reason: &str, from: Origin) -> Result<Caller, Status> {
    if reason.trim().is_empty() {
        return Err(grpc_errors::invalid(
            "reason",
            "must say why the change is made, so that whoever is on call can understand it",
        ));
    }
    caller_with_any_reason(name, reason, from)
}

/// Builds the record of who makes a change, like [`caller`], but allows an empty reason.
pub(in crate::api) fn caller_with_any_reason(
    name: &str,
    reason: &str,
    from: Origin,
) -> Result<Caller, Status> {
    let Origin {
        address, verified, ..
    } = from;
    let claimed = bounded("actor", name.trim())?;
    let is_verified = verified.is_some();
    let actor = match (verified, &claimed[..]) {
        (None, "") => "unnamed operator".to_owned(),
        (None, _) => claimed,
        (Some(name), "") => name,
        (Some(name), claimed) if name == claimed => name,
        (Some(name), claimed) => format!("{name}, as {claimed}"),
    };
    Ok(Caller {
        actor,
        reason: bounded("reason", reason.trim())?,
        address,
        broke_glass: false,
        is_verified,
    })
}

fn bounded(field: &str, text: &str) -> Result<String, Status> {
    if text.len() > TEXT_LIMIT {
        let message = format!("has {} bytes, but the limit is {TEXT_LIMIT}", text.len());
        return Err(grpc_errors::invalid(field, message));
    }
    // Escape control characters in the operator's text, because older clients and grpcurl would
    // print them to the terminal unchanged.
    Ok(fleet_rules::text::escape(text).into_owned())
}

pub(in crate::api) fn expiry(value: Option<&prost_types::Duration>) -> Result<Duration, Status> {
    let allowed =
        "use 1 s to 24 h (as JSON: \"600s\"); to extend the duration, repeat the call later";
    let Some(value) = value else {
        return Err(grpc_errors::invalid(
            "expires_in",
            format!("must be set: {allowed}"),
        ));
    };
    let parsed = Duration::try_from(*value).ok();
    parsed
        .filter(|d| (MIN_LASTING..=MAX_LASTING).contains(d))
        .ok_or_else(|| {
            let message = format!("is {} s: {allowed}", value.seconds);
            grpc_errors::invalid("expires_in", message)
        })
}

/// Logs an operator's change under the `audit` target, so that it can be separated from other logs.
pub(in crate::api) fn audit(call: &str, subject: &str, caller: &Caller) {
    let Caller {
        actor,
        reason,
        address,
        broke_glass,
        is_verified,
    } = caller;
    tracing::info!(
        target: "audit", call, subject, actor, address, reason, broke_glass, is_verified,
        "an operator made a change"
    );
}
