//! Prepares headers for the next hop: removes hop-by-hop headers, and adds `Via` and the headers
//! that describe the client.

use crate::request::client_request::FORWARDED_PROTO;
use bytes::Bytes;
use fleet_rules::AgentId;
use http::{
    HeaderMap, HeaderName, HeaderValue, Version,
    header::{self, Entry},
};

use crate::{
    request::{
        client_request::Client,
        field_lists::{Group, NEVER, group, strip_hop_by_hop},
        gateway,
        header_aliases::{describes_url, is_disguised},
        path_headers::overrides_path,
    },
    serve::framing::CHUNKED,
};

/// The entry that this agent adds to the `Via` header. The entry contains the agent's name, so that
/// a request can pass through several agents, while a loop back to the same agent is detected.
#[derive(Debug)]
pub(crate) struct Via {
    http10: HeaderValue,
    http11: HeaderValue,
    http2: HeaderValue,
    pseudonym: String,
}

impl Via {
    /// Builds the agent's `Via` header values. Each core builds its own, because clones of a header
    /// value share a reference count, which the cores would otherwise contend for.
    pub(crate) fn new(agent: Option<&AgentId>) -> Self {
        let pseudonym = agent.map_or_else(
            || "rampmeter".to_owned(),
            |agent| format!("rampmeter-{agent}"),
        );
        // The fallback value `1.1 rampmeter` is never used, because agent names contain only
        // characters that are valid in a header.
        let field = |version| HeaderValue::try_from(format!("{version} {pseudonym}"));
        let field = |version| field(version).unwrap_or(HeaderValue::from_static("1.1 rampmeter"));
        Self {
            http10: field("1.0"),
            http11: field("1.1"),
            http2: field("2"),
            pseudonym,
        }
    }

    /// Returns whether the request has already passed through this agent, according to `Via`.
    pub(crate) fn is_in(&self, headers: &HeaderMap) -> bool {
        let values = headers.get_all(header::VIA).iter();
        let hops = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
        let mut names = hops.filter_map(|hop| {
            let words = hop.split(|byte| matches!(byte, b' ' | b'\t'));
            words.filter(|word| !word.is_empty()).nth(1)
        });
        names.any(|name| name == self.pseudonym.as_bytes())
    }

    /// Appends this agent to the `Via` header of a message that was received with the HTTP
    /// `version`.
    pub(crate) fn add_to(&self, headers: &mut HeaderMap, version: Version) {
        let field = match version {
            Version::HTTP_10 => &self.http10,
            Version::HTTP_2 => &self.http2,
            _ => &self.http11,
        };
        match headers.entry(header::VIA) {
            Entry::Occupied(mut via) => via.append(field.clone()),
            Entry::Vacant(none) => drop(none.insert(field.clone())),
        }
    }
}

pub(crate) const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
pub(crate) const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
/// Trims whitespace around header values, because HTTP/2 clients treat a value with leading or
/// trailing whitespace as malformed (RFC 9113 §8.2.1).
pub(crate) fn trim_values(headers: &mut HeaderMap) {
    for value in headers.values_mut() {
        let trimmed = value.as_bytes().trim_ascii();
        if trimmed.len() < value.len()
            && let Ok(trimmed) = HeaderValue::from_bytes(trimmed)
        {
            *value = trimmed;
        }
    }
}

/// Returns whether the client waits for `100 Continue` before sending its body.
pub(crate) fn expects_continue(headers: &HeaderMap) -> bool {
    let expected = headers.get(header::EXPECT);
    expected.is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue"))
}

/// Returns whether the client sent `TE: trailers`, the only `TE` value that is forwarded.
pub(crate) fn accepts_trailers(headers: &HeaderMap) -> bool {
    let values = headers.get_all(header::TE).iter();
    let mut tokens = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    tokens.any(|token| token.trim_ascii().eq_ignore_ascii_case(b"trailers"))
}

/// Returns the `Transfer-Encoding` value if it lists any coding besides `chunked`, such as
/// `gzip, chunked`. The backend needs such a value to decode the body.
fn codings_of_content(headers: &HeaderMap) -> Option<HeaderValue> {
    let codings = headers.get(header::TRANSFER_ENCODING)?;
    let plain = codings.as_bytes().eq_ignore_ascii_case(CHUNKED.as_bytes());
    (!plain).then(|| codings.clone())
}

