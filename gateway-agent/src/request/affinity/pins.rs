//! The pin cookie, which records the endpoints that a client has used, so that adding an endpoint
//! does not move existing sessions.
//!
//! `affinity: cookie:NAME` sets two cookies: the affinity cookie `NAME`, which identifies the
//! client, and this one. They are separate because the affinity cookie's value must never change:
//! traffic splits and older agents hash it to decide where the client goes.

use fleet_rules::shed::ShedKey;
use http::HeaderValue;

/// The suffix that turns the name of the session affinity cookie into the name of the pin cookie, a
/// second cookie that records which endpoints the client has used.
pub(crate) const SUFFIX: &str = "-at";

/// The initial value of the cookie that records which endpoints a client has used. It applies until
/// a backend has responded to the client.
pub(crate) const NONE: &str = "new";

/// The maximum number of backends for which a client's cookie records the endpoint that the client
/// uses. Many entries may be needed, because several services can share one cookie.
const MOST: usize = 32;

/// A response extension that holds the `Set-Cookie` value for updating the client's pin cookie,
/// which records the endpoints that the client has used.
#[derive(Debug, Clone)]
pub(crate) struct NewPins(pub(crate) HeaderValue);

/// The value of the pin cookie, which records the endpoint that a client uses at each backend. It
/// consists of `BACKEND-ENDPOINT` pairs separated by dots, most recent first. Each backend and
/// endpoint is written as a 16-bit hash, its [`tag`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Pins<'h>(pub(super) &'h str);

/// Hashes a backend or endpoint to 16 bits, to name it in a session affinity cookie. So few bits
/// cannot reveal an address to the client.
pub(super) fn tag(key: ShedKey) -> u16 {
    (key.position(ShedKey::of(b"pin"), 0) * 65_536.0) as u16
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
