//! A test backend that follows a script and records the requests that reach it.
//!
//! The backend is a real HTTP/1.1 and HTTP/2 (h2c) server, so results are measured at the backend
//! itself and do not depend on what the agents report.

mod answer;
mod behaviour;
mod receipts;

use std::{io, net::SocketAddr, sync::Arc};

use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    net::{TcpListener, TcpSocket, TcpStream},
    sync::watch,
    task::JoinHandle,
};

pub use behaviour::{Affected, Answer, Behaviour, WORDS};
pub use receipts::{Receipt, Receipts};

use answer::Answering;

/// The header in which a client names the agent that it sends a request through. Scripts use it to
/// break one agent's path, and receipts use it to show which agent forwarded a request. Any gateway
/// forwards this header.
pub const MARK: &str = "x-demo-agent";

/// The listen backlog, which is the usual kernel limit.
const BACKLOG: u32 = 1024;

/// A running scripted backend. Dropping it closes its port and its connections.
#[derive(Debug)]
pub struct ScriptedBackend {
    name: String,
    address: SocketAddr,
    behaviour: Arc<watch::Sender<Behaviour>>,
    receipts: Arc<Receipts>,
    acceptor: JoinHandle<()>,
}

impl ScriptedBackend {
    /// Starts a backend on `listen`, using the current tokio runtime. Port 0 selects a free port.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound.
    pub async fn start(listen: SocketAddr, name: &str) -> io::Result<Self> {
        Self::launch(listen, name, false)
    }

    /// Starts a backend like [`Self::start`], whose behaviour can also be changed with
    /// `POST /_script/WORD` (see [`WORDS`]). This suits a backend that runs in its own process.
    ///
    /// # Errors
    ///
    /// Fails if the address cannot be bound.
    pub async fn start_remote(listen: SocketAddr, name: &str) -> io::Result<Self> {
        Self::launch(listen, name, true)
    }

    fn launch(listen: SocketAddr, name: &str, remote: bool) -> io::Result<Self> {
        let reserved = bind(listen)?;
        let address = reserved.local_addr()?;
        let listener = bind(address)?.listen(BACKLOG)?;
        let behaviour = Arc::new(watch::Sender::new(Behaviour::ok()));
        let receipts = Arc::new(Receipts::default());
        let remote = remote.then(|| behaviour.clone());
        let answering = Arc::new(Answering::new(
            name,
            behaviour.subscribe(),
            receipts.clone(),
            remote,
        ));
        let acceptor = tokio::spawn(accept(reserved, listener, behaviour.subscribe(), answering));
        Ok(Self {
            name: name.to_owned(),
            address,
            behaviour,
            receipts,
            acceptor,
        })
    }

    /// Starts a backend on a free loopback port.
    ///
    /// # Errors
    ///
    /// Fails if no port is free.
    pub async fn local(name: &str) -> io::Result<Self> {
        Self::start(SocketAddr::from(([127, 0, 0, 1], 0)), name).await
    }

    /// Returns the backend's name, which appears in its response bodies.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the backend's address, which stays the same while the backend refuses connections.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Changes the backend's behaviour, starting with the next request.
    pub fn behave(&self, behaviour: Behaviour) {
        self.behaviour.send_replace(behaviour);
    }

    /// Returns the backend's current behaviour.
    pub fn behaviour(&self) -> Behaviour {
        self.behaviour.borrow().clone()
    }

    /// Returns the record of the requests that have reached the backend.
    pub fn receipts(&self) -> &Receipts {
        &self.receipts
    }
}

impl Drop for ScriptedBackend {
    fn drop(&mut self) {
        self.acceptor.abort();
    }
}

/// Binds a socket with `SO_REUSEPORT`. This lets a second socket, which never listens, keep the
/// port reserved while the backend refuses connections.
fn bind(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()
    } else {
        TcpSocket::new_v6()
    }?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    Ok(socket)
}

/// Accepts connections until the backend is dropped, and closes the port while the behaviour is
/// `Refuse`.
async fn accept(
    reserved: TcpSocket,
    mut listener: TcpListener,
    mut behaviour: watch::Receiver<Behaviour>,
    answering: Arc<Answering>,
) {
    let Ok(address) = reserved.local_addr() else {
        return;
    };
    // This sender is dropped when the task ends, which closes all open connections.
    let alive = watch::Sender::new(());
    loop {
        tokio::select! {
            refused = refuses(&mut behaviour) => if !refused { return },
            accepted = listener.accept() => {
                if let Ok((stream, _)) = accepted {
                    tokio::spawn(serve(stream, alive.subscribe(), answering.clone()));
                }
                continue;
            }
        }
        drop(listener);
        if behaviour.wait_for(|now| !now.refuses()).await.is_err() {
            return;
        }
        match bind(address).and_then(|socket| socket.listen(BACKLOG)) {
            Ok(again) => listener = again,
            Err(error) => {
                tracing::error!(%address, %error, "the backend cannot reopen its port");
                return;
            }
        }
    }
}

/// Waits until the behaviour changes to `Refuse`. Returns `false` if the backend was dropped first.
async fn refuses(behaviour: &mut watch::Receiver<Behaviour>) -> bool {
    behaviour.wait_for(Behaviour::refuses).await.is_ok()
}

async fn serve(stream: TcpStream, mut alive: watch::Receiver<()>, answering: Arc<Answering>) {
    // Ignore a failure, which only adds latency.
    let _ = stream.set_nodelay(true);
    let mut behaviour = answering.script();
    let service = hyper::service::service_fn(move |request| answering.clone().answer(request));
    let server = auto::Builder::new(TokioExecutor::new());
    let connection = server.serve_connection(TokioIo::new(stream), service);
    tokio::select! {
        // The client or the script closed the connection, so there is nothing to report.
        _ = connection => {}
        _ = refuses(&mut behaviour) => {}
        _ = alive.changed() => {}
    }
}

#[cfg(test)]
mod tests;
