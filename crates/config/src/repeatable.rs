//! Parses `repeatable`, which says which of a route's requests may be sent to backends twice.

use crate::{
    read::At,
    values::{BooleanOrWord, boolean_or_word},
};

const WITH_KEY: &str = "idempotency_key";

/// Which requests may be retried even though a backend may already have processed them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Repeatable {
    /// The default. Requests with a safe method (RFC 9110 §9.2.1) may be retried, as may
    /// gRPC calls that fail with one of `retry.grpc_codes`.
    #[default]
    ByMethod,
    /// All requests may be retried.
    Always,
    /// Reads may be retried, as may writes that have an `Idempotency-Key` header.
    WithIdempotencyKey,
    /// No request may be retried once a backend may have processed it.
    Never,
}

impl Repeatable {
    pub(crate) fn read(at: &At<'_>) -> Option<Self> {
        Some(match boolean_or_word(at, WITH_KEY)? {
            BooleanOrWord::Boolean(true) => Self::Always,
            BooleanOrWord::Boolean(false) => Self::Never,
            BooleanOrWord::Word => Self::WithIdempotencyKey,
        })
    }

    /// Returns the text that selects this `repeatable` setting in a fleet file, or `None` for the
    /// default, which is selected by leaving the key out.
    pub(crate) fn written(self) -> Option<&'static str> {
        match self {
            Self::ByMethod => None,
            Self::Always => Some("true"),
            Self::WithIdempotencyKey => Some(WITH_KEY),
            Self::Never => Some("false"),
        }
    }
}
