//! The pin cookie, which records the endpoints that a client has used, so that adding an endpoint
//! does not move existing sessions.
//!
//! `affinity: cookie:NAME` sets two cookies: the affinity cookie `NAME`, which identifies the
//! client, and this one. They are separate because the affinity cookie's value must never change:
//! traffic splits and older agents hash it to decide where the client goes.

use breaker_core::shed::ShedKey;
use http::HeaderValue;

/// The suffix that is appended to the affinity cookie's name to form the pin cookie's name.
pub(crate) const SUFFIX: &str = "-at";

/// The value of the pin cookie before any backend has responded.
pub(crate) const NONE: &str = "new";

/// The maximum number of backends for which the pin cookie records the client's endpoint. Many
/// entries may be needed, because several services can share one cookie.
const MOST: usize = 32;

/// A response extension that holds the `Set-Cookie` value for an updated pin cookie.
#[derive(Debug, Clone)]
pub(crate) struct NewPins(pub(crate) HeaderValue);

/// The value of a pin cookie: `BACKEND-ENDPOINT` pairs separated by dots, most recent first. Each
/// backend and endpoint is written as its [`tag`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Pins<'h>(pub(super) &'h str);

/// Hashes a backend or endpoint to 16 bits, which is too few to reveal its address to the client.
pub(super) fn tag(key: ShedKey) -> u16 {
    (key.place(ShedKey::of(b"pin"), 0) * 65_536.0) as u16
}

impl Pins<'_> {
    fn all(self) -> impl Iterator<Item = (u16, u16)> {
        let tag = |text| u16::from_str_radix(text, 16).ok();
        let pairs = self
            .0
            .split('.')
            .take(MOST)
            .filter_map(|pin| pin.split_once('-'));
        pairs.filter_map(move |(backend, endpoint)| tag(backend).zip(tag(endpoint)))
    }

    pub(super) fn endpoint_at(self, backend: u16) -> Option<u16> {
        self.all()
            .find_map(|(of, endpoint)| (of == backend).then_some(endpoint))
    }

    pub(super) fn with(self, backend: u16, endpoint: u16) -> String {
        let all = [(backend, endpoint)]
            .into_iter()
            .chain(self.all().filter(|(of, _)| *of != backend));
        Vec::from_iter(
            all.take(MOST)
                .map(|(backend, endpoint)| format!("{backend:x}-{endpoint:x}")),
        )
        .join(".")
    }
}
