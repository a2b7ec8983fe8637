//! Rejects requests whose framing, host or path is ambiguous, because a backend might interpret
//! them differently from the agent.
//!
//! hyper has already rejected malformed lengths, bare CR and LF, and HTTP/1.0 requests with
//! `Transfer-Encoding`.

use std::borrow::Cow;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Version, header, request::Parts};

use fleet_config::{HostLimits, paths};

use crate::{
    limits::{Excess, HeaderLimits, LimitedPart},
    serve::framing::CHUNKED,
};

/// The reason why a request is rejected as invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Invalid {
    /// The request is ambiguous or malformed. The text explains the problem to the client, and is
    /// also a value of the metric label `detail`, so its wording must not change.
    Ambiguous(&'static str),
    /// The request target or the headers exceed a size or count limit.
    TooLarge(Excess),
    /// The request uses `CONNECT`, which only forward proxies support.
    Connect,
}

/// The host and path that a request is addressed to, normalised for route matching.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct RequestTarget<'a> {
    /// The host and port as the client sent them, or an empty string if the request has no host.
    pub(crate) authority: &'a str,
    /// The host in lower case, without the port or a trailing dot.
    pub(crate) host: Cow<'a, str>,
    /// The normalised path, without the query.
    pub(crate) path: Cow<'a, str>,
}

/// Validates a request and returns its normalised target.
pub(crate) fn inspect<'r>(
    request: &'r Parts,
    limits: &HostLimits,
) -> Result<RequestTarget<'r>, Invalid> {
    if request.method == Method::CONNECT {
        return Err(Invalid::Connect);
    }
    let target = target_length(&request.uri);
    if let Some(excess) = Excess::of(LimitedPart::Target, target, limits.max_target_bytes) {
        return Err(Invalid::TooLarge(excess));
    }
    if request.version == Version::HTTP_2 {
        check_fields(&request.headers, limits)?;
        check_connection_fields(&request.headers)?;
        check_values(&request.headers)?;
    } else {
        check_framing(&request.headers)?;
    }
    let authority = authority(request)?;
    let path = paths::normalise(request.uri.path())
        .map_err(|_| Invalid::Ambiguous("the path has a malformed escape"))?;
    if !path.starts_with('/') && path != "*" {
        return Err(Invalid::Ambiguous("the path must start with a slash"));
    }
    // The target `*` is valid only for OPTIONS (RFC 9112 §3.2.4).
    if path == "*" && request.method != Method::OPTIONS {
        return Err(Invalid::Ambiguous("only OPTIONS has the target '*'"));
    }
    Ok(RequestTarget {
        authority,
        host: host(authority)?,
        path,
    })
}

fn target_length(uri: &http::Uri) -> usize {
    let authority = uri
        .authority()
        .map_or(0, |authority| authority.as_str().len());
    let path = uri.path_and_query().map_or(0, |path| path.as_str().len());
    authority + path
}

/// Checks the header size and count limits of an HTTP/2 request. HTTP/1 headers are checked before
/// they are parsed.
fn check_fields(headers: &HeaderMap, limits: &HostLimits) -> Result<(), Invalid> {
    match HeaderLimits::from(limits).exceeded_by(headers) {
        None => Ok(()),
        Some(excess) => Err(Invalid::TooLarge(excess)),
    }
}

/// Rejects the connection-specific headers that HTTP/2 forbids. The h2 crate already rejects most
/// of them.
fn check_connection_fields(headers: &HeaderMap) -> Result<(), Invalid> {
    static NONE: [HeaderName; 5] = [
        header::CONNECTION,
        header::TRANSFER_ENCODING,
        header::UPGRADE,
        HeaderName::from_static("keep-alive"),
        HeaderName::from_static("proxy-connection"),
    ];
    let other_te = |te: &HeaderValue| !te.as_bytes().eq_ignore_ascii_case(b"trailers");
    let wrong = NONE.iter().any(|name| headers.contains_key(name))
        || headers.get_all(header::TE).iter().any(other_te);
    if wrong {
        Err(Invalid::Ambiguous(
            "HTTP/2 has no fields about a connection, and no te but trailers",
        ))
    } else {
        Ok(())
    }
}

/// Rejects HTTP/2 header values with leading or trailing whitespace, which HTTP/1 cannot represent
/// (RFC 9113 §8.2.1).
fn check_values(headers: &HeaderMap) -> Result<(), Invalid> {
    let blank = |byte: Option<&u8>| matches!(byte, Some(b' ' | b'\t'));
    let mut values = headers.values().map(HeaderValue::as_bytes);
    if values.any(|value| blank(value.first()) || blank(value.last())) {
        Err(Invalid::Ambiguous(
            "a field's value begins or ends with a space",
        ))
    } else {
        Ok(())
    }
}

