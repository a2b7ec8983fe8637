//! Runs the data plane, with one thread and one tokio runtime per core. On the request path, the
//! cores share only the table of decisions, so they do not contend for locks.

use std::{cell::Cell, io, net::SocketAddr, rc::Rc, sync::Arc, thread};

use agent_core::admit::gate::CoreGate;
use futures_util::FutureExt;
use socket2::SockRef;
use tokio::{
    net::{TcpListener, TcpStream},
    runtime::{Builder, LocalOptions},
    sync::{mpsc, oneshot, watch},
    task::JoinSet,
    time::{Duration, Instant, interval, timeout},
};

pub use crate::core::Edge;
use crate::{
    config::host::Host,
    core::Core,
    limits::{BACKLOG, IDLE_CHECK_EVERY, MAX_UNSENT_BYTES},
    serve::{
        connection,
        connection_limit::{AddressSlot, ConnectionLimit, ConnectionSlot},
        listener,
        listener::Listeners,
        opening::Arrived,
        upkeep,
    },
};

/// The maximum number of tasks that tokio polls before it checks sockets and timers again. With
/// tokio's default of 61, a busy core alternates between different processing steps of its
/// requests. With this higher value, it performs the same step for many requests in a row, which
/// uses less CPU.
const EVENT_INTERVAL: u32 = 255;

/// The minimum interval between log messages about too many connections.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// During a shutdown, requests that are still queued are rejected this long before the drain
/// timeout expires, so that their clients get a response before the connections are closed.
const LAST_ANSWERS: Duration = Duration::from_secs(1);

/// A handle to the running worker threads, one per core.
#[derive(Debug)]
pub struct Server {
    addresses: Vec<SocketAddr>,
    cores: Vec<oneshot::Receiver<()>>,
}

impl Server {
    /// Starts serving on `listeners`. One worker thread (core) is started for each gate, which is
    /// that thread's admission control state.
    ///
    /// When `drain` becomes true, the server stops accepting connections and asks clients to
    /// reconnect elsewhere. It stops once all requests have finished, or when the drain timeout
    /// expires. Each core first calls `prepare` inside its runtime, which lets tests control its clock.
    pub(crate) fn start(
        listeners: Listeners,
        gates: Vec<CoreGate>,
        edge: &Edge,
        drain: &watch::Receiver<bool>,
        prepare: impl FnOnce() + Clone + Send + 'static,
    ) -> io::Result<Self> {
        let addresses = listeners.addresses();
        let client_slots = edge.client_slots.clone();
        let count = gates.len();
        let mut cores = Vec::with_capacity(count);
        for (gate, sockets) in gates.into_iter().zip(listeners.by_core(count)) {
            let runtime_slots = client_slots.clone();
            let edge = edge.clone();
            let drain = drain.clone();
            let prepare = prepare.clone();
            let (ended, end) = oneshot::channel();
            let name = format!("core-{}", gate.core());
            thread::Builder::new().name(name).spawn(move || {
                let core = (gate, count, edge);
                if let Err(error) = run_core(core, sockets, &runtime_slots, drain, prepare) {
                    tracing::error!(%error, "cannot start a worker thread");
                }
                let _ = ended.send(());
            })?;
            cores.push(end);
        }
        Ok(Self { addresses, cores })
    }

    /// Returns the addresses of the listeners, in the order of the host file.
    pub fn addresses(&self) -> &[SocketAddr] {
        &self.addresses
    }

    /// Waits until every core has drained.
    pub async fn ended(self) {
        for core in self.cores {
            // Ignore a receive error. It means that the worker thread panicked, so that thread has
            // finished too.
            let _ = core.await;
        }
    }
}

fn run_core(
    (gate, cores, edge): (CoreGate, usize, Edge),
    sockets: Vec<(usize, std::net::TcpListener)>,
    client_slots: &ConnectionLimit,
    mut drain: watch::Receiver<bool>,
    prepare: impl FnOnce(),
) -> io::Result<()> {
    let runtime = Builder::new_current_thread()
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .build_local(LocalOptions::default())?;
    runtime.block_on(async {
        prepare();
        let listeners = sockets.into_iter();
        let listeners = listeners
            .map(|(client_slot, socket)| Ok((client_slot, TcpListener::from_std(socket)?)));
        let listeners: Vec<_> = listeners.collect::<io::Result<_>>()?;
        let host = edge.host.clone();
        let core = Core::new(gate, cores, edge);
        let sweeper = tokio::task::spawn_local(sweep(core.clone()));
        // The first core also runs the background tasks that are needed only once per agent.
        let first = core.gate.core() == 0;
        let upkeep = first.then(|| tokio::task::spawn_local(upkeep::run(core.clone())));
        let (open, mut all_closed) = mpsc::channel::<()>(1);
        let mut taking = JoinSet::new();
        for (client_slot, listener) in listeners {
            let door = Door {
                core: core.clone(),
                listener: client_slot,
                client_slots: client_slots.clone(),
                open: open.clone(),
            };
            taking.spawn_local(door.take_all(listener));
        }
        drop(open);
        // Wait for the signal to shut down, while the spawned tasks serve connections. An error
        // means that the signal's sender was dropped along with the agent, which also starts the
        // shutdown.
        let _ = drain.wait_for(|drain| *drain).await;
        core.drain.begin();
        while taking.join_next().await.is_some() {}
        let patience = host.load().limits.drain_timeout;
        let last = LAST_ANSWERS.min(patience / 2);
        if timeout(patience - last, all_closed.recv()).await.is_err() {
            core.drain_end.begin();
        }
        if timeout(last, all_closed.recv()).await.is_err() {
            tracing::warn!(
                "timed out waiting for requests to finish during shutdown; closing the remaining \
                 connections"
            );
        }
        sweeper.abort();
        upkeep.inspect(|upkeep| upkeep.abort());
        Ok(())
    })
}

