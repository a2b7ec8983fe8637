//! A per-core cache of verified JWTs, so that a token's signature is checked once rather than on
//! every request.

use std::{cell::RefCell, collections::HashMap, rc::Rc, time::UNIX_EPOCH};

use http::HeaderValue;

/// The memory limit of one core's token cache, in bytes, which fits about 7,000 typical tokens. A
/// full cache is emptied, and tokens are then verified again.
const MOST_BYTES: usize = 8 << 20;

/// The estimated overhead of a cache entry in bytes, in addition to the token and its claim values.
const ENTRY_BYTES: usize = 256;

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

#[derive(Default)]
struct Seen {
    /// The JWTs that have passed verification, keyed by the value of the `Authorization` header
    /// that carried each token.
    tokens: HashMap<Box<[u8]>, Rc<Verified>>,
    bytes: usize,
}

/// A JWT that has passed verification. It is cached so that later requests with the same token skip
/// the signature check.
pub(super) struct Verified {
    /// The JWT settings that the token was verified against. The cached result is reused only on
    /// routes with equal settings.
    pub(super) settings: Rc<fleet_config::Jwt>,
    pub(super) keys_version: u64,
    /// The token's expiry, in seconds since the Unix epoch.
    pub(super) expires: u64,
    /// The values of the token's claims that are forwarded to backends as request headers.
    pub(super) values: Vec<Option<HeaderValue>>,
}

/// Looks up the JWT in `authorization` in this core's cache of verified tokens. Returns `None` if
/// the token is not cached, has expired, or was verified with different settings or keys.
pub(super) fn find(
    authorization: &HeaderValue,
    settings: &Rc<fleet_config::Jwt>,
    keys_version: u64,
) -> Option<Rc<Verified>> {
    let found = SEEN.with_borrow(|seen| seen.tokens.get(authorization.as_bytes()).cloned())?;
    let is_current =
        found.keys_version == keys_version && UNIX_EPOCH.elapsed().ok()?.as_secs() < found.expires;
    (is_current && found.settings == *settings).then_some(found)
}

pub(super) fn add(authorization: &HeaderValue, verified: Rc<Verified>) {
    let texts = verified.values.iter().flatten().chain([authorization]);
    let bytes = ENTRY_BYTES + texts.map(HeaderValue::len).sum::<usize>();
    SEEN.with_borrow_mut(|seen| {
        if seen.bytes + bytes > MOST_BYTES {
            *seen = Seen::default();
        }
        if seen
            .tokens
            .insert(authorization.as_bytes().into(), verified)
            .is_none()
        {
            seen.bytes += bytes;
        }
    });
}
