//! `repeatable`: which requests of a route may reach backends twice.

use crate::{
    read::At,
    tree::Value,
    values::{boolean, is_word, word},
};

const WITH_KEY: &str = "idempotency_key";

/// Which requests are sent again although a backend may have acted on them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum Repeatable {
    /// The route does not say: those with an idempotent method (RFC 9110 §9.2.2), and calls that end with one of
    /// `retry.grpc_codes`.
    #[default]
    ByMethod,
    /// All.
    Always,
    /// Reads, and writes that have an `Idempotency-Key`.
    WithIdempotencyKey,
    /// None.
    Never,
}

impl Repeatable {
    pub(crate) fn read(at: &At<'_>) -> Option<Self> {
        let is_boolean = |text| {
            ["true", "yes", "on", "false", "no", "off"]
                .iter()
                .any(|word| is_word(text, word))
        };
        match at.value {
            Value::Text(text) if !is_boolean(text) => {
                word(at, text, &[(WITH_KEY, Self::WithIdempotencyKey)])
                    .or_else(|| at.refuse("allowed", format_args!("use true, false or {WITH_KEY}")))
            }
            _ => boolean(at).map(|all| if all { Self::Always } else { Self::Never }),
        }
    }

    /// As the file has it.
    pub(crate) fn written(self) -> Option<&'static str> {
        match self {
            Self::ByMethod => None,
            Self::Always => Some("true"),
            Self::WithIdempotencyKey => Some(WITH_KEY),
            Self::Never => Some("false"),
        }
    }
}
