//! Parses version 2 of the PROXY protocol, the header in which a load balancer passes on a client's
//! address. See <https://www.haproxy.org/download/3.2/doc/proxy-protocol.txt>.
//!
//! The available crates are not used because they accept more than a gateway should: datagrams,
//! Unix sockets and malformed extensions. Version 1 is rejected, because it is a line of text that
//! could be confused with HTTP.

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
};

/// The size in bytes of the fixed part of a PROXY header: the signature, command, address family
/// and length.
pub const FIXED_BYTES: usize = 16;

/// The maximum size of a PROXY header in bytes, the same as in nginx. A header with addresses needs
/// 52 bytes. A load balancer's extensions, such as a client certificate's subject, add a few
/// hundred.
pub const MAX_BYTES: usize = 4096;

const SIGNATURE: &[u8; 12] = b"\r\n\r\n\0\r\nQUIT\n";

/// The source of a connection, according to its PROXY header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sender {
    /// A client with this address.
    Client(SocketAddr),
    /// The load balancer itself (for a health check) or an unknown client. The socket's peer
    /// address is used instead.
    Peer,
}

/// The reason why a PROXY protocol header is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// The connection does not start with the version 2 signature. This includes version 1 headers.
    #[error("the connection does not begin with a PROXY protocol v2 header")]
    NoHeader,
    /// The header is longer than [`MAX_BYTES`].
    #[error("the PROXY protocol header is longer than {MAX_BYTES} bytes")]
    TooLong,
    /// The header's size does not match its declared length.
    #[error("the PROXY protocol header does not match its declared length")]
    Cut,
    /// The header has an unsupported version, command, address family or transport.
    #[error("the PROXY protocol header does not describe a TCP connection over IPv4 or IPv6")]
    Unknown,
    /// An extension continues past the end of the header.
    #[error("an extension field runs past the end of the PROXY protocol header")]
    Extension,
}

impl From<Malformed> for io::Error {
    fn from(malformed: Malformed) -> Self {
        Self::new(io::ErrorKind::InvalidData, malformed)
    }
}

/// Returns how many more bytes of a PROXY protocol header must be read after its fixed part.
/// `fixed` must start with that part, which is [`FIXED_BYTES`] long.
///
/// # Errors
///
/// Fails if `fixed` is not the start of a valid header.
pub fn rest(fixed: &[u8]) -> Result<usize, Malformed> {
    let Some((fixed, _)) = fixed.split_first_chunk::<FIXED_BYTES>() else {
        return Err(Malformed::Cut);
    };
    if !fixed.starts_with(SIGNATURE) {
        return Err(Malformed::NoHeader);
    }
    let length = usize::from(u16::from_be_bytes([fixed[14], fixed[15]]));
    if FIXED_BYTES + length > MAX_BYTES {
        Err(Malformed::TooLong)
    } else {
        Ok(length)
    }
}

/// Parses a PROXY header. `header` must contain the complete header and nothing else.
///
/// # Errors
///
/// Fails if the header is malformed. The connection must then be closed.
pub fn parse(header: &[u8]) -> Result<Sender, Malformed> {
    let length = rest(header)?;
    let (fixed, body) = header.split_at(FIXED_BYTES);
    if body.len() != length {
        return Err(Malformed::Cut);
    }
    match (fixed[12], fixed[13]) {
        // The LOCAL command means that the load balancer opened the connection itself, so any
        // addresses in the header are ignored.
        (0x20, _) => Ok(Sender::Peer),
        // The PROXY command with an unspecified address family gives no client address, so the
        // socket's peer address is used.
        (0x21, 0x00) => Ok(Sender::Peer),
        // The PROXY command for TCP over IPv4. The body holds the source and destination addresses,
        // followed by the source and destination ports.
        (0x21, 0x11) => {
            let (addresses, extensions) = body.split_first_chunk::<12>().ok_or(Malformed::Cut)?;
            skip(extensions)?;
            let [a, b, c, d, .., p, q, _, _] = *addresses;
            let source = Ipv4Addr::new(a, b, c, d);
            Ok(client((source, u16::from_be_bytes([p, q]))))
        }
        // The PROXY command for TCP over IPv6.
        (0x21, 0x21) => {
            let (addresses, extensions) = body.split_first_chunk::<36>().ok_or(Malformed::Cut)?;
            skip(extensions)?;
            let (source, _) = addresses.split_first_chunk::<16>().ok_or(Malformed::Cut)?;
            let port = u16::from_be_bytes([addresses[32], addresses[33]]);
            Ok(client((Ipv6Addr::from(*source), port)))
        }
        _ => Err(Malformed::Unknown),
    }
}

