//! Field names that servers may confuse with others. CGI and similar interfaces treat `_` as
//! `-` (RFC 3875 §4.1.18), and some treat every other sign like that: `X_Real_IP` becomes
//! `X-Real-IP`, which only the gateway or a trusted proxy may write.

use http::{HeaderMap, HeaderName};
use response_cache::sharing::is_read_as;

/// Names that must not be imitated.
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

static LENGTHS: u32 = lengths(&OWNED);

/// The lengths of these names, as bits: most names of a request are ruled out by theirs.
pub(super) const fn lengths(names: &[&str]) -> u32 {
    let (mut lengths, mut at) = (0, 0);
    while at < names.len() {
        lengths |= 1 << names[at].len();
        at += 1;
    }
    lengths
}

/// Whether a server may read `name` as one of `names`, which have these [`lengths`].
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

/// Whether a field may be confused with one of [`OWNED`].
pub(crate) fn is_disguised(name: &HeaderName) -> bool {
    let odd = |byte: u8| !byte.is_ascii_alphanumeric() && byte != b'-';
    passes_for(name, &OWNED, LENGTHS) && name.as_str().bytes().any(odd)
}

/// Removes the fields that may be confused with one of `names`, and are not that one.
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

/// Removes all fields that may be confused with one of [`OWNED`].
pub(crate) fn strip_disguised(headers: &mut HeaderMap) {
    let disguised = headers.keys().filter(|name| is_disguised(name));
    for name in disguised.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