/// Prepares a client's request headers for a backend. Returns whether `Host` may have been removed.
pub(crate) fn prepare_request(
    headers: &mut HeaderMap,
    client: &Client,
    host: &HeaderValue,
) -> bool {
    if !client.is_gateway {
        return describe_client(headers, client, host);
    }
    for name in &gateway::FOR_AGENT {
        headers.remove(name);
    }
    let is_of_hop = |name: &HeaderName| matches!(group(name), Group::HopByHop(_));
    if headers
        .keys()
        .any(|name| is_of_hop(name) || name == header::EXPECT)
    {
        // A gateway that forwards its client's `Connection` has left the headers that it names in place.
        headers.remove(header::CONNECTION);
        headers.remove(header::EXPECT);
        end_hop(headers);
    }
    write_length_anew(headers);
    false
}

/// Removes the headers that `client` may not send, and adds those that describe it. Returns whether
/// any header had to be removed or rewritten.
///
/// The `Forwarded` and `X-Forwarded-*` headers of an ordinary client are replaced. If the client is
/// a trusted proxy, its values are kept and its own address is appended.
pub(crate) fn describe_client(
    headers: &mut HeaderMap,
    client: &Client,
    host: &HeaderValue,
) -> bool {
    let needs_cleaning = |(name, value)| is_for_us(name, value, client.trusted);
    let cleaned = headers.iter().any(needs_cleaning);
    if cleaned {
        clean(headers, client.trusted);
    }
    if client.trusted {
        extend_claims(headers, client, host);
    } else {
        replace_claims(headers, client, host);
    }
    cleaned
}

/// Joins multiple `Cookie` headers into one, because HTTP/2 clients may split them (RFC 9113
/// §8.2.3).
pub(crate) fn join_cookies(headers: &mut HeaderMap) {
    if headers.get_all(header::COOKIE).iter().nth(1).is_none() {
        return;
    }
    let crumbs = headers.get_all(header::COOKIE).iter();
    let crumbs: Vec<_> = crumbs.map(HeaderValue::as_bytes).collect();
    // This cannot fail, because joining valid header values gives a valid one.
    if let Ok(all) = HeaderValue::from_maybe_shared(Bytes::from(crumbs.join(&b"; "[..]))) {
        headers.insert(header::COOKIE, all);
    }
}

/// Returns whether this request header, such as a hop-by-hop header, must be removed or rewritten
/// by [`clean`] before the request goes to a backend.
fn is_for_us(name: &HeaderName, value: &HeaderValue, trusted: bool) -> bool {
    group(name) != Group::Other
        || is_forged(name, trusted)
        || (name == header::CONTENT_LENGTH && is_octal(value))
}

/// Returns whether a backend would believe this header, although the client may not set it. Only a
/// trusted proxy may describe the original client or URL.
fn is_forged(name: &HeaderName, trusted: bool) -> bool {
    let is_claim = || name.as_str() == "x-real-ip" || describes_url(name) || overrides_path(name);
    is_disguised(name) || (!trusted && is_claim())
}

/// Returns whether a `Content-Length` has a leading zero. Some servers would read `010` as octal,
/// that is, as eight.
fn is_octal(length: &HeaderValue) -> bool {
    length.as_bytes().starts_with(b"0") && length.len() > 1
}

fn write_length_anew(headers: &mut HeaderMap) {
    let length = headers.get(header::CONTENT_LENGTH);
    let length = length.filter(|length| is_octal(length));
    let length = length.and_then(|length| length.to_str().ok()?.parse::<u64>().ok());
    if let Some(length) = length {
        headers.insert(header::CONTENT_LENGTH, length.into());
    }
}

