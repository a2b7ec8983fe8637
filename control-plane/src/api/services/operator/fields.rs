//! Fields that calls of operators share: actor, reason, duration.

use std::time::Duration;

use identity::Holder;
use tonic::{Request, Status};

use crate::{
    access::{OnlyOwners, Peer, Who},
    events::Caller,
    plane::Plane,
    status,
};

/// Shortest and longest override or drain: long enough to act, short enough that
/// none is forgotten.
const MIN_LASTING: Duration = Duration::from_secs(1);
/// See [`MIN_LASTING`].
const MAX_LASTING: Duration = Duration::from_secs(24 * 3600);

/// Longest reason and actor, in bytes.
const TEXT_LIMIT: usize = 500;

/// Where a call came from.
pub(in crate::api) struct Origin {
    address: String,
    /// The name of the caller's token or certificate.
    verified: Option<String>,
    /// Set if it acts for some owners only.
    pub(in crate::api) only: Option<OnlyOwners>,
}

impl Origin {
    /// Refuses a service, or its backend, that belongs to another owner.
    pub(in crate::api) fn check_owns(&self, plane: &Plane, name: &str) -> Result<(), Status> {
        let (Some(only), Some(service)) = (&self.only, name.split('/').next()) else {
            return Ok(());
        };
        match plane
            .in_force()
            .and_then(|live| live.file.service(service).owner.clone())
        {
            Some(owner) if only.0.contains(&owner) => Ok(()),
            Some(owner) => Err(only.refusal(format_args!("{service} belongs to {owner}"))),
            None => Err(only.refusal(format_args!("{service} has no owner"))),
        }
    }

    /// Leaves out what belongs to other owners, and refuses if that is all.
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

/// Where a call came from.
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

/// The caller, with a reason that must be given.
pub(in crate::api) fn caller(name: &str, reason: &str, from: Origin) -> Result<Caller, Status> {
    if reason.trim().is_empty() {
        return Err(status::invalid(
            "reason",
            "must say why, for whoever looks at 3 a.m.",
        ));
    }
    caller_with_any_reason(name, reason, from)
}

/// As [`caller`], where the reason may be missing.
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
        let message = format!("has {} bytes: at most {TEXT_LIMIT} are allowed", text.len());
        return Err(status::invalid(field, message));
    }
    // Older clients and grpcurl print it as it is.
    Ok(breaker_core::text::escape(text).into_owned())
}

pub(in crate::api) fn expiry(value: Option<&prost_types::Duration>) -> Result<Duration, Status> {
    let allowed = "allowed are 1 s to 24 h (as JSON: \"600s\"); repeat the call to extend it";
    let Some(value) = value else {
        return Err(status::invalid(
            "expires_in",
            format!("must be set: {allowed}"),
        ));
    };
    let parsed = Duration::try_from(*value).ok();
    parsed
        .filter(|d| (MIN_LASTING..=MAX_LASTING).contains(d))
        .ok_or_else(|| {
            let message = format!("is {} s: {allowed}", value.seconds);
            status::invalid("expires_in", message)
        })
}

/// One line for each write, apart from the rest of the log.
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
        "a write by an operator"
    );
}
