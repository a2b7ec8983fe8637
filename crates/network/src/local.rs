//! Detects whether a client is on this machine.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};

use http::HeaderMap;

/// The request headers that proxies add. A request with one of these headers may come from another
/// machine, even if its connection is local.
const OF_PROXIES: [&str; 7] = [
    "forwarded",
    "via",
    "x-forwarded-client-cert",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// Returns whether a client's address is 127.0.0.1 or ::1. Other loopback addresses do not count,
/// because Istio's sidecar uses the source address 127.0.0.6 for connections that really come from
/// other pods.
pub fn is_this_machine(caller: IpAddr) -> bool {
    let caller = caller.to_canonical();
    caller == Ipv4Addr::LOCALHOST || caller == Ipv6Addr::LOCALHOST
}

/// Returns whether a request has a header that shows it came through a proxy. `false` does not
/// prove a direct connection, because many proxies add no such header.
pub fn is_forwarded(headers: &HeaderMap) -> bool {
    OF_PROXIES.iter().any(|name| headers.contains_key(*name))
}

/// Returns whether a request's only proxy header is an `X-Forwarded-For` that lists a single
/// address of this machine. Such a request can still be local, because Envoy adds that header even
/// to its own calls.
pub fn is_forwarded_for_this_machine(headers: &HeaderMap) -> bool {
    let mut signs = OF_PROXIES.iter().flat_map(|name| headers.get_all(*name));
    let only = signs
        .next()
        .filter(|_| signs.next().is_none())
        .and(headers.get("x-forwarded-for"));
    only.and_then(|value| value.to_str().ok()?.parse().ok())
        .is_some_and(is_own_address)
}

/// Returns whether `address` belongs to this machine, by checking whether the kernel would use
/// `address` as the source address of a packet to `address`. No packet is sent.
fn is_own_address(address: IpAddr) -> bool {
    let any = match address {
        IpAddr::V4(_) => IpAddr::from(Ipv4Addr::UNSPECIFIED),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let route = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket
            .connect((address, 9))
            .and_then(|()| socket.local_addr())
    });
    route.is_ok_and(|start| start.ip() == address)
}

/// Returns whether a URL's host is `localhost` or a loopback address.
pub fn is_loopback_host(host: &str) -> bool {
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_address_of_this_machine_is_no_sign_of_a_proxy() {
        for (fields, expected) in [
            (&[("x-forwarded-for", "127.0.0.1")][..], true),
            (&[("x-forwarded-for", "127.0.0.6")], false),
            (&[("x-forwarded-for", "127.0.0.1, 127.0.0.1")], false),
            (
                &[("x-forwarded-for", "127.0.0.1"), ("via", "1.1 edge")],
                false,
            ),
            (&[("x-real-ip", "127.0.0.1")], false),
        ] {
            let fields = fields
                .iter()
                .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
            assert_eq!(is_forwarded_for_this_machine(&fields.collect()), expected);
        }
    }

    #[test]
    fn a_sidecars_address_is_not_this_machine() {
        for (caller, expected) in [
            ("127.0.0.1", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("127.0.0.6", false),
            ("::ffff:127.0.0.6", false),
            ("::6", false),
        ] {
            assert_eq!(
                is_this_machine(caller.parse().unwrap()),
                expected,
                "{caller}"
            );
        }
    }

    #[test]
    fn a_name_that_begins_like_a_loopback_address_is_none() {
        assert!(
            ["127.0.0.2", "[::1]", "localhost"]
                .into_iter()
                .all(is_loopback_host)
        );
        assert!(!is_loopback_host("127.example.com"));
    }
}
