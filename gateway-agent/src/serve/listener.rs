//! Opens the listening sockets and accepts connections.
//!
//! Each core has its own socket for each address, and the kernel spreads connections over them
//! (`SO_REUSEPORT`). The kernel does so even if nobody accepts on a socket, so every socket must be
//! assigned to a core.

use std::{
    io,
    net::{SocketAddr, TcpListener},
};

use socket2::{Domain, Protocol, Socket, Type};
use tokio::time::sleep;

use crate::limits::{ACCEPT_PAUSE, BACKLOG};

/// The listening sockets of an agent, with one socket per core for each address.
#[derive(Debug)]
pub struct Listeners {
    /// The sockets of each address, in the order of the host file. Never empty.
    pub(crate) ports: Vec<Port>,
}

/// The listening sockets of one address.
#[derive(Debug)]
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    /// The listening sockets, normally one per core. There are more if this agent took them over
    /// from a previous agent that had more cores.
    pub(crate) sockets: Vec<TcpListener>,
}

impl Listeners {
    /// Listens on `address` with one socket per core. Port 0 selects a free port. Fails if another
    /// process already uses the port, even if that process allows sharing it with `SO_REUSEPORT`.
    pub fn bind(address: SocketAddr, cores: usize) -> io::Result<Self> {
        Self::bind_all(&[address], cores)
    }

    /// Listens on all `addresses`, of which there must be at least one.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound. The error message names the address.
    pub fn bind_all(addresses: &[SocketAddr], cores: usize) -> io::Result<Self> {
        let port = |address: &SocketAddr| {
            Port::bind(*address, cores).map_err(|error| {
                let text = format!("cannot listen on {address}: {error}");
                io::Error::new(error.kind(), text)
            })
        };
        let ports: Vec<_> = addresses.iter().map(port).collect::<io::Result<_>>()?;
        if ports.is_empty() {
            Err(io::Error::other("no listen address is configured"))
        } else {
            Ok(Self { ports })
        }
    }

    /// Returns the address of the first listener.
    pub fn address(&self) -> SocketAddr {
        self.ports[0].address
    }

    /// Returns the addresses of all listeners, in the order of the host file.
    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.ports.iter().map(|port| port.address).collect()
    }

    /// Listens on `addresses`, reusing the previous agent's sockets in `taken` where the address
    /// matches. Sockets that are not reused close when the previous agent exits.
    ///
    /// # Errors
    ///
    /// Fails if an address cannot be bound, like [`Listeners::bind_all`].
    pub(crate) fn take_over(
        addresses: &[SocketAddr],
        cores: usize,
        mut taken: Vec<Port>,
    ) -> io::Result<Self> {
        let mut ports = Vec::new();
        for address in addresses {
            let known = taken.iter().position(|port| port.is_for(*address));
            ports.push(match known {
                Some(at) => taken.remove(at).widen(cores)?,
                None => Self::bind_all(&[*address], cores)?.ports.remove(0),
            });
        }
        Ok(Self { ports })
    }

    /// Distributes the sockets over the cores. Each socket is paired with the index of its address
    /// in the host file.
    pub(crate) fn by_core(self, cores: usize) -> Vec<Vec<(usize, TcpListener)>> {
        let mut by_core: Vec<Vec<_>> = (0..cores).map(|_| Vec::new()).collect();
        for (index, port) in self.ports.into_iter().enumerate() {
            for (at, socket) in port.sockets.into_iter().enumerate() {
                by_core[at % cores].push((index, socket));
            }
        }
        by_core
    }
}

impl Port {
    fn bind(address: SocketAddr, cores: usize) -> io::Result<Self> {
        drop(socket(address, false)?);
        let first = listen(address)?;
        let address = first.local_addr()?;
        let mut sockets = vec![first];
        for _ in 1..cores {
            sockets.push(listen(address)?);
        }
        Ok(Self { address, sockets })
    }

    /// Returns whether these sockets listen on `wanted`. Port 0 matches any port on the same IP
    /// address.
    fn is_for(&self, wanted: SocketAddr) -> bool {
        let any = wanted.port() == 0 && wanted.ip() == self.address.ip();
        any || wanted == self.address
    }

    /// Opens more listening sockets on this address until each core has one. This is needed after
    /// taking over the sockets of an agent that had fewer cores.
    fn widen(mut self, cores: usize) -> io::Result<Self> {
        for _ in self.sockets.len()..cores {
            self.sockets.push(listen(self.address)?);
        }
        Ok(self)
    }
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = socket(address, true)?;
    socket.listen(BACKLOG)?;
    Ok(socket.into())
}

fn socket(address: SocketAddr, shared: bool) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    socket.set_reuse_address(true)?;
    socket.set_reuse_port(shared)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket)
}

/// Accepts the next connection. Errors are retried, because a shortage of file descriptors or
/// memory is usually temporary.
pub(crate) async fn next<T>(mut accept: impl AsyncFnMut() -> io::Result<T>) -> T {
    let mut warned = false;
    loop {
        match accept().await {
            Ok(connection) => return connection,
            Err(error) if concerns_one_connection(&error) => {}
            Err(error) => {
                if !warned {
                    tracing::warn!(%error, "cannot accept connections; retrying");
                    warned = true;
                }
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

fn concerns_one_connection(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionAborted, ConnectionRefused, ConnectionReset};
    matches!(
        error.kind(),
        ConnectionAborted | ConnectionRefused | ConnectionReset
    )
}
