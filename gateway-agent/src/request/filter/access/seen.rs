//! The tokens that one core has verified, so that it checks a signature once and not for each request.

use std::{cell::RefCell, collections::HashMap, rc::Rc, time::UNIX_EPOCH};

use http::HeaderValue;

/// Memory of a core's tokens: about 7,000 usual ones. When it is full, all are verified anew.
const MOST_BYTES: usize = 8 << 20;

/// What an entry takes besides its texts.
const ENTRY_BYTES: usize = 256;

thread_local! {
    static SEEN: RefCell<Seen> = RefCell::default();
}

#[derive(Default)]
struct Seen {
    /// By the value of `Authorization`.
    tokens: HashMap<Box<[u8]>, Rc<Verified>>,
    bytes: usize,
}

/// A token that has passed.
pub(super) struct Verified {
    /// What it was checked by.
    pub(super) settings: Rc<fleet_config::Jwt>,
    pub(super) keys_version: u64,
    /// In Unix time.
    pub(super) expires: u64,
    /// One for each claim that backends get.
    pub(super) values: Vec<Option<HeaderValue>>,
}

/// A token that these settings and keys have passed, and that has not expired.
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
