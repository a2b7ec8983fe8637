//! Header fields that never pass, or only from some clients: the lists, and one quick look-up.

use http::{HeaderMap, HeaderName, HeaderValue, header};

/// The path prefix removed for the backend, so that it can make links.
pub(crate) const FORWARDED_PREFIX: HeaderName = HeaderName::from_static("x-forwarded-prefix");

/// Fields that never pass, from any client.
pub(super) static NEVER: [HeaderName; 3] = [
    // The agent answers it itself.
    header::EXPECT,
    // The identity in a client's certificate, which only we could verify, and do not pass on.
    HeaderName::from_static("x-forwarded-client-cert"),
    // CGI makes `HTTP_PROXY` of it, and libraries send what they ask for there
    // (CVE-2016-5385).
    HeaderName::from_static("proxy"),
];

/// Other fields about a client's address or target that backends trust.
pub(super) static CLAIMS: [HeaderName; 5] = [
    header::FORWARDED,
    FORWARDED_PREFIX,
    HeaderName::from_static("x-forwarded-port"),
    HeaderName::from_static("x-forwarded-server"),
    HeaderName::from_static("x-real-ip"),
];

pub(crate) const KEEP_ALIVE: HeaderName = HeaderName::from_static("keep-alive");

/// Fields of one connection (RFC 9110 §7.6.1), without `Trailer`, which is needed to pass
/// trailers on.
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

/// The list that a name is in.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Group {
    /// [`HOP_BY_HOP`].
    HopByHop(OfConnection),
    /// [`CLAIMS`].
    Claim,
    /// [`NEVER`].
    Never,
    Other,
}

/// A `match` compares lengths first, which for most names is all: each field of each message is
/// looked at.
pub(super) fn group(name: &HeaderName) -> Group {
    match name.as_str() {
        "connection" => Group::HopByHop(OfConnection::Connection),
        "keep-alive" => Group::HopByHop(OfConnection::KeepAlive),
        "proxy-connection" => Group::HopByHop(OfConnection::ProxyConnection),
        "transfer-encoding" => Group::HopByHop(OfConnection::TransferEncoding),
        "upgrade" => Group::HopByHop(OfConnection::Upgrade),
        "te" => Group::HopByHop(OfConnection::Te),
        "forwarded" | "x-forwarded-prefix" | "x-forwarded-port" | "x-forwarded-server"
        | "x-real-ip" => Group::Claim,
        "expect" | "x-forwarded-client-cert" | "proxy" => Group::Never,
        _ => Group::Other,
    }
}

/// Which of [`HOP_BY_HOP`] a header has, as bits. Found in one pass over its names, as each
/// look-up costs a hash.
#[derive(Debug, Clone, Copy)]
pub(crate) struct HopByHop(u8);

impl HopByHop {
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        let bits = headers.keys().map(|name| match group(name) {
            Group::HopByHop(field) => 1 << field as u8,
            Group::Claim | Group::Never | Group::Other => 0,
        });
        Self(bits.fold(0, |all, bit| all | bit))
    }

    pub(crate) fn any(self) -> bool {
        self.0 != 0
    }

    pub(crate) fn has(self, field: OfConnection) -> bool {
        self.0 & 1 << field as u8 != 0
    }

    /// Removes them, and the fields that `Connection` names.
    pub(crate) fn strip(self, headers: &mut HeaderMap) {
        let named = match self.has(OfConnection::Connection) {
            true => connection_options(headers),
            false => Vec::new(),
        };
        let present = HOP_BY_HOP.iter().filter(|(field, _)| self.has(*field));
        for name in named.iter().chain(present.map(|(_, name)| name)) {
            headers.remove(name);
        }
    }
}

/// Removes the fields of one connection, and those that `Connection` names.
pub(crate) fn strip_hop_by_hop(headers: &mut HeaderMap) {
    HopByHop::of(headers).strip(headers);
}

/// Removes `Connection` and the end-to-end fields that it names. For use before a field is written that backends must
/// get: a client could have it removed by naming it there.
pub(crate) fn remove_connection_options(headers: &mut HeaderMap) {
    // The request is still read by these.
    let is_end_to_end =
        |name: &&HeaderName| !matches!(group(name), Group::HopByHop(_)) && **name != header::HOST;
    for name in connection_options(headers).iter().filter(is_end_to_end) {
        headers.remove(name);
    }
    headers.remove(header::CONNECTION);
}

/// The fields that `Connection` names.
pub(crate) fn connection_options(headers: &HeaderMap) -> Vec<HeaderName> {
    let values = headers.get_all(header::CONNECTION).iter();
    // Mostly, the whole value is one of these words.
    let values = values.map(HeaderValue::as_bytes);
    let values = values.filter(|value| !is_about_connection(value));
    let tokens = values.flat_map(|value| value.split(|byte| *byte == b','));
    let tokens = tokens.map(<[u8]>::trim_ascii);
    let tokens = tokens.filter(|token| !is_about_connection(token));
    let names = tokens.filter_map(|token| HeaderName::from_bytes(token).ok());
    names.collect()
}

/// `close` and `keep-alive` name no other field.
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
        assert!(CLAIMS.iter().all(|name| group(name) == Group::Claim));
        assert!(NEVER.iter().all(|name| group(name) == Group::Never));
        assert_eq!(group(&header::HOST), Group::Other);
    }
}
