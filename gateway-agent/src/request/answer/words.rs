//! Formats the JSON problem body and the `x-rampmeter` header of the responses that the agent
//! generates. The latest result is cached, so that rejecting requests stays cheap.

use std::{borrow::Cow, cell::RefCell};

use bytes::Bytes;
use fleet_rules::breaker::Version;
use http::{HeaderValue, StatusCode};

use crate::request::agent_error::{Detail, Face};

/// The backend or service that an error response refers to.
#[derive(Clone, Copy)]
pub(super) enum Subject<'a> {
    Backend(&'a str),
    Service(&'a str),
}

impl<'a> Subject<'a> {
    const fn parts(self) -> (&'static str, &'a str) {
        match self {
            Self::Backend(name) => ("backend", name),
            Self::Service(name) => ("service", name),
        }
    }
}

/// The formatted body and `x-rampmeter` header of an error response, with the inputs that they were
/// built from, so that an identical error can reuse them. `Retry-After` is not included.
struct Words {
    status: StatusCode,
    reason: &'static str,
    detail: Detail,
    name: Option<Box<str>>,
    version: Option<Version>,
    text: Bytes,
    ours: HeaderValue,
}

thread_local! {
    /// The most recently formatted error response. It is cached because the agent often rejects
    /// thousands of requests in a row with the same response.
    static LAST: RefCell<Option<Words>> = const { RefCell::new(None) };
}

/// Returns the JSON problem body and the `x-rampmeter` header value for an error response.
pub(super) fn words(
    face: &Face,
    subject: Option<Subject<'_>>,
    version: Option<Version>,
) -> (Bytes, HeaderValue) {
    let name = subject.map(|subject| subject.parts().1);
    LAST.with_borrow_mut(|last| {
        let _other = last.take_if(|last| {
            let said = (last.reason, last.detail, last.name.as_deref(), last.version);
            last.status != face.status || said != (face.reason, face.detail, name, version)
        });
        let words = last.get_or_insert_with(|| Words {
            status: face.status,
            reason: face.reason,
            detail: face.detail,
            name: name.map(Box::from),
            version,
            text: text(face, subject),
            ours: ours(face.reason, subject, version),
        });
        (words.text.clone(), words.ours.clone())
    })
}

fn text(face: &Face, subject: Option<Subject<'_>>) -> Bytes {
    let Face {
        status,
        reason,
        detail,
        ..
    } = face;
    let title = status.canonical_reason().unwrap_or("Error");
    // Only an error about a size limit needs its description formatted. All other descriptions are
    // fixed text, which is borrowed to avoid an allocation.
    let detail = match detail.excess {
        None => Cow::Borrowed(detail.text),
        Some(_) => Cow::Owned(detail.to_string()),
    };
    let (quote, key, colon, name) = match subject.map(Subject::parts) {
        Some((key, name)) => ("\",\"", key, "\":\"", name),
        None => ("", "", "", ""),
    };
    let text = joined([
        "{\"type\":\"about:blank\",\"title\":\"",
        title,
        "\",\"status\":",
        status.as_str(),
        ",\"detail\":\"",
        &detail,
        "\",\"reason\":\"",
        reason,
        quote,
        key,
        colon,
        name,
        "\"}\n",
    ]);
    Bytes::from(text)
}

/// Joins the parts in one allocation of the exact size, so that turning it into `Bytes` does
/// not allocate again.
fn joined<const N: usize>(parts: [&str; N]) -> String {
    let mut text = String::with_capacity(parts.iter().map(|part| part.len()).sum());
    text.extend(parts);
    text
}

fn ours(reason: &str, subject: Option<Subject<'_>>, version: Option<Version>) -> HeaderValue {
    let (semicolon, key, equals, name) = match subject.map(Subject::parts) {
        Some((key, name)) => ("; ", key, "=", name),
        None => ("", "", "", ""),
    };
    let mut epoch = itoa::Buffer::new();
    let mut revision = itoa::Buffer::new();
    let (decision, epoch, dot, revision) = match version {
        Some(at) => (
            "; decision=",
            epoch.format(at.epoch),
            ".",
            revision.format(at.revision),
        ),
        None => ("", "", "", ""),
    };
    let text = joined([
        "reason=", reason, semicolon, key, equals, name, decision, epoch, dot, revision,
    ]);
    HeaderValue::from_maybe_shared(Bytes::from(text)).unwrap_or(HeaderValue::from_static("reason"))
}
