//! The second cookie of `affinity: cookie:NAME` names the endpoints that a client has used, so that added ones take no
//! session. The first cookie never changes: splits and older agents hash it.

use breaker_core::shed::ShedKey;
use http::HeaderValue;

/// Ends the second cookie's name.
pub(crate) const SUFFIX: &str = "-at";

/// Its value before a backend has answered.
pub(crate) const NONE: &str = "new";

/// Backends that it remembers. Several services may share the cookie.
const MOST: usize = 32;

/// Extension of an answer: the second cookie's new `Set-Cookie`.
#[derive(Debug, Clone)]
pub(crate) struct NewPins(pub(crate) HeaderValue);

/// `BACKEND-ENDPOINT.BACKEND-ENDPOINT`, the latest first, each as its [`tag`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Pins<'h>(pub(super) &'h str);

/// So few bits do not give an address away.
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
