//! Detects and removes header names that a backend may confuse with headers that only the agent or
//! a trusted proxy may set.
//!
//! CGI and similar interfaces treat `_` as `-` (RFC 3875 §4.1.18), and some treat all punctuation
//! that way. A client's `X_Real_IP` would then be read as `X-Real-IP`.

use http::{HeaderMap, HeaderName};
use response_cache::{sharing::is_read_as, url_headers};

/// The framing and forwarding headers that the agent controls, besides those that
/// [describe the URL](describes_url). Clients must not imitate them with a different spelling, such
/// as `x_real_ip`.
static OWNED: [&str; 8] = [
    "content-length",
    "grpc-timeout",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "x-forwarded-client-cert",
    "x-forwarded-for",
    "x-real-ip",
];

static OWNED_INITIALS: Initials = Initials::of(&OWNED);

static URL_INITIALS: Initials = Initials::of(&url_headers::NAMES);

/// For each length of a name, a mask of the letters that the listed names of that length begin
/// with. It rules out most headers without comparing strings.
#[derive(Debug)]
pub(super) struct Initials([u32; 32]);

impl Initials {
    pub(super) const fn of(names: &[&str]) -> Self {
        let mut masks = [0; 32];
        let mut at = 0;
        while at < names.len() {
            let name = names[at].as_bytes();
            masks[name.len()] |= 1 << (name[0] % 32);
            at += 1;
        }
        Self(masks)
    }

    #[inline]
    fn may_include(&self, name: &[u8]) -> bool {
        let found = self.0.get(name.len()).zip(name.first());
        found.is_some_and(|(mask, initial)| mask & (1 << (initial % 32)) != 0)
    }
}

/// Returns whether a server that treats any punctuation as `-` would read the header `name` as one
/// of `names`, from which `initials` must have been computed.
#[inline]
pub(super) fn passes_for(name: &HeaderName, names: &[&str], initials: &Initials) -> bool {
    let name = name.as_str().as_bytes();
    if !initials.may_include(name) {
        return false;
    }
    let same = |(sent, known): (&u8, &u8)| {
        sent == known || (*known == b'-' && !sent.is_ascii_alphanumeric())
    };
    names
        .iter()
        .any(|known| name.len() == known.len() && name.iter().zip(known.as_bytes()).all(same))
}

/// Returns whether a backend could take the URL's scheme, host, port or path prefix from the header
/// `name`, in any spelling.
#[inline]
pub(super) fn describes_url(name: &HeaderName) -> bool {
    passes_for(name, &url_headers::NAMES, &URL_INITIALS)
}

/// Returns whether `name` is an alternative spelling, such as `x_real_ip`, that a backend could
/// mistake for one of the headers that the agent controls ([`OWNED`]).
pub(crate) fn is_disguised(name: &HeaderName) -> bool {
    let odd = |byte: u8| !byte.is_ascii_alphanumeric() && byte != b'-';
    let is_similar = passes_for(name, &OWNED, &OWNED_INITIALS) || describes_url(name);
    is_similar && name.as_str().bytes().any(odd)
}

/// Removes headers that a backend could mistake for one of `names` because they differ only in
/// punctuation, such as `_` for `-`. Headers that match one of `names` exactly are kept.
pub(crate) fn strip_aliases<'n>(
    headers: &mut HeaderMap,
    names: impl Iterator<Item = &'n HeaderName> + Clone,
) {
    let is_alias = |sent: &HeaderName, name: &HeaderName| is_read_as(sent, name) && sent != name;
    let aliases = headers
        .keys()
        .filter(|sent| names.clone().any(|name| is_alias(sent, name)));
    for name in aliases.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
