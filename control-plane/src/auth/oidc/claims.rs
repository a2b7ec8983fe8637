//! Reads the names of the token's holder, and the issue and expiry times, from the claims of an
//! OIDC token.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use fleet_rules::text::escape;
use serde_json::Value;

/// The maximum length of a person's name, in bytes.
pub(crate) const MAX_NAME: usize = 400;

/// The length, in characters, to which release e8bd73a truncated people's names. That release
/// stored revocations under the truncated names, so a name must also be looked up in its truncated
/// form.
const RELEASED_NAME: usize = 100;

/// Decodes all claims of a token, without verifying the signature.
pub(super) fn read_all(token: &str) -> Option<serde_json::Map<String, Value>> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

/// Decodes a token's claims without verifying the signature. If the identity provider marks the
/// e-mail address as unverified, the address is removed from the claims.
pub(super) fn read(token: &str) -> Option<Value> {
    let mut claims = read_all(token)?;
    // Check whether the provider marks the e-mail address as unverified. Cognito sends that flag as
    // a string, and Entra ID uses its own claim, `xms_edov`.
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

/// Returns the names of a token's holder: the e-mail address, user name and subject. An admin can
/// revoke the holder under any of these names. The first name in the list is the one shown in
/// events.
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

/// Parses a time claim, given as Unix time in seconds with an optional fraction. Returns the Unix
/// epoch if the claim is missing or invalid.
pub(super) fn time(claim: &Value) -> SystemTime {
    let since = claim
        .as_f64()
        .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    since
        .and_then(|since| UNIX_EPOCH.checked_add(since))
        .unwrap_or(UNIX_EPOCH)
}