/// Rejects an HTTP/1 request whose `Transfer-Encoding` and `Content-Length` leave the end of the
/// body ambiguous. This repeats the checks in `serve/framing` as a second line of defence.
fn check_framing(headers: &HeaderMap) -> Result<(), Invalid> {
    let mut codings = headers.get_all(header::TRANSFER_ENCODING).iter();
    let Some(coding) = codings.next() else {
        return Ok(());
    };
    let items = coding.as_bytes().rsplit(|byte| *byte == b',');
    let chunked = |item: &&[u8]| item.trim_ascii().eq_ignore_ascii_case(CHUNKED.as_bytes());
    let last = items.clone().next().is_some_and(|item| chunked(&item));
    if !last || items.filter(chunked).count() != 1 || codings.next().is_some() {
        let why = "transfer-encoding must end in 'chunked', once";
        return Err(Invalid::Ambiguous(why));
    }
    if headers.contains_key(header::CONTENT_LENGTH) {
        let why = "content-length and transfer-encoding exclude each other";
        return Err(Invalid::Ambiguous(why));
    }
    Ok(())
}

/// Returns whether two `host:port` values are equal, treating an omitted port as the scheme's
/// default port (RFC 9110 §4.2.3).
pub(crate) fn is_same_host(one: &str, other: &str, scheme: &str) -> bool {
    let port = if scheme.eq_ignore_ascii_case("https") {
        ":443"
    } else {
        ":80"
    };
    let short = |authority| str::strip_suffix(authority, port).unwrap_or(authority);
    short(one).eq_ignore_ascii_case(short(other))
}

/// Returns the host and port that a request is addressed to. Over HTTP/2, the `Host` header must
/// match `:authority`. Over HTTP/1, a host in the request target overrides `Host` (RFC 9112
/// §3.2.2).
pub(crate) fn authority(request: &Parts) -> Result<&str, Invalid> {
    let mut hosts = request.headers.get_all(header::HOST).iter();
    let host = hosts.next();
    if hosts.next().is_some() {
        return Err(Invalid::Ambiguous("there is more than one host field"));
    }
    let host = host.map(|host| host.to_str()).transpose();
    let host = host.map_err(|_| Invalid::Ambiguous("the host is not text"))?;
    let target = request.uri.authority().map(http::uri::Authority::as_str);
    let scheme = request.uri.scheme_str().unwrap_or_default();
    match (target, host) {
        (Some(target), Some(host))
            if request.version == Version::HTTP_2 && !is_same_host(target, host, scheme) =>
        {
            let why = "the host field differs from the request target";
            Err(Invalid::Ambiguous(why))
        }
        (Some(authority), _) | (None, Some(authority)) => Ok(authority),
        (None, None) if request.version <= Version::HTTP_10 => Ok(""),
        (None, None) => Err(Invalid::Ambiguous("there is no host field")),
    }
}

/// Flags in `HOST_BYTES`. `IN_HOST` marks a byte that is allowed in a host name, and `UPPER` an
/// upper-case letter.
const IN_HOST: u8 = 1;
const UPPER: u8 = 2;

/// A table that says for each byte value whether it is allowed in a host name (`IN_HOST`) and
/// whether it is an upper-case letter (`UPPER`). A table is used for speed, because every byte of
/// every request's host is checked.
static HOST_BYTES: [u8; 256] = {
    let mut table = [0; 256];
    let mut byte: u8 = 0;
    while byte < 128 {
        table[byte as usize] = match byte {
            b'A'..=b'Z' => IN_HOST | UPPER,
            b'a'..=b'z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => IN_HOST,
            _ => 0,
        };
        byte += 1;
    }
    table
};