/// The type of the extension that describes the client's TLS connection. The lowest bit of the
/// extension's first byte is set if the client uses TLS.
const SSL: u8 = 0x20;
const CLIENT_SPEAKS_TLS: u8 = 1;

/// Returns whether the client connected to the load balancer with TLS, or `None` if the header does
/// not say.
pub fn client_speaks_tls(header: &[u8]) -> Option<bool> {
    let addresses = match header.get(12..14)? {
        [0x21, 0x11] => 12,
        [0x21, 0x21] => 36,
        _ => return None,
    };
    let mut extensions = header.get(FIXED_BYTES + addresses..)?;
    loop {
        let ([kind, high, low], rest) = extensions.split_first_chunk::<3>()?;
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        let (value, rest) = rest.split_at_checked(length)?;
        if *kind == SSL {
            return value.first().map(|flags| flags & CLIENT_SPEAKS_TLS != 0);
        }
        extensions = rest;
    }
}

fn client(address: impl Into<SocketAddr>) -> Sender {
    Sender::Client(address.into())
}

/// Skips the header's extensions, checking only that they fill the rest of the header exactly.
fn skip(mut extensions: &[u8]) -> Result<(), Malformed> {
    while !extensions.is_empty() {
        let ([_, high, low], rest) = extensions
            .split_first_chunk::<3>()
            .ok_or(Malformed::Extension)?;
        let length = usize::from(u16::from_be_bytes([*high, *low]));
        extensions = rest.get(length..).ok_or(Malformed::Extension)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn header(command: u8, family: u8, body: &[u8]) -> Vec<u8> {
        let length = u16::try_from(body.len()).expect("it fits");
        let fixed = [command, family];
        [SIGNATURE, &fixed[..], &length.to_be_bytes(), body].concat()
    }

    const V4: [u8; 12] = [192, 0, 2, 7, 10, 0, 0, 1, 0x12, 0x34, 1, 187];

    fn v6() -> Vec<u8> {
        let address = |last| [0x20, 1, 0xd, 0xb8, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, last];
        [&address(7)[..], &address(1), &[0x12, 0x34, 1, 187]].concat()
    }

    fn with(address: &[u8], extensions: &[u8]) -> Vec<u8> {
        [address, extensions].concat()
    }

    #[test]
    fn the_source_is_the_client_and_extensions_are_skipped() {
        let client = |text: &str| Sender::Client(text.parse().expect("an address"));
        let long = [&[4, 0x01, 0x00][..], &[0; 256]].concat();
        for (read, expected) in [
            (header(0x21, 0x11, &V4), client("192.0.2.7:4660")),
            (header(0x21, 0x21, &v6()), client("[2001:db8::7]:4660")),
            (
                header(0x21, 0x11, &with(&V4, &[4, 0, 0])),
                client("192.0.2.7:4660"),
            ),
            (
                header(0x21, 0x11, &with(&V4, &[1, 0, 2, b'h', b'2', 5, 0, 1, 9])),
                client("192.0.2.7:4660"),
            ),
            (
                header(0x21, 0x21, &with(&v6(), &long)),
                client("[2001:db8::7]:4660"),
            ),
            (header(0x20, 0x00, &[]), Sender::Peer),
            (header(0x20, 0x11, &V4), Sender::Peer),
            (header(0x20, 0xff, b"anything"), Sender::Peer),
            (header(0x21, 0x00, &[]), Sender::Peer),
            (header(0x21, 0x00, b"anything"), Sender::Peer),
        ] {
            assert_eq!(parse(&read), Ok(expected), "{}", read.escape_ascii());
        }
    }

    #[test]
    fn a_load_balancer_says_whether_its_client_speaks_tls() {
        let ssl = |flags| [1, 0, 2, b'h', b'2', SSL, 0, 5, flags, 0, 0, 0, 0];
        for (read, expected) in [
            (header(0x21, 0x11, &V4), None),
            (header(0x21, 0x11, &with(&V4, &[1, 0, 0])), None),
            (header(0x21, 0x11, &with(&V4, &ssl(1))), Some(true)),
            (header(0x21, 0x21, &with(&v6(), &ssl(7))), Some(true)),
            (header(0x21, 0x11, &with(&V4, &ssl(0))), Some(false)),
            (header(0x21, 0x11, &with(&V4, &[SSL, 0, 0])), None),
            (header(0x20, 0x11, &with(&V4, &ssl(1))), None),
        ] {
            assert_eq!(
                client_speaks_tls(&read),
                expected,
                "{}",
                read.escape_ascii()
            );
        }
    }

    #[test]
    fn anything_else_is_refused() {
        let cut = |length: usize| header(0x21, 0x11, &V4)[..length].to_vec();
        for (read, expected) in [
            (
                b"PROXY TCP4 192.0.2.7 10.0.0.1 4660 443\r\n".to_vec(),
                Malformed::NoHeader,
            ),
            (
                b"GET / HTTP/1.1\r\nhost: a\r\n\r\n".to_vec(),
                Malformed::NoHeader,
            ),
            (b"".to_vec(), Malformed::Cut),
            (cut(15), Malformed::Cut),
            (cut(16), Malformed::Cut),
            (cut(27), Malformed::Cut),
            (with(&header(0x21, 0x11, &V4), b"G"), Malformed::Cut),
            (header(0x21, 0x11, &V4[..11]), Malformed::Cut),
            (header(0x21, 0x21, &V4), Malformed::Cut),
            // Unsupported headers: versions 1 and 3, command 2, UDP, Unix sockets and unknown
            // address families.
            (header(0x11, 0x11, &V4), Malformed::Unknown),
            (header(0x31, 0x11, &V4), Malformed::Unknown),
            (header(0x22, 0x11, &V4), Malformed::Unknown),
            (header(0x21, 0x12, &V4), Malformed::Unknown),
            (header(0x21, 0x10, &V4), Malformed::Unknown),
            (header(0x21, 0x31, &[0; 216]), Malformed::Unknown),
            (header(0x21, 0x41, &V4), Malformed::Unknown),
            (header(0x21, 0x11, &with(&V4, &[4])), Malformed::Extension),
            (
                header(0x21, 0x11, &with(&V4, &[4, 0])),
                Malformed::Extension,
            ),
            (
                header(0x21, 0x11, &with(&V4, &[4, 0, 1])),
                Malformed::Extension,
            ),
            (
                header(0x21, 0x11, &with(&V4, &[4, 0, 1, 9, 9])),
                Malformed::Extension,
            ),
        ] {
            assert_eq!(parse(&read), Err(expected), "{}", read.escape_ascii());
        }
    }

    #[test]
    fn a_header_has_so_many_bytes_and_no_more() {
        let most = header(0x20, 0x00, &vec![0; MAX_BYTES - FIXED_BYTES]);
        assert_eq!(parse(&most), Ok(Sender::Peer));
        let more = header(0x20, 0x00, &vec![0; MAX_BYTES - FIXED_BYTES + 1]);
        assert_eq!(rest(&more[..FIXED_BYTES]), Err(Malformed::TooLong));
        assert_eq!(parse(&more), Err(Malformed::TooLong));
    }

    proptest! {
        #[test]
        fn no_bytes_are_too_strange(command: u8, family: u8, body: Vec<u8>, cut in 0usize..64) {
            let read = header(command, family, &body);
            let _ = parse(&read);
            let _ = parse(&read[..cut.min(read.len())]);
            let _ = parse(&body);
            let _ = client_speaks_tls(&read);
        }
    }
}
