//! Parses `respond`, which makes a route return a fixed response.

use crate::{
    diff::leaf,
    headers::text_value,
    keys::kind::{STRING, count, custom, plain},
    read::At,
    tree::Value,
};

/// The maximum size of a fixed response's body, in bytes.
const MAX_BODY_BYTES: usize = 64 << 10;

section! {
    /// A fixed response that is configured on a route. The agent returns it without contacting a backend.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Respond(s, k) {
        status: u16 = 200 => count(200..=599), NeedsGrant, "The status code of the fixed response. Default: 200.";
        body: String = String::new() =>
            custom(body, STRING).shown(|body| Some(leaf(format_args!("{body:?}")))), Confined,
            "The body of the fixed response, at most 64 KiB. Default: empty.";
        content_type: String = "text/plain; charset=utf-8".to_owned() => plain(text_value, STRING), Confined,
            "The Content-Type of the fixed response. Default: `text/plain; charset=utf-8`.";
    }
    after(fields) {
        if s.body.len() > MAX_BODY_BYTES {
            fields.at.error(format_args!("the body has {} bytes: use 64 KiB at most", s.body.len()));
        }
        if matches!(s.status, 204 | 205 | 304) && !s.body.is_empty() {
            fields.at.error(format_args!("a response with status {} cannot have a body: leave body out", s.status));
        }
    }
}

fn body(at: &At<'_>) -> Option<String> {
    match at.value {
        Value::Text(text) => Some(text.clone()),
        _ => at.refuse("text", "put it in quotation marks"),
    }
}
