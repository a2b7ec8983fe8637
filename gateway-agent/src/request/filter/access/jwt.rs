//! Implements `access.jwt`, which verifies a bearer token and forwards selected claims to the
//! backend as headers.

use std::{rc::Rc, sync::Arc, time::Duration};

use agent_core::admit::ranking::field;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use identity::jwt::{Expected, Keys, TokenFault};
use serde_json::Value;

use super::seen::{self, Verified};
use crate::{config::external::External, request::agent_error::AgentError};

/// The allowed difference between the clocks of the agent and the token issuer when checking
/// whether a JWT is currently valid.
const LEEWAY: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Jwt {
    settings: Rc<fleet_config::Jwt>,
    expected: Expected,
    keys: Option<Arc<Keys>>,
    /// The JWT claims to forward to the backend, each with the name of the request header that
    /// carries it.
    claims: Vec<(String, HeaderName)>,
}

impl Jwt {
    pub(super) fn new(settings: &fleet_config::Jwt, external: &External) -> Self {
        let claims = settings.claims_to_headers.iter();
        let expected = Expected {
            issuers: settings.issuer.clone(),
            audiences: settings.audience.clone(),
            audience_claim: settings.audience_claim.clone(),
            leeway: LEEWAY,
        };
        Self {
            settings: Rc::new(settings.clone()),
            expected,
            keys: external.keys(settings),
            claims: claims
                .filter_map(|(claim, name)| Some((claim.clone(), field(name)?)))
                .collect(),
        }
    }

    /// Returns whether the request carries a token that was verified earlier and is still valid. If
    /// so, adds the token's claims to the headers.
    pub(super) fn recognises(&self, headers: &mut HeaderMap) -> bool {
        let known = self.keys.as_ref().zip(authorization(headers));
        let known =
            known.and_then(|(keys, field)| seen::find(field, &self.settings, keys.version()));
        known
            .inspect(|token| self.pass_on(token, headers))
            .is_some()
    }

    pub(super) async fn check(&self, headers: &mut HeaderMap) -> Result<(), AgentError> {
        let keys = self.keys.as_ref().ok_or(AgentError::AuthUnavailable)?;
        let token = bearer(headers).ok_or(AgentError::Unauthenticated(
            "the request has not exactly one bearer token",
        ))?;
        // Read the version of the key set before verifying, because the result is cached under that
        // version. If the keys change in between, the cached result looks outdated, and the token
        // is simply verified again later.
        let keys_version = keys.version();
        let verify = || keys.check(token, &self.expected);
        let mut verdict = verify();
        if verdict == Err(TokenFault::UnknownKey) {
            // The token may be signed with a new key, because issuers start using new keys
            // immediately. Fetch the keys again before rejecting it.
            keys.refresh().await;
            verdict = verify();
        }
        let claims = verdict.map_err(|fault| match fault {
            TokenFault::UnknownKey if keys.is_empty() => AgentError::AuthUnavailable,
            fault => AgentError::Unauthenticated(why(&fault)),
        })?;
        let verified = Rc::new(Verified {
            settings: self.settings.clone(),
            keys_version,
            expires: claims["exp"].as_f64().unwrap_or_default() as u64,
            values: self
                .claims
                .iter()
                .map(|(claim, _)| forwarded(&claims, claim))
                .collect(),
        });
        seen::add(&headers[header::AUTHORIZATION], verified.clone());
        self.pass_on(&verified, headers);
        Ok(())
    }

    fn pass_on(&self, token: &Verified, headers: &mut HeaderMap) {
        for ((_, name), value) in self.claims.iter().zip(&token.values) {
            match value {
                Some(value) => headers.insert(name, value.clone()),
                None => headers.remove(name),
            };
        }
    }
}

/// Returns the `Authorization` header if there is exactly one. With several, a backend might read a
/// different one than the agent verified.
fn authorization(headers: &HeaderMap) -> Option<&HeaderValue> {
    let mut values = headers.get_all(header::AUTHORIZATION).iter();
    values.next().filter(|_| values.next().is_none())
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    let (scheme, token) = authorization(headers)?.to_str().ok()?.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

fn why(fault: &TokenFault) -> &'static str {
    match fault {
        TokenFault::UnknownKey | TokenFault::WrongSignature => {
            "no key of the issuer has signed the token"
        }
        TokenFault::Expired => "the token has expired",
        TokenFault::WrongIssuer => "the token is of another issuer",
        TokenFault::WrongAudience => "the token is for another audience",
        _ => "the token is malformed, is not valid yet, or lacks exp, iss or aud",
    }
}

/// Returns the JWT claim called `name`. If no claim has that exact name, treats a dotted name such
/// as `org.id` as a path into nested objects.
fn find<'v>(claims: &'v Value, name: &str) -> Option<&'v Value> {
    let nested = || {
        name.split('.')
            .try_fold(claims, |within, key| within.get(key))
    };
    claims.get(name).or_else(nested)
}

/// Returns the header value of the claim `name`. Tokens are cached, so the warning is not repeated for
/// every request.
fn forwarded(claims: &Value, name: &str) -> Option<HeaderValue> {
    let claim = find(claims, name).filter(|claim| !claim.is_null())?;
    let value = as_field(claim);
    if value.is_none() {
        tracing::warn!(
            claim = name,
            "a token's claim is not forwarded, because it has a control character or begins or \
             ends with a space"
        );
    }
    value
}

/// Converts a claim to a header value: a string as it is, an array joined by commas, and anything
/// else as JSON. Returns `None` if a header cannot carry the value unchanged.
fn as_field(claim: &Value) -> Option<HeaderValue> {
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned)
    };
    let text = match claim {
        Value::Array(items) => {
            Vec::from_iter(items.iter().map(|item| as_item(&text(item)))).join(",")
        }
        other => text(other),
    };
    // Do not forward a claim whose value has leading or trailing whitespace, because backends trim
    // header values and would read `admin ` as `admin`.
    (text.trim_ascii() == text).then(|| HeaderValue::from_bytes(text.as_bytes()).ok())?
}

/// Escapes one item of a JWT claim's array for a comma-separated header value. Commas, percent
/// signs and surrounding whitespace are percent-encoded, so that a backend cannot read the item as
/// several items or as a different one.
fn as_item(text: &str) -> String {
    let inner = text.len() - text.trim_ascii_start().len()..text.trim_ascii_end().len();
    let mut item = String::with_capacity(text.len());
    for (at, char) in text.char_indices() {
        if matches!(char, ',' | '%') || !inner.contains(&at) {
            item += &format!("%{:02X}", u32::from(char));
        } else {
            item.push(char);
        }
    }
    item
}