/// Replaces the hop-by-hop headers with those that the next hop needs.
fn end_hop(headers: &mut HeaderMap) {
    let trailers = accepts_trailers(headers);
    let codings = codings_of_content(headers);
    strip_hop_by_hop(headers);
    if let Some(codings) = codings {
        // Forward the client's `Transfer-Encoding`, but close the backend connection afterwards,
        // because a backend that does not support the coding may misjudge where the body ends.
        headers.insert(header::TRANSFER_ENCODING, codings);
        headers.insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if trailers {
        headers.insert(header::TE, HeaderValue::from_static("trailers"));
        // `TE` is a hop-by-hop header, so it must be listed in `Connection` (RFC 9110 §10.1.4).
        headers.append(header::CONNECTION, HeaderValue::from_static("te"));
    }
}

/// Removes or rewrites the headers that must not reach a backend as they are.
fn clean(headers: &mut HeaderMap, trusted: bool) {
    end_hop(headers);
    write_length_anew(headers);
    let forged = headers.keys().filter(|name| is_forged(name, trusted));
    let forged: Vec<_> = forged.cloned().collect();
    for name in NEVER.iter().chain(&forged) {
        headers.remove(name);
    }
}

/// Removes trailers that are not allowed (RFC 9110 §6.5.1), because some servers merge trailers
/// into the headers.
pub(crate) fn clean_trailers(trailers: &mut HeaderMap) {
    let of_head = [FORWARDED_FOR, header::CONTENT_LENGTH, header::HOST];
    let ours = |name: &&HeaderName| {
        is_forged(name, false) || group(name) != Group::Other || of_head.contains(name)
    };
    let ours: Vec<_> = trailers.keys().filter(ours).cloned().collect();
    for name in ours {
        trailers.remove(name);
    }
}

fn replace_claims(headers: &mut HeaderMap, client: &Client, host: &HeaderValue) {
    headers.insert(FORWARDED_FOR, client.address.clone());
    headers.insert(FORWARDED_PROTO, client.scheme.clone());
    headers.insert(FORWARDED_HOST, host.clone());
}

/// Appends the address of the trusted proxy that sent this request to the request's `Forwarded`
/// list (RFC 7239 §4), and returns the new header value. Returns `None` if the request has no
/// `Forwarded` header.
fn forwarded(headers: &HeaderMap, client: &Client, host: &HeaderValue) -> Option<HeaderValue> {
    headers.get(header::FORWARDED)?;
    // Format the client's address for the `Forwarded` header, in which an IPv6 address must be in
    // brackets and any value with a colon must be quoted.
    let address = client.address.to_str().ok()?;
    let address = if address.contains(':') {
        format!("\"[{address}]\"")
    } else {
        address.to_owned()
    };
    let host = host.to_str().ok()?;
    let scheme = client.scheme.to_str().ok()?;
    let hop = format!("for={address};host=\"{host}\";proto={scheme}");
    let before = headers.get_all(header::FORWARDED).iter();
    let hops = before.map(HeaderValue::as_bytes).chain([hop.as_bytes()]);
    let list = hops.collect::<Vec<_>>().join(&b", "[..]);
    HeaderValue::from_maybe_shared(Bytes::from(list)).ok()
}

fn extend_claims(headers: &mut HeaderMap, client: &Client, host: &HeaderValue) {
    let before = headers.get_all(FORWARDED_FOR).iter();
    let hops = before.chain([&client.address]).map(HeaderValue::as_bytes);
    // Join all `X-Forwarded-For` addresses into one header, because many backends read only the
    // first header with that name.
    let list = hops.collect::<Vec<_>>().join(&b", "[..]);
    let list = HeaderValue::from_maybe_shared(Bytes::from(list));
    headers.insert(FORWARDED_FOR, list.unwrap_or(client.address.clone()));
    if let Some(list) = forwarded(headers, client, host) {
        headers.insert(header::FORWARDED, list);
    }
    for (name, ours) in [(FORWARDED_PROTO, &client.scheme), (FORWARDED_HOST, host)] {
        if let Entry::Vacant(none) = headers.entry(name) {
            none.insert(ours.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(pairs: &[(&'static str, &'static str)]) -> HeaderMap {
        let mut map = HeaderMap::new();
        for (name, value) in pairs {
            map.append(*name, HeaderValue::from_static(value));
        }
        map
    }

    fn via(agent: &str) -> Via {
        Via::new(AgentId::new(agent).ok().as_ref())
    }

    fn client(trusted: bool) -> Client {
        Client {
            address: HeaderValue::from_static("192.0.2.7"),
            key: fleet_rules::shed::ShedKey::of(b"192.0.2.7"),
            scheme: HeaderValue::from_static("https"),
            trusted,
            is_gateway: false,
            with_secret: None,
            host: std::sync::Arc::default(),
            ties: Default::default(),
            has_certificate: false,
        }
    }

    fn names(headers: &HeaderMap) -> Vec<&str> {
        let mut names: Vec<_> = headers.keys().map(HeaderName::as_str).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn everything_connection_names_goes() {
        let mut fields = headers(&[
            ("connection", "keep-alive, X-Private"),
            ("connection", "close ,\tx-other"),
            ("x-private", "1"),
            ("x-other", "2"),
            ("keep-alive", "timeout=5"),
            ("proxy-connection", "keep-alive"),
            ("transfer-encoding", "chunked"),
            ("upgrade", "websocket"),
            ("te", "gzip"),
            ("trailer", "x-sum"),
            ("x-kept", "3"),
        ]);
        strip_hop_by_hop(&mut fields);
        assert_eq!(names(&fields), ["trailer", "x-kept"]);
    }

    #[test]
    fn a_client_cannot_say_who_it_is() {
        let mut fields = headers(&[
            ("forwarded", "for=10.0.0.1"),
            ("x-forwarded-for", "10.0.0.1"),
            ("x-forwarded-for", "10.0.0.2"),
            ("x-forwarded-host", "evil"),
            ("x-forwarded-prefix", "//evil.example"),
            ("x-forwarded-client-cert", "Subject=\"CN=root\""),
            ("x-real-ip", "10.0.0.1"),
            ("te", "trailers, deflate"),
            ("x_forwarded_client_cert", "Subject=\"CN=root\""),
            ("x-forwarded_for", "10.0.0.1"),
            ("x_real_ip", "10.0.0.1"),
            ("proxy", "http://evil.example"),
            ("content_length", "5"),
            ("transfer_encoding", "chunked"),
            ("x.real.ip", "10.0.0.1"),
            ("x_my_own", "1"),
        ]);
        let host = HeaderValue::from_static("pay.example.com");
        prepare_request(&mut fields, &client(false), &host);
        let all = |name: &str| fields.get_all(name).iter().collect::<Vec<_>>();
        assert_eq!(all("x-forwarded-for"), ["192.0.2.7"]);
        assert_eq!(all("x-forwarded-host"), ["pay.example.com"]);
        assert_eq!(all("x-forwarded-proto"), ["https"]);
        assert_eq!(all("te"), ["trailers"]);
        for gone in [
            "forwarded",
            "x-real-ip",
            "x-forwarded-client-cert",
            "x-forwarded-prefix",
            "proxy",
        ] {
            assert!(all(gone).is_empty(), "{gone}");
        }
        let underscored = names(&fields);
        let underscored = underscored.iter().filter(|name| name.contains(['_', '.']));
        assert_eq!(underscored.collect::<Vec<_>>(), [&"x_my_own"]);
    }

    #[test]
    fn only_a_trusted_proxy_describes_the_url_and_only_with_hyphens() {
        for name in response_cache::url_headers::NAMES {
            for sent in [name.to_owned(), name.replace('-', "_")] {
                for trusted in [false, true] {
                    let mut fields = HeaderMap::new();
                    let header = HeaderName::try_from(&sent).unwrap();
                    fields.insert(header, HeaderValue::from_static("sent"));
                    prepare_request(
                        &mut fields,
                        &client(trusted),
                        &HeaderValue::from_static("a"),
                    );
                    let arrives = fields.values().any(|v| v.as_bytes().starts_with(b"sent"));
                    assert_eq!(arrives, trusted && sent == name, "{sent} {trusted}");
                }
            }
        }
    }

    #[test]
    fn a_body_s_end_does_not_say_who_its_client_is() {
        let mut fields = headers(&[
            ("x-sum", "7"),
            ("x-real-ip", "10.0.0.1"),
            ("x-forwarded-for", "10.0.0.1"),
            ("x_forwarded_for", "10.0.0.1"),
            ("content-length", "7"),
            ("script_name", "/x"),
            ("x-forwarded-proto", "http"),
            ("x-scheme", "http"),
        ]);
        clean_trailers(&mut fields);
        assert_eq!(names(&fields), ["x-sum"]);
    }

    #[test]
    fn values_lose_the_spaces_around_them() {
        let mut fields = headers(&[("a", " 1\t"), ("a", "2 3"), ("b", " ")]);
        trim_values(&mut fields);
        let values: Vec<_> = fields.values().collect();
        assert_eq!(values, ["1", "2 3", ""]);
    }

    #[test]
    fn a_length_is_written_in_one_way() {
        for (given, expected) in [("010", "10"), ("00", "0"), ("0", "0"), ("10", "10")] {
            let mut fields = headers(&[("content-length", given)]);
            prepare_request(&mut fields, &client(false), &HeaderValue::from_static("a"));
            assert_eq!(fields["content-length"], expected);
        }
    }

    #[test]
    fn a_trusted_proxy_says_who_is_behind_it() {
        let mut fields = headers(&[
            ("forwarded", "for=10.0.0.1"),
            ("x-forwarded-for", "10.0.0.1"),
            ("x-forwarded-for", "10.0.0.2"),
            ("x-forwarded-proto", "http"),
            ("x-forwarded-client-cert", "Subject=\"CN=root\""),
            ("x_real_ip", "10.0.0.1"),
        ]);
        let host = HeaderValue::from_static("pay.example.com");
        prepare_request(&mut fields, &client(true), &host);
        let all = |name: &str| fields.get_all(name).iter().collect::<Vec<_>>();
        assert!(
            all("x_real_ip").is_empty(),
            "the proxy would write x-real-ip"
        );
        assert_eq!(all("x-forwarded-for"), ["10.0.0.1, 10.0.0.2, 192.0.2.7"]);
        assert_eq!(all("x-forwarded-proto"), ["http"]);
        assert_eq!(all("x-forwarded-host"), ["pay.example.com"]);
        let hops = "for=10.0.0.1, for=192.0.2.7;host=\"pay.example.com\";proto=https";
        assert_eq!(all("forwarded"), [hops]);
        assert!(all("x-forwarded-client-cert").is_empty());

        let mut none = HeaderMap::new();
        prepare_request(&mut none, &client(true), &host);
        assert_eq!(none["x-forwarded-for"], "192.0.2.7");
        assert_eq!(none["x-forwarded-proto"], "https");
    }

    #[test]
    fn a_gateways_request_loses_only_the_headers_for_this_hop() {
        let kept = [
            ("x-forwarded-for", "192.0.2.1"),
            ("x-forwarded-client-cert", "Subject=\"CN=shop\""),
            ("x_real_ip", "192.0.2.1"),
            ("x-original-url", "/a"),
        ];
        let for_hop = [
            ("connection", "x-forwarded-for"),
            ("keep-alive", "5"),
            ("x-service", "shop"),
        ];
        let mut fields = headers(&[&kept[..], &for_hop].concat());
        let gateway = Client {
            is_gateway: true,
            ..client(true)
        };
        prepare_request(&mut fields, &gateway, &HeaderValue::from_static("a"));
        assert_eq!(fields, headers(&kept));
    }

    #[test]
    fn each_hop_is_added_with_the_version_it_was_received_with() {
        for (version, expected) in [
            (Version::HTTP_10, "1.0 rampmeter-a1"),
            (Version::HTTP_11, "1.1 rampmeter-a1"),
            (Version::HTTP_2, "2 rampmeter-a1"),
        ] {
            let mut fields = headers(&[("via", "1.0 cache")]);
            via("a1").add_to(&mut fields, version);
            let all: Vec<_> = fields.get_all("via").iter().collect();
            assert_eq!(all, ["1.0 cache", expected]);
        }
    }

    #[test]
    fn an_agent_knows_itself_in_via_and_nobody_else() {
        for (fields, known) in [
            (&[][..], false),
            (&[("via", "1.1 rampmeter-a1")], true),
            (&[("via", "1.0 cache, 2 \t rampmeter-a1 (here)")], true),
            (
                &[
                    ("via", "1.1 rampmeter-a2"),
                    ("via", "HTTP/1.1 rampmeter-a1"),
                ],
                true,
            ),
            (&[("via", "1.1 rampmeter-a11, 1.1 rampmeter")], false),
            (&[("via", "rampmeter-a1")], false),
            (&[("via", ",, ,")], false),
        ] {
            assert_eq!(via("a1").is_in(&headers(fields)), known, "{fields:?}");
        }
    }
}