/// Periodically closes a core's idle connections, and has its tunnels check their endpoints. Never returns.
pub(crate) async fn sweep(core: Rc<Core>) {
    let (mut idle, mut tunnels) = (interval(IDLE_CHECK_EVERY), interval(IDLE_CHECK_EVERY / 5));
    loop {
        tokio::select! {
            biased;
            _ = idle.tick() => core.sweep(),
            _ = tunnels.tick() => core.warn_tunnels(),
        }
    }
}

/// Accepts the connections still in the kernel's accept queue, which would otherwise be reset when
/// the socket closes.
fn waiting(listener: TcpListener) -> Vec<(TcpStream, SocketAddr)> {
    let mut waiting = Vec::new();
    if let Ok(listener) = listener.into_std() {
        while waiting.len() < BACKLOG as usize
            && let Ok((stream, peer)) = listener.accept()
        {
            let stream = stream
                .set_nonblocking(true)
                .and_then(|()| TcpStream::from_std(stream));
            waiting.extend(stream.map(|stream| (stream, peer)));
        }
    }
    waiting
}

/// Accepts and serves the connections of one listener on one core.
struct Door {
    core: Rc<Core>,
    /// The index of this listener in the host file.
    listener: usize,
    client_slots: ConnectionLimit,
    /// A channel sender of which every client connection holds a clone. The channel closes when the
    /// last connection ends, which tells the core that its shutdown is complete.
    open: mpsc::Sender<()>,
}

impl Door {
    /// Accepts connections until the drain begins, and then accepts those that are still in the
    /// kernel's queue.
    async fn take_all(self, listener: TcpListener) {
        tokio::select! {
            () = self.take(&listener) => {}
            () = self.core.drain.begun() => {}
        }
        for (stream, peer) in waiting(listener) {
            self.admit(stream, peer);
        }
    }

    /// Accepts connections in an endless loop.
    async fn take(&self, listener: &TcpListener) {
        loop {
            let (stream, peer) = listener::next(async || listener.accept().await).await;
            self.admit(stream, peer);
        }
    }

    /// Serves a connection, or closes it at once if a limit is reached.
    fn admit(&self, stream: TcpStream, peer: SocketAddr) {
        let host = self.core.edge.host.load_full();
        let most = self.core.edge.connections.unwrap_or(usize::MAX);
        let most = most.min(host.limits.max_connections as usize);
        let Some(client_slot) = self.client_slots.take(most) else {
            return log_refusal(format_args!("reached the limit of {most} connections"));
        };
        // With the PROXY protocol, the client's address is not known yet, so the per-address limit
        // is checked later.
        let seat = if host.listener(self.listener).proxy_protocol {
            None
        } else {
            let most = super::opening::most_connections(&host, peer.ip());
            let Some(seat) = self.client_slots.seat(peer.ip(), most) else {
                return log_refusal(format_args!(
                    "reached the limit of {most} connections from {}",
                    peer.ip()
                ));
            };
            Some(seat)
        };
        self.start(stream, peer, host, (client_slot, seat));
    }

    fn start(
        &self,
        stream: TcpStream,
        peer: SocketAddr,
        host: Arc<Host>,
        (client_slot, seat): (ConnectionSlot, Option<AddressSlot>),
    ) {
        // Disable Nagle's algorithm. A failure is ignored, because it only makes responses slower.
        let _ = stream.set_nodelay(true);
        // Limit the unsent data that the kernel buffers for this socket. A failure is ignored,
        // because it only means that more data is buffered for slow readers.
        #[cfg(any(target_os = "linux", target_os = "android"))]
        let _ = SockRef::from(&stream).set_tcp_notsent_lowat(MAX_UNSENT_BYTES);
        let arrived = Arrived {
            stream,
            peer: peer.ip().to_canonical(),
            listener: self.listener,
            host,
            client_slots: self.client_slots.clone(),
            seat,
        };
        let held = (self.open.clone(), client_slot);
        let served = connection::serve(self.core.clone(), arrived);
        tokio::task::spawn_local(served.map(|()| drop(held)));
    }
}

/// Logs that a connection limit was reached. Each core logs at most once every ten seconds.
fn log_refusal(what: std::fmt::Arguments<'_>) {
    thread_local! {
        static LOGGED: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    let recently = |logged: Instant| logged.elapsed() < LOG_EVERY;
    if !LOGGED.get().is_some_and(recently) {
        LOGGED.set(Some(Instant::now()));
        tracing::warn!("{what}; new connections are closed immediately");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn connections_that_wait_to_be_accepted_are_not_reset_by_a_drain() {
        let listeners = Listeners::bind(([127, 0, 0, 1], 0).into(), 1).expect("a port");
        let address = listeners.address();
        let mut sockets = listeners.by_core(1).into_iter().flatten();
        let (_, socket) = sockets.next().expect("one core");
        let listener = TcpListener::from_std(socket).expect("a socket");
        let mut clients = Vec::new();
        for _ in 0..3 {
            clients.push(TcpStream::connect(address).await.expect("it listens"));
        }
        assert_eq!(waiting(listener).len(), clients.len());
    }
}
