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

/// A mask in which bit n is set if a header name in `OWNED` has n characters. It rules out most
/// request headers without comparing strings.
static LENGTHS: u32 = lengths(&OWNED);

static URL_LENGTHS: u32 = lengths(&url_headers::NAMES);

/// Returns a mask in which bit n is set if one of `names` has n characters. The mask rules out most
/// headers without comparing strings.
pub(super) const fn lengths(names: &[&str]) -> u32 {
    let mut lengths = 0;
    let mut at = 0;
    while at < names.len() {
        lengths |= 1 << names[at].len();
        at += 1;
    }
    lengths
}

/// Returns whether a server that treats any punctuation as `-` would read the header `name` as one
/// of `names`. To speed up the check, the last argument must be the mask that [`lengths`] computes
/// for `names`.
#[inline]
pub(super) fn passes_for(name: &HeaderName, names: &[&str], lengths: u32) -> bool {
    let name = name.as_str().as_bytes();
    if name.len() >= 32 || lengths >> name.len() & 1 == 0 {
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
    passes_for(name, &url_headers::NAMES, URL_LENGTHS)
}

/// Returns whether `name` is an alternative spelling, such as `x_real_ip`, that a backend could
/// mistake for one of the headers that the agent controls ([`OWNED`]).
pub(crate) fn is_disguised(name: &HeaderName) -> bool {
    let odd = |byte: u8| !byte.is_ascii_alphanumeric() && byte != b'-';
    name.as_str().bytes().any(odd) && (passes_for(name, &OWNED, LENGTHS) || describes_url(name))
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
