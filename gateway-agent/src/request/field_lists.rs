//! Lists the headers that are never forwarded, and provides a fast lookup for them.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// The header that tells a backend which path prefix was stripped, so that it can build correct
/// links.
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// The request headers that are never forwarded, even from a trusted proxy.
pub(super) static NEVER: [HeaderName; 3] = [
    // `Expect` is not forwarded, because the agent handles it itself.
    header::EXPECT,
    // Never forwarded, because this header tells a backend who a client certificate belongs to.
    // Only the agent could verify that, and it never sets the header, so any incoming value is
    // unverified.
    HeaderName::from_static("x-forwarded-client-cert"),
    // Never forwarded, because CGI turns this header into the variable `HTTP_PROXY`, which makes
    // libraries send their requests to the address in it (CVE-2016-5385).
    HeaderName::from_static("proxy"),
];

pub(crate) const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

/// The hop-by-hop headers (RFC 9110 §7.6.1). `Trailer` is excluded, because it is needed to forward
/// trailers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OfConnection {
    Connection,
    KeepAlive,
    ProxyConnection,
    TransferEncoding,
    Upgrade,
    Te,
}

pub(super) static HOP_BY_HOP: [(OfConnection, HeaderName); 6] = [
    (OfConnection::Connection, header::CONNECTION),
    (OfConnection::KeepAlive, KEEP_ALIVE),
    (
        OfConnection::ProxyConnection,
        HeaderName::from_static("proxy-connection"),
    ),
    (OfConnection::TransferEncoding, header::TRANSFER_ENCODING),
    (OfConnection::Upgrade, header::UPGRADE),
    (OfConnection::Te, header::TE),
];

/// The category of a header name, which determines whether the header is forwarded.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Group {
    /// A hop-by-hop header, listed in [`HOP_BY_HOP`].
    HopByHop(OfConnection),
    /// A header that is never forwarded, listed in [`NEVER`].
    Never,
    Other,
}

/// Returns the category of the header `name`, which determines whether it is forwarded. This runs
/// for every header of every message, so it uses a `match`, which rules out most names by length
/// alone.
pub(super) fn group(name: &HeaderName) -> Group {
    match name.as_str() {
        "connection" => Group::HopByHop(OfConnection::Connection),
        "keep-alive" => Group::HopByHop(OfConnection::KeepAlive),
        "proxy-connection" => Group::HopByHop(OfConnection::ProxyConnection),
        "transfer-encoding" => Group::HopByHop(OfConnection::TransferEncoding),
        "upgrade" => Group::HopByHop(OfConnection::Upgrade),
        "te" => Group::HopByHop(OfConnection::Te),
        "expect" | "x-forwarded-client-cert" | "proxy" => Group::Never,
        _ => Group::Other,
    }
}

/// A mask with one bit for each hop-by-hop header in [`HOP_BY_HOP`], set if a message has that
/// header. It is built in one pass over the header names, because looking up each header would cost
/// a hash.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HopByHop(u8);

impl HopByHop {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let bits = headers.keys().map(|name| match group(name) {
            Group::HopByHop(field) => 1 << field as u8,
            Group::Never | Group::Other => 0,
        });
        Self(bits.fold(0, |all, bit| all | bit))
    }

    pub(crate) fn any(self) -> bool {
        self.0 != 0
    }

    pub(crate) fn has(self, field: OfConnection) -> bool {
        self.0 & 1 << field as u8 != 0
    }

    /// Removes from `headers` the hop-by-hop headers that this mask records, and any headers listed
    /// in `Connection`.
    pub(crate) fn strip(self, headers: &mut HeaderMap) {
        let named = if self.has(OfConnection::Connection) {
            connection_options(headers)
        } else {
            Vec::new()
        };
        let present = HOP_BY_HOP.iter().filter(|(field, _)| self.has(*field));
        for name in named.iter().chain(present.map(|(_, name)| name)) {
            headers.remove(name);
        }
    }
}

/// Removes all hop-by-hop headers, including those that `Connection` names.
pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    HopByHop::of(headers).strip(headers);
}

/// Removes `Connection` and the end-to-end headers that it names. Call this before adding a header
/// that the backend must receive, because a client could otherwise get that header stripped by
/// naming it in `Connection`.
pub(crate) fn remove_connection_options(headers: &mut HeaderMap) {
    // Keep `Host` and the hop-by-hop headers even if `Connection` lists them, because later steps
    // still read them.
    let is_end_to_end =
        |name: &&HeaderName| !matches!(group(name), Group::HopByHop(_)) && **name != header::HOST;
    for name in connection_options(headers).iter().filter(is_end_to_end) {
        headers.remove(name);
    }
    headers.remove(header::CONNECTION);
}

/// Returns the header names listed in `Connection`.
pub(crate) fn connection_options(headers: &HeaderMap) -> Vec<HeaderName> {
    let values = headers.get_all(header::CONNECTION).iter();
    // The whole value is usually `close` or `keep-alive`, so check for that before splitting it.
    let values = values.map(HeaderValue::as_bytes);
    let values = values.filter(|value| !is_about_connection(value));
    let tokens = values.flat_map(|value| value.split(|byte| *byte == b','));
    let tokens = tokens.map(<[u8]>::trim_ascii);
    let tokens = tokens.filter(|token| !is_about_connection(token));
    let names = tokens.filter_map(|token| HeaderName::from_bytes(token).ok());
    names.collect()
}

/// Returns whether a token in the `Connection` header is `close` or `keep-alive`. Unlike other
/// tokens, these two do not name a header to remove.
fn is_about_connection(token: &[u8]) -> bool {
    token.eq_ignore_ascii_case(b"close") || token.eq_ignore_ascii_case(b"keep-alive")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_name_is_found_in_its_list() {
        for (field, name) in &HOP_BY_HOP {
            assert_eq!(group(name), Group::HopByHop(*field), "{name}");
        }
        assert!(NEVER.iter().all(|name| group(name) == Group::Never));
        assert_eq!(group(&header::HOST), Group::Other);
    }
}
