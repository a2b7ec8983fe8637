//! Opens an accepted connection: reads the PROXY header, does the TLS handshake and detects the
//! HTTP version.

use std::{io, net::IpAddr, rc::Rc, sync::Arc};

use bytes::BytesMut;
use fleet_config::Scheme;
use fleet_rules::shed::ShedKey;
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

/// The connection preface, which an HTTP/2 client sends first.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// A newly accepted connection from which nothing has been read yet.
#[derive(Debug)]
pub(crate) struct Arrived {
    pub(crate) stream: TcpStream,
    /// The peer's IP address. An IPv4-mapped IPv6 address is converted to IPv4.
    pub(crate) peer: IpAddr,
    /// The index of the listener that accepted the connection.
    pub(crate) listener: usize,
    /// The host configuration that was active when the connection was accepted.
    pub(crate) host: Arc<Host>,
    pub(crate) client_slots: ConnectionLimit,
    /// The guard that counts this connection against the limit on connections per client address.
    /// `None` if the address is not known yet, because it comes from a PROXY protocol header that
    /// is read later.
    pub(crate) seat: Option<AddressSlot>,
}

/// A connection that has completed its handshakes and received its first HTTP bytes.
#[derive(Debug)]
pub(crate) struct Opened {
    pub(crate) stream: Stream,
    pub(crate) first: BytesMut,
    pub(crate) http2: bool,
    pub(crate) client: Client,
    /// The connection's slot in the limit on connections per client address.
    pub(crate) seat: AddressSlot,
}

/// Reads the PROXY header, performs the TLS handshake and detects the HTTP version. The calling
/// code must apply a timeout.
///
/// # Errors
///
/// Fails if the client sends invalid data or disconnects.
pub(crate) async fn open(arrived: Arrived) -> io::Result<Opened> {
    let Arrived {
        mut stream,
        mut peer,
        listener,
        host,
        client_slots,
        seat,
    } = arrived;
    let listener = host.listener(listener);
    // The futures that read the PROXY header and perform the TLS handshake are boxed, so that they
    // take no memory in the many connections that need neither.
    let mut speaks_tls = None;
    if listener.proxy_protocol {
        let (sender, tls) = Box::pin(proxied(&mut stream)).await?;
        speaks_tls = tls;
        if let Sender::Client(address) = sender {
            peer = address.ip().to_canonical();
        }
    }
    let most = most_connections(&host, peer);
    let seat = seat.or_else(|| client_slots.seat(peer, most));
    let too_many = || io::Error::other("too many connections from this client address");
    let seat = seat.ok_or_else(too_many)?;
    // Decide whether the client uses HTTPS. The PROXY header and the `forwarded_proto` setting take
    // precedence over the listener's own TLS, because a load balancer in front may have terminated
    // TLS.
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
    let plain = || {
        client(peer, scheme, host.clone()).map(|client| Client {
            has_certificate: stream.has_peer_certificate(),
            ..client
        })
    };
    let mut client = plain()?;
    if host.may_be_gateway(peer) && !client.is_gateway {
        client.with_secret = Some(Rc::new(Client {
            trusted: true,
            is_gateway: true,
            ..plain()?
        }));
    }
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
        is_gateway: host.is_gateway(peer),
        with_secret: None,
        host,
        ties: Ties::default(),
        has_certificate: false,
    })
}

/// Reads the PROXY protocol header, without consuming any bytes after it. Returns two values: the
/// source of the connection, and whether the client uses TLS (`None` if the header does not say).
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

/// Reads enough bytes to tell whether the connection starts with the HTTP/2 preface.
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

/// Returns the maximum number of connections allowed from `peer`. A trusted proxy has no limit,
/// because it carries many clients.
pub(super) fn most_connections(host: &Host, peer: IpAddr) -> u32 {
    if host.trusts(peer) || host.may_be_gateway(peer) {
        u32::MAX
    } else {
        host.limits.max_connections_per_address
    }
}
