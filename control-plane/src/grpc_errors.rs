//! Builds the gRPC errors returned to API clients. Each has a status code, a message for people and
//! structured details for programs. Internal details go to the log instead.

use std::{collections::HashMap, time::Duration};

use rampmeter_api::BREAK_GLASS_KEY;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

use crate::store::StoreError;

/// The value of `ErrorInfo.domain` in error details.
const DOMAIN: &str = "rampmeter";

/// The maximum encoded size of a status message and its details, in bytes. HTTP/2 clients allow 16
/// KiB for all headers together and reject a response that exceeds it.
const HEADER_ROOM: usize = 12 << 10;

/// The maximum number of names listed in an error message.
const NAMED: usize = 20;

/// Builds a status with details, truncating `text` if necessary so that the status fits into the
/// response headers.
pub(crate) fn with_details(code: Code, text: impl Into<String>, details: ErrorDetails) -> Status {
    let text = text.into();
    // Estimate how many header bytes each character of the error text takes. The text is sent
    // twice: percent-encoded in the status message, and in base64 with the details.
    let cost = |c: char| {
        if c.is_ascii_alphanumeric() {
            3
        } else {
            5 * c.len_utf8()
        }
    };
    let bare = Status::with_error_details(code, "", details.clone());
    let room = HEADER_ROOM.saturating_sub(bare.details().len() * 4 / 3);
    let mut taken = 0;
    let end = text.char_indices().find(|(_, c)| {
        taken += cost(*c);
        taken > room
    });
    match end {
        None => Status::with_error_details(code, text, details),
        Some((end, _)) => Status::with_error_details(code, format!("{}…", &text[..end]), details),
    }
}

/// Truncates `text` to at most `limit` bytes and appends an ellipsis if anything was removed.
pub(crate) fn shorten(text: &str, limit: usize) -> String {
    match text
        .char_indices()
        .find(|(at, c)| at + c.len_utf8() > limit)
    {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

/// Returns an `INVALID_ARGUMENT` error for one field of the request.
pub(crate) fn invalid(field: &str, message: impl Into<String>) -> Status {
    let message = message.into();
    let details = ErrorDetails::with_bad_request_violation(field, shorten(&message, 1000));
    with_details(
        Code::InvalidArgument,
        format!("{field}: {message}"),
        details,
    )
}

/// Returns a `RESOURCE_EXHAUSTED` error that tells the client to retry after `wait`.
pub(crate) fn try_later(message: impl Into<String>, wait: Duration) -> Status {
    let details = ErrorDetails::with_retry_info(Some(wait));
    with_details(Code::ResourceExhausted, message, details)
}

/// Returns an `ALREADY_EXISTS` error for a name that is in use, telling the client to retry after
/// `wait`.
pub(crate) fn already_exists(message: impl Into<String>, wait: Duration) -> Status {
    let details = ErrorDetails::with_retry_info(Some(wait));
    with_details(Code::AlreadyExists, message, details)
}

/// Returns a `FAILED_PRECONDITION` error for a call that the fleet's current state does not allow.
pub(crate) fn precondition(reason: &str, message: impl Into<String>) -> Status {
    let details = ErrorDetails::with_error_info(reason, DOMAIN, HashMap::new());
    with_details(Code::FailedPrecondition, message, details)
}

/// Returns a `FAILED_PRECONDITION` error that `break_glass` overrides. The details have the `problem` without the advice
/// in `message`, for clients that offer their own way to break the glass.
pub(crate) fn overridable(reason: &str, problem: &str, message: String) -> Status {
    let metadata = [(
        BREAK_GLASS_KEY.to_owned(),
        shorten(problem, HEADER_ROOM / 4),
    )];
    let details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
    with_details(Code::FailedPrecondition, message, details)
}

/// Returns the problem of an [`overridable`] error.
pub(crate) fn overridable_problem(status: &Status) -> Option<String> {
    status
        .get_details_error_info()?
        .metadata
        .remove(BREAK_GLASS_KEY)
}

/// Returns a `NOT_FOUND` error for `name`. The message suggests the most similar of the `known`
/// names, and mentions `list`, the command that lists all of them.
pub(crate) fn not_found<'a>(
    what: &str,
    name: &str,
    known: impl Iterator<Item = &'a str>,
    list: &str,
) -> Status {
    let guess = guess(name, known).unwrap_or_else(|| ":".to_owned());
    missing(what, name, &format!("{guess} `{list}` lists them all"))
}

/// Returns a `NOT_FOUND` error for `name` whose message lists the `known` names. Use this when
/// there are only a few known names.
pub(crate) fn not_among<'a>(
    what: &str,
    name: &str,
    known: impl Iterator<Item = &'a str> + Clone,
) -> Status {
    missing(what, name, &format!(" among {}", few(name, known)))
}

