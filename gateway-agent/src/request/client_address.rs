//! Determines the real client address from `X-Forwarded-For` for requests that come through trusted
//! proxies.

use std::net::{IpAddr, SocketAddr};

use fleet_config::AddressRange;
use http::{HeaderMap, HeaderName};

use crate::{config::host::Host, request::client_request::Client};

const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");

/// The maximum number of bytes that are kept from an `X-Forwarded-For` entry that is not an IP
/// address. For comparison, an IP address is at most 45 bytes long.
const MAX_BYTES: usize = 64;

/// Returns the original client's address, without its port. This is the last `X-Forwarded-For`
/// entry that is not a trusted proxy, or the first entry if all are trusted. Call this only for
/// requests that come from a trusted proxy.
pub(crate) fn forwarded<'h>(host: &Host, headers: &'h HeaderMap) -> Option<&'h [u8]> {
    let mut client = None;
    for hop in entries(headers) {
        let Some((address, text)) = parse(hop) else {
            // The list is read from right to left. Stop at an entry that is not an IP address,
            // because the client may have forged everything to its left.
            return Some(&hop[..hop.len().min(MAX_BYTES)]);
        };
        client = Some(text.as_bytes());
        if !host.trusts(address) {
            break;
        }
    }
    client
}

/// Returns the entries of `X-Forwarded-For`, the nearest first.
fn entries(headers: &HeaderMap) -> impl Iterator<Item = &[u8]> {
    let fields = headers.get_all(FORWARDED_FOR).into_iter().rev();
    let hops = fields.flat_map(|field| field.as_bytes().rsplit(|byte| *byte == b','));
    hops.map(<[u8]>::trim_ascii).filter(|hop| !hop.is_empty())
}

/// Returns the addresses in `X-Forwarded-For`, the nearest first, with `None` for any other entry.
pub(super) fn hops(headers: &HeaderMap) -> impl Iterator<Item = Option<IpAddr>> {
    entries(headers).map(|hop| Some(parse(hop)?.0))
}

/// Returns whether a request began at an address in `ranges`, and passed only through such addresses and
/// trusted proxies. Any sign of another client counts, even from a proxy that is not trusted, because a
/// load balancer inside the ranges must not lend its address to its clients.
pub(super) fn is_within(ranges: &[AddressRange], client: &Client, headers: &HeaderMap) -> bool {
    let is_inside = |address| ranges.iter().any(|range| range.contains(address));
    let fields = headers.get_all(FORWARDED_FOR).into_iter();
    let fields = fields.chain([&client.address]);
    let hops = fields.flat_map(|field| field.as_bytes().split(|byte| *byte == b','));
    let mut hops = hops.map(|hop| parse(hop.trim_ascii()).map(|(address, _)| address));
    let hides_client = !headers.contains_key(FORWARDED_FOR)
        && (headers.contains_key("forwarded") || headers.contains_key("x-real-ip"));
    !hides_client
        && hops.next().flatten().is_some_and(is_inside)
        && hops.all(|hop| hop.is_some_and(|hop| is_inside(hop) || client.host.trusts(hop)))
}

fn parse(hop: &[u8]) -> Option<(IpAddr, &str)> {
    let text = str::from_utf8(hop).ok()?;
    if let Ok(address) = text.parse() {
        return Some((address, text));
    }
    let address = text.parse::<SocketAddr>().ok()?.ip();
    Some((address, text.rsplit_once(':')?.0.trim_matches(['[', ']'])))
}

#[cfg(test)]
mod tests {
    use fleet_config::HostConfig;

    use super::*;

    #[test]
    fn the_client_is_the_last_hop_that_is_not_trusted() {
        let config = HostConfig::parse("trusted_proxies: [10.0.0.0/8]", "host").unwrap();
        let host = Host {
            config,
            ..Host::default()
        };
        for (fields, client) in [
            (&["192.0.2.9, 192.0.2.1, 10.0.0.1"][..], Some("192.0.2.1")),
            (
                &["192.0.2.1:4711", "10.0.0.2,10.0.0.1:80"],
                Some("192.0.2.1"),
            ),
            (&["[2001:db8::1]:4711"], Some("2001:db8::1")),
            (&["10.0.0.2, 10.0.0.1"], Some("10.0.0.2")),
            (&["192.0.2.9, unknown, 10.0.0.1"], Some("unknown")),
            (&[""], None),
        ] {
            let headers = fields
                .iter()
                .map(|field| (FORWARDED_FOR, field.parse().unwrap()))
                .collect();
            assert_eq!(
                forwarded(&host, &headers),
                client.map(str::as_bytes),
                "{fields:?}"
            );
        }
    }
}