fn host(authority: &str) -> Result<Cow<'_, str>, Invalid> {
    const WRONG: Invalid =
        Invalid::Ambiguous("the host must be a name or an address, with or without port");
    let mut seen = 0;
    let mut is_in_host = |byte: &u8| {
        let bits = HOST_BYTES[usize::from(*byte)];
        seen |= bits;
        bits != 0
    };
    let bytes = authority.as_bytes();
    let end = match bytes.strip_prefix(b"[") {
        // An IPv6 address in brackets may also contain colons.
        Some(rest) => {
            let length = rest.iter().position(|b| *b != b':' && !is_in_host(b));
            let length = length.filter(|at| rest[*at] == b']').ok_or(WRONG)?;
            length + 2
        }
        None => {
            let length = bytes.iter().position(|b| !is_in_host(b));
            length.unwrap_or(bytes.len())
        }
    };
    let (host, port) = authority.split_at(end);
    let clean_port = match port.as_bytes() {
        [] => true,
        [b':', digits @ ..] => digits.iter().all(u8::is_ascii_digit),
        _ => false,
    };
    if !clean_port {
        return Err(WRONG);
    }
    let host = host.strip_suffix('.').unwrap_or(host);
    Ok(match seen & UPPER {
        0 => Cow::Borrowed(host),
        _ => Cow::Owned(host.to_ascii_lowercase()),
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use http::Request;

    fn parts(uri: &str, fields: &[(&str, &str)]) -> Parts {
        let mut request = Request::builder().uri(uri);
        for (name, value) in fields {
            request = request.header(*name, *value);
        }
        request.body(()).expect("a request").into_parts().0
    }

    #[test]
    fn host_and_path_have_one_form() {
        for (uri, host, expected) in [
            (
                "/a/../b?q=/../",
                Some("Pay.Example.com:8080"),
                ("pay.example.com", "/b"),
            ),
            ("/", Some("example.com."), ("example.com", "/")),
            ("/", Some("[::1]:80"), ("[::1]", "/")),
            ("http://a.example/x", Some("a.example"), ("a.example", "/x")),
            ("http://a.example/x", None, ("a.example", "/x")),
            (
                "http://a.example:80/x",
                Some("b.example"),
                ("a.example", "/x"),
            ),
            ("/", Some(""), ("", "/")),
        ] {
            let fields: Vec<_> = host.into_iter().map(|host| ("host", host)).collect();
            let request = parts(uri, &fields);
            let target = inspect(&request, &HostLimits::default()).expect("it is clear");
            assert_eq!((&*target.host, &*target.path), expected, "{uri} {host:?}");
        }
    }

    #[test]
    fn ambiguous_requests_are_refused() {
        for (uri, fields) in [
            ("/", &[][..]),
            ("/", &[("host", "a"), ("host", "a")]),
            ("http://a.example/", &[("host", "b"), ("host", "b")]),
            ("/", &[("host", "a b")]),
            ("/", &[("host", "user@a")]),
            ("/", &[("host", "a/b")]),
            ("/", &[("host", "a:80a")]),
            ("/", &[("host", "[::1")]),
            ("/", &[("host", "[::1]80")]),
            ("/%zz", &[("host", "a")]),
            (
                "/",
                &[("host", "a"), ("transfer-encoding", "chunked, gzip")],
            ),
            (
                "/",
                &[
                    ("host", "a"),
                    ("transfer-encoding", "chunked"),
                    ("transfer-encoding", "chunked"),
                ],
            ),
            (
                "/",
                &[
                    ("host", "a"),
                    ("transfer-encoding", "chunked"),
                    ("content-length", "3"),
                ],
            ),
        ] {
            let request = parts(uri, fields);
            let refused = inspect(&request, &HostLimits::default());
            assert_matches!(refused, Err(Invalid::Ambiguous(_)), "{uri} {fields:?}");
        }
    }

    #[test]
    fn over_http_2_host_agrees_and_values_have_no_spaces_around_them() {
        for (uri, name, value, expected) in [
            ("http://a.example/", "host", "A.example:80", true),
            ("https://a.example:443/", "host", "a.example", true),
            ("https://a.example/", "host", "a.example:80", false),
            ("http://a.example/", "host", "b.example", false),
            ("http://a.example/", "x-field", "a b", true),
            ("http://a.example/", "x-field", " a", false),
            ("http://a.example/", "x-field", "a\t", false),
        ] {
            let mut request = parts(uri, &[(name, value)]);
            request.version = Version::HTTP_2;
            let target = inspect(&request, &HostLimits::default());
            assert_eq!(target.is_ok(), expected, "{uri} {name}: {value:?}");
        }
    }

    #[test]
    fn only_options_is_for_the_server_as_a_whole() {
        for (method, expected) in [(Method::OPTIONS, true), (Method::GET, false)] {
            let mut request = parts("*", &[("host", "a")]);
            request.method = method;
            assert_eq!(inspect(&request, &HostLimits::default()).is_ok(), expected);
        }
    }

    #[test]
    fn long_targets_and_fields_are_refused() {
        let long = "x".repeat(8 << 10);
        let request = parts(&format!("/{long}"), &[("host", "a")]);
        let limits = HostLimits::default();
        let refused = |request: &Parts| match inspect(request, &limits) {
            Err(Invalid::TooLarge(excess)) => Some(excess.part),
            _ => None,
        };
        assert_eq!(refused(&request), Some(LimitedPart::Target));
        let long = "x".repeat(limits.max_field_bytes as usize);
        let mut request = parts("/", &[("host", "a"), ("x-long", &long)]);
        request.version = Version::HTTP_2;
        assert_eq!(refused(&request), Some(LimitedPart::Field));
        let third = "x".repeat(limits.max_header_bytes as usize / 3);
        let many = [
            ("host", "a"),
            ("x-1", &*third),
            ("x-2", &*third),
            ("x-3", &*third),
        ];
        let mut many = parts("/", &many);
        many.version = Version::HTTP_2;
        assert_eq!(refused(&many), Some(LimitedPart::Header));
    }
}
