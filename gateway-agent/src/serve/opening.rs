//! Opens an accepted connection: reads the PROXY header, does the TLS handshake and detects the
//! HTTP version.

use std::{io, net::IpAddr, sync::Arc};

use breaker_core::shed::ShedKey;
use bytes::BytesMut;
use fleet_config::Scheme;
use http::HeaderValue;
use tokio::{io::AsyncReadExt, net::TcpStream};
use tokio_rustls::TlsAcceptor;

use crate::{
    backend::pinned::Ties,
    config::host::Host,
    request::client_request::Client,
    serve::{
        connection_limit::{AddressSlot, ConnectionLimit},
        proxy_protocol::{self, Sender},
        tls::{self, ServerTls},
    },
    stream::Stream,
};

/// What an HTTP/2 client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A connection as it was accepted.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub(crate) stream: TcpStream,
    /// The other end of it; IPv4 addresses mapped into IPv6 are IPv4 ones.
    pub(crate) peer: IpAddr,
    /// Its listener's place in the list of listeners.
    pub(crate) listener: usize,
    /// The host that was in force.
    pub(crate) host: Arc<Host>,
    pub(crate) places: ConnectionLimit,
    /// `None`: the client's address is in the PROXY header, which is read later.
    pub(crate) seat: Option<AddressSlot>,
}

/// A connection of which the first bytes of HTTP are there.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) stream: Stream,
    pub(crate) first: BytesMut,
    pub(crate) http2: bool,
    pub(crate) client: Client,
    /// One of its client's connections.
    pub(crate) seat: AddressSlot,
}

/// Opens a connection. The caller has to set a time-out.
///
/// # Errors If the client sends invalid data or leaves.
pub(crate) async fn open(arrived: Arrived) -> io::Result<Opened> {
    let Arrived {
        mut stream,
        mut peer,
        listener,
        host,
        places,
        seat,
    } = arrived;
    let listener = host.listener(listener);
    // Boxed, as most connections do not need it.
    let mut speaks_tls = None;
    if listener.proxy_protocol {
        let (sender, tls) = Box::pin(proxied(&mut stream)).await?;
        speaks_tls = tls;
        if let Sender::Client(address) = sender {
            peer = address.ip().to_canonical();
        }
    }
    let most = most_connections(&host, peer);
    let seat = seat.or_else(|| places.seat(peer, most));
    let too_many = || io::Error::other("too many connections of its client");
    let seat = seat.ok_or_else(too_many)?;
    // The load balancer knows the client's scheme if it ends TLS.
    let speaks_tls = speaks_tls
        .or(listener.forwarded_proto.map(|proto| proto == Scheme::Https))
        .unwrap_or(listener.tls.is_some());
    let scheme = if speaks_tls { "https" } else { "http" };
    let mut stream = match listener.tls {
        None => Stream::Plain(stream.into()),
        Some(tls) => Box::pin(handshake(tls, stream)).await?,
    };
    let first = first_bytes(&mut stream).await?;
    let http2 = match stream.protocol() {
        Some(agreed) => agreed == tls::H2,
        None => first.starts_with(PREFACE),
    };
    let client = Client {
        has_certificate: stream.has_peer_certificate(),
        ..client(peer, scheme, host)?
    };
    Ok(Opened {
        stream,
        first,
        http2,
        client,
        seat,
    })
}

pub(crate) fn client(peer: IpAddr, scheme: &'static str, host: Arc<Host>) -> io::Result<Client> {
    let address = HeaderValue::try_from(peer.to_string()).map_err(io::Error::other)?;
    Ok(Client {
        key: ShedKey::of(address.as_bytes()),
        address,
        scheme: HeaderValue::from_static(scheme),
        trusted: host.trusts(peer),
        host,
        ties: Ties::default(),
        has_certificate: false,
    })
}

/// Reads the PROXY header, and nothing after it: the client's address and whether it uses TLS.
async fn proxied(stream: &mut TcpStream) -> io::Result<(Sender, Option<bool>)> {
    let mut header = [0; proxy_protocol::MAX_BYTES];
    let (fixed, rest) = header.split_at_mut(proxy_protocol::FIXED_BYTES);
    stream.read_exact(fixed).await?;
    let length = proxy_protocol::rest(fixed)?;
    stream.read_exact(&mut rest[..length]).await?;
    let header = &header[..proxy_protocol::FIXED_BYTES + length];
    let sender = proxy_protocol::parse(header)?;
    Ok((sender, proxy_protocol::client_speaks_tls(header)))
}

async fn handshake(tls: ServerTls, stream: TcpStream) -> io::Result<Stream> {
    let stream = TlsAcceptor::from(tls).accept(stream).await?;
    Ok(Stream::Tls(Box::new(stream.into())))
}

/// Enough to know the protocol.
async fn first_bytes(stream: &mut Stream) -> io::Result<BytesMut> {
    let mut seen = BytesMut::with_capacity(4096);
    loop {
        let ended = stream.read_buf(&mut seen).await? == 0;
        let compared = seen.len().min(PREFACE.len());
        if ended || compared == PREFACE.len() || seen[..compared] != PREFACE[..compared] {
            return Ok(seen);
        }
    }
}

/// Most connections from one address. A trusted proxy is not one client.
pub(super) fn most_connections(host: &Host, peer: IpAddr) -> u32 {
    match host.trusts(peer.to_canonical()) {
        true => u32::MAX,
        false => host.limits.max_connections_per_address,
    }
}