/// Lists the first few `known` names, followed by a suggestion if one of them resembles `name`.
pub(crate) fn few<'a>(name: &str, known: impl Iterator<Item = &'a str> + Clone) -> String {
    let all: Vec<_> = known.clone().take(NAMED).collect();
    let more = if known.clone().count() > NAMED {
        ", …"
    } else {
        ""
    };
    let guess = guess(name, known).unwrap_or_default();
    format!("{}{more}{guess}", all.join(", "))
}

fn missing(what: &str, name: &str, rest: &str) -> Status {
    let name = shown(name);
    let message = format!("no {what} {name:?}{rest}");
    let metadata = HashMap::from([("name".to_owned(), name)]);
    let reason = format!("{}_NOT_FOUND", what.to_uppercase());
    let details = ErrorDetails::with_error_info(reason, DOMAIN, metadata);
    with_details(Code::NotFound, message, details)
}

fn guess<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<String> {
    let near = nearest(&shown(name), known)?;
    Some(format!(": did you mean {near:?}?"))
}

/// Truncates a client-supplied name, which may be of any length, for use in a message.
fn shown(name: &str) -> String {
    name.chars().take(80).collect()
}

/// Returns an `ABORTED` error for a change that repeatedly lost the race against other writers of
/// the same record.
pub(crate) fn too_fast(name: &str) -> Status {
    Status::aborted(format!(
        "{name} is being changed concurrently by other writers: try again"
    ))
}

/// Logs a store error and returns the `UNAVAILABLE` error that the client sees.
pub(crate) fn of_store(error: &StoreError) -> Status {
    tracing::warn!(%error, "an API call failed because of a store error");
    let mut details = ErrorDetails::with_retry_info(Some(Duration::from_secs(1)));
    details.set_error_info("STORE_UNAVAILABLE", DOMAIN, HashMap::new());
    let message = "the store is unavailable, and existing decisions remain active. Drains, \
                   overrides and approvals work again within seconds. For other changes, restore \
                   the store or follow \"Rescue the control plane\" in the runbook";
    with_details(Code::Unavailable, message, details)
}

/// Returns the error for a call made before the fleet has a configuration.
pub(crate) fn no_config() -> Status {
    precondition(
        "NO_CONFIG",
        "the fleet has no configuration yet: start a control plane with --config FILE, or run \
         `rampctl apply -f FILE`",
    )
}

/// Returns the known name that is most similar to `name`, or `None` if none is similar enough.
fn nearest<'a>(name: &str, known: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    let alike = known.map(|k| (strsim::levenshtein(name, k), k)).min()?;
    let limit = (name.len().max(alike.1.len()) / 3).max(1);
    (alike.0 <= limit).then_some(alike.1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_misspelt_name_is_guessed_and_a_strange_one_is_not() {
        let known = || ["pay/us-east", "pay/us-west", "media/eu"].into_iter();
        let check = |name: &str| not_found("backend", name, known(), "rampctl backends");
        assert_eq!(
            check("pay/us-eats").message(),
            "no backend \"pay/us-eats\": did you mean \"pay/us-east\"? `rampctl backends` lists them all"
        );
        assert_eq!(
            check("something/else").message(),
            "no backend \"something/else\": `rampctl backends` lists them all"
        );
        assert_eq!(check("x").code(), Code::NotFound);
    }

    #[test]
    fn where_there_are_few_all_are_named() {
        let known = || ["us-east", "us-west"].into_iter();
        let check = |name: &str| not_among("region", name, known()).message().to_owned();
        assert_eq!(
            check("us-esat"),
            "no region \"us-esat\" among us-east, us-west: did you mean \"us-east\"?"
        );
        assert_eq!(check("mars"), "no region \"mars\" among us-east, us-west");
    }
}
