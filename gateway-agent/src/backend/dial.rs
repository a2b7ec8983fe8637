//! Opens a TCP connection to an endpoint, with or without TLS.

use std::{io, net::SocketAddr, rc::Rc, time::Duration};

use agent_core::admit::latency::round_trip::RoundTrip;
use fleet_config::{Endpoint, Scheme};
use rustix::io::Errno;
use socket2::{SockRef, TcpKeepalive};
use tokio::{
    net::{TcpSocket, TcpStream},
    time::Instant,
};

use crate::{
    backend::tls::{Tls, TlsError},
    stream::Stream,
};

/// The TCP keepalive settings: the idle time before the first probe, the interval between probes,
/// and the number of probes. Dead connections are detected this way rather than with HTTP/2 PINGs,
/// because gRPC servers close a connection that sends more than one PING in five minutes.
const SILENT: Duration = Duration::from_secs(15);
const ASK_EVERY: Duration = Duration::from_secs(5);
const ASK: u32 = 2;

/// The reason why a connection to an endpoint could not be opened.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum DialError {
    /// The host name did not resolve, or the TCP connection failed.
    #[error("{0}")]
    Refused(Rc<io::Error>),
    /// The TLS handshake failed.
    #[error("{0}")]
    Tls(#[from] TlsError),
}

impl DialError {
    /// Returns whether the agent ran out of file descriptors, which is not the endpoint's fault.
    pub(crate) fn is_ours(&self) -> bool {
        let Self::Refused(error) = self else {
            return false;
        };
        let code = error.raw_os_error();
        [Errno::MFILE, Errno::NFILE]
            .iter()
            .any(|errno| code == Some(errno.raw_os_error()))
    }
}

/// Connects to the endpoint, using `address` if it is already resolved. `tls` is required for HTTPS
/// endpoints.
pub(crate) async fn dial(
    endpoint: &Endpoint,
    address: Option<SocketAddr>,
    tls: Option<&Tls>,
    http2: bool,
    round_trip: &RoundTrip,
) -> Result<Stream, DialError> {
    let started = Instant::now();
    let refused = |error| DialError::Refused(Rc::new(error));
    if let Some(network) = agent_core::simulation::network() {
        let stream = network.connect(endpoint).await.map_err(refused)?;
        round_trip.record(started.elapsed());
        return Ok(Stream::Simulated(stream));
    }
    let connected = match address {
        Some(address) => connect(address).await,
        None => network::connect(&endpoint.host, endpoint.port).await,
    };
    let stream = connected.map_err(refused)?;
    round_trip.record(started.elapsed());
    stream.set_nodelay(true).map_err(refused)?;
    let asking = TcpKeepalive::new().with_time(SILENT);
    let asking = asking.with_interval(ASK_EVERY).with_retries(ASK);
    // Failing to enable keepalive is harmless, because timeouts also detect a dead host.
    let _ = SockRef::from(&stream).set_tcp_keepalive(&asking);
    match (endpoint.scheme, tls) {
        (Scheme::Http, _) => Ok(Stream::Plain(stream.into())),
        (Scheme::Https, Some(tls)) => {
            let stream = tls.handshake(endpoint, stream, http2).await?;
            Ok(Stream::Tls(Box::new(stream.into())))
        }
        (Scheme::Https, None) => {
            let why = "the backend's TLS settings have not been loaded yet".to_owned();
            Err(TlsError::Files(why).into())
        }
    }
}

/// Opens a TCP connection to `address`. If the future is dropped while it is still connecting, the
/// socket is closed with a TCP reset rather than the normal closing handshake. The `reset_on_close`
/// module explains why.
async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }?;
    socket.set_zero_linger()?;
    let stream = socket.connect(address).await?;
    SockRef::from(&stream).set_linger(None)?;
    Ok(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_kernel_watches_whether_the_host_is_there() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = listener.local_addr().expect("an address");
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: address.ip().to_string(),
            port: address.port(),
        };
        for known in [Some(address), None] {
            let stream = dial(&endpoint, known, None, true, &RoundTrip::default())
                .await
                .expect("a stream");
            let socket = SockRef::from(stream.socket());
            assert!(socket.keepalive().expect("it says so"));
            assert_eq!(socket.tcp_keepalive_time().expect("it says so"), SILENT);
        }
    }

    #[test]
    fn descriptors_that_lack_are_not_held_against_an_endpoint() {
        for (errno, expected) in [
            (Errno::MFILE, true),
            (Errno::NFILE, true),
            (Errno::CONNREFUSED, false),
        ] {
            let error = io::Error::from_raw_os_error(errno.raw_os_error());
            assert_eq!(DialError::Refused(Rc::new(error)).is_ours(), expected);
        }
    }
}
