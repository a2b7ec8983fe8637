//! Request headers from which backends take the scheme, host, port or path prefix of the URL.
//!
//! Backends build links and redirects from these headers, and rarely name them in `Vary`. One client
//! could therefore store a redirect loop or foreign links for everyone. The agent accepts the
//! headers only from trusted proxies, and only in the spelling of [`NAMES`]. They are also part of
//! every cache key, because most proxies pass on whatever their own clients send.

use http::{HeaderMap, HeaderName, header};

/// The names of the headers that describe the URL.
pub const NAMES: [&str; 18] = [
    // The scheme.
    "cf-visitor",
    "cloudfront-forwarded-proto",
    "fastly-ssl",
    "front-end-https",
    "x-forwarded-proto",
    "x-forwarded-protocol",
    "x-forwarded-scheme",
    "x-forwarded-ssl",
    "x-scheme",
    "x-url-scheme",
    // The host and port. `Forwarded` also has the scheme.
    "forwarded",
    "x-forwarded-host",
    "x-forwarded-port",
    "x-forwarded-server",
    "x-host",
    "x-http-host-override",
    "x-original-host",
    // The path prefix.
    "x-forwarded-prefix",
];

pub(crate) fn is_listed(name: &HeaderName) -> bool {
    NAMES.contains(&name.as_str())
}

/// The URL headers of one request, sorted by name. Values are compared byte for byte, because
/// backends parse them in different ways.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct UrlHeaders(Box<[(HeaderName, Box<[u8]>)]>);

impl UrlHeaders {
    pub(crate) fn of(request: &HeaderMap) -> Self {
        let names = request.keys().filter(|name| is_listed(name));
        let copy = |name: &HeaderName| (name.clone(), keyed_bytes(name, request).collect());
        let mut found: Box<[(HeaderName, Box<[u8]>)]> = names.map(copy).collect();
        found.sort_unstable_by(|(a, _), (b, _)| a.as_str().cmp(b.as_str()));
        Self(found)
    }

    /// Returns whether `request` has the same URL headers, and no others.
    pub(crate) fn fits(&self, request: &HeaderMap) -> bool {
        let is_same = |(name, value): &(HeaderName, Box<[u8]>)| {
            keyed_bytes(name, request).eq(value.iter().copied())
        };
        let count = request.keys().filter(|name| is_listed(name)).count();
        count == self.0.len() && self.0.iter().all(is_same)
    }

    /// Returns the approximate memory used, in bytes.
    pub(crate) fn len(&self) -> usize {
        let sizes = self.0.iter();
        sizes
            .map(|(name, value)| 64 + name.as_str().len() + value.len())
            .sum()
    }
}

/// Returns the part of a header that belongs in the cache key: each line followed by a line feed,
/// without the addresses in `Forwarded`.
fn keyed_bytes<'a>(
    name: &HeaderName,
    request: &'a HeaderMap,
) -> impl Iterator<Item = u8> + use<'a> {
    let has_addresses = name == header::FORWARDED;
    let lines = request.get_all(name).into_iter();
    lines.flat_map(move |line| {
        let pairs = line.as_bytes().split_inclusive(|byte| is_separator(*byte));
        let kept = pairs.flat_map(move |pair| {
            if has_addresses {
                without_address(pair)
            } else {
                [pair, &[]]
            }
        });
        kept.flatten().copied().chain(*b"\n")
    })
}

fn is_separator(byte: u8) -> bool {
    matches!(byte, b',' | b';')
}

/// Returns what precedes and follows the address in a `for` or `by` pair of `Forwarded` (RFC 7239
/// §6). Any other text is returned whole, because a lenient parser might find a host in it.
fn without_address(pair: &[u8]) -> [&[u8]; 2] {
    let end = pair.iter().position(|byte| is_separator(*byte));
    let (text, separator) = pair.split_at(end.unwrap_or(pair.len()));
    let equals = text.iter().position(|byte| *byte == b'=');
    let (name, value) = text.split_at(equals.map_or(0, |at| at + 1));
    let is_node = [&b"for="[..], b"by="]
        .iter()
        .any(|node| name.trim_ascii().eq_ignore_ascii_case(node));
    let address = match value {
        [b'"', quoted @ .., b'"'] => quoted,
        plain => plain,
    };
    let is_plain = |byte: &u8| byte.is_ascii_alphanumeric() || b".:[]_-".contains(byte);
    if is_node && address.iter().all(is_plain) {
        [name, separator]
    } else {
        [pair, &[]]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds headers from `name: value` lines.
    fn headers(lines: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines.lines().filter_map(|line| line.split_once(": ")) {
            let name: HeaderName = name.parse().expect("a name");
            headers.append(name, value.parse().expect("a value"));
        }
        headers
    }

    fn share(a: &str, b: &str) -> bool {
        let (a, b) = (headers(a), headers(b));
        let fits = UrlHeaders::of(&a).fits(&b);
        assert_eq!(UrlHeaders::of(&b).fits(&a), fits);
        assert_eq!(UrlHeaders::of(&a) == UrlHeaders::of(&b), fits);
        fits
    }

    #[test]
    fn requests_share_a_response_only_if_their_url_headers_are_identical() {
        for name in NAMES {
            let one = format!("{name}: a");
            assert!(share(&one, &format!("accept: b\n{one}")), "{name}");
            for other in ["", "N: ", "N: b", "N: ,a", "N: a\nN: b"] {
                assert!(!share(&one, &other.replace('N', name)), "{name} {other}");
            }
        }
        assert!(share("x-host: a\nx-scheme: b", "x-scheme: b\nx-host: a"));
        assert!(!share("x-host: ", "x-scheme: "));
        assert!(!share("x-host: a\nx-host: b", "x-host: ab"));
        assert!(!share("x-host: for=a", "x-host: for=b"));
    }

    #[test]
    fn only_the_addresses_in_forwarded_may_differ() {
        let usual = "forwarded: for=192.0.2.1;host=a;proto=https, by=_lb";
        for (other, expected) in [
            ("for=unknown;host=a;proto=https, by=192.0.2.9", true),
            ("for=\"[2001:db8::1]:80\";host=a;proto=https, by=_b", true),
            ("for=192.0.2.1;host=b;proto=https, by=_lb", false),
            ("for=192.0.2.1;host=a;proto=http, by=_lb", false),
            ("for=192.0.2.1,host=a;proto=https, by=_lb", false),
            ("for=host=b;host=a;proto=https, by=_lb", false),
            ("for=\"x;host=a;proto=https, by=y\"", false),
            ("for=\"x;host=b\";host=a;proto=https, by=_lb", false),
        ] {
            let other = format!("forwarded: {other}");
            assert_eq!(share(usual, &other), expected, "{other}");
        }
    }
}
