//! Parses `respond`, which makes a route return a fixed response.

use crate::{
    diff::{Shown, branch, leaf},
    headers::text_value,
    read::At,
    tree::Value,
    values::count,
};

/// The maximum size of a fixed response's body, in bytes.
const MAX_BODY_BYTES: usize = 64 << 10;

/// A fixed response that is configured on a route. The agent returns it without contacting a
/// backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Respond {
    /// The HTTP status, from 200 to 599.
    pub status: u16,
    /// The response body, which may be empty.
    pub body: String,
    /// The value of the `Content-Type` header.
    pub content_type: String,
}

impl Respond {
    pub(crate) fn show(&self) -> Shown {
        branch([
            ("status", leaf(self.status)),
            ("body", leaf(format_args!("{:?}", self.body))),
            ("content_type", leaf(&self.content_type)),
        ])
    }
}

pub(crate) fn read(at: &At<'_>) -> Option<Respond> {
    let mut fields = at.fields()?;
    let status = fields.optional("status", count(200..=599)).unwrap_or(200) as u16;
    let body = fields.optional("body", |at| match at.value {
        Value::Text(text) => Some(text.clone()),
        _ => at.refuse("text", "put it in quotation marks"),
    });
    let body = body.unwrap_or_default();
    let content_type = fields.optional("content_type", text_value);
    fields.finish();
    if body.len() > MAX_BODY_BYTES {
        at.error(format_args!(
            "the body has {} bytes: use 64 KiB at most",
            body.len()
        ));
    }
    if matches!(status, 204 | 205 | 304) && !body.is_empty() {
        at.error(format_args!(
            "a response with status {status} cannot have a body: leave body out"
        ));
    }
    Some(Respond {
        status,
        body,
        content_type: content_type.unwrap_or_else(|| "text/plain; charset=utf-8".to_owned()),
    })
}
