//! Detects and removes header names that backends may confuse with protected ones.
//!
//! CGI and similar interfaces treat `_` as `-` (RFC 3875 §4.1.18), and some do so for all
//! punctuation. `X_Real_IP` would then be read as `X-Real-IP`, which only the gateway or a trusted
//! proxy may set.

use http::{HeaderMap, HeaderName};
use response_cache::sharing::is_read_as;

/// The protected header names, which clients must not imitate with a different spelling.
static OWNED: [&str; 13] = [
    "content-length",
    "grpc-timeout",
    "keep-alive",
    "proxy-connection",
    "transfer-encoding",
    "x-forwarded-client-cert",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-prefix",
    "x-forwarded-proto",
    "x-forwarded-server",
    "x-real-ip",
];

/// A bit set of the lengths of the `OWNED` names. Most request headers can be ruled out by their
/// length alone.
static LENGTHS: u32 = lengths(&OWNED);

/// Returns a bit set of the lengths of `names`.
pub(super) const fn lengths(names: &[&str]) -> u32 {
    let (mut lengths, mut at) = (0, 0);
    while at < names.len() {
        lengths |= 1 << names[at].len();
        at += 1;
    }
    lengths
}

/// Returns whether a server may read `name` as one of `names`. The last argument is the result of
/// [`lengths`] for `names`.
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

/// Returns whether a backend could mistake the header `name` for one of [`OWNED`].
pub(crate) fn is_disguised(name: &HeaderName) -> bool {
    let odd = |byte: u8| !byte.is_ascii_alphanumeric() && byte != b'-';
    passes_for(name, &OWNED, LENGTHS) && name.as_str().bytes().any(odd)
}

/// Removes headers that a backend could mistake for one of `names`. Exact matches are kept.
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

/// Removes all headers that a backend could mistake for one of [`OWNED`].
pub(crate) fn strip_disguised(headers: &mut HeaderMap) {
    let disguised = headers.keys().filter(|name| is_disguised(name));
    for name in disguised.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
