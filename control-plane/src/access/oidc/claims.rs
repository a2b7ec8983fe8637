//! What the claims of a provider's token say about its holder.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use breaker_core::text::escape;
use serde_json::Value;

/// Longest name of a person, in bytes.
pub(crate) const MAX_NAME: usize = 400;

/// e8bd73a cut names to so many characters, and stored revocations under those.
const RELEASED_NAME: usize = 100;

/// The claims of a token, without a check of its signature.
pub(super) fn read_all(token: &str) -> Option<serde_json::Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

/// The same without an unverified e-mail address.
pub(super) fn read(token: &str) -> Option<Value> {
    let mut claims = read_all(token)?;
    // Cognito sends a text; Entra ID has a claim of its own.
    let denies = |name: &str| {
        claims
            .get(name)
            .is_some_and(|flag| flag != true && flag != "true")
    };
    if denies("email_verified") || denies("xms_edov") {
        let email = claims.remove("email");
        let email = email.as_ref().and_then(Value::as_str).unwrap_or_default();
        claims.retain(|name, value| {
            name == "sub"
                || !value
                    .as_str()
                    .is_some_and(|text| text.eq_ignore_ascii_case(email))
        });
    }
    Some(claims.into())
}

/// All names by which the holder can be revoked. Events have the first.
pub(super) fn names(claims: &Value) -> Vec<String> {
    let mut names = Vec::new();
    for claim in ["email", "preferred_username", "sub"] {
        let name = escape(claims[claim].as_str().unwrap_or_default());
        names.push(name[..name.floor_char_boundary(MAX_NAME)].to_owned());
        names.push(name.chars().take(RELEASED_NAME).collect());
    }
    names.retain(|name| !name.is_empty());
    names.dedup();
    names
}

/// A claim in Unix time, which may have a fraction; 1970 if it is none.
pub(super) fn time(claim: &Value) -> SystemTime {
    let since = claim
        .as_f64()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    since
        .and_then(|since| UNIX_EPOCH.checked_add(since))
        .unwrap_or(UNIX_EPOCH)
}
