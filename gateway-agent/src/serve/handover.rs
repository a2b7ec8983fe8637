//! Restarts an agent without losing connections. The new agent takes over the listening sockets of
//! the running one, through a Unix socket that only their shared user can open.
//!
//! 1. The new agent connects and receives the sockets. Both agents now share the same accept
//!    queues, so no connection is lost if either one exits.
//! 2. The new agent starts serving and notifies the old one. If it exits before that, the old agent
//!    simply continues.
//! 3. The old agent releases what only one agent may use (the admin port, the state directory and
//!    the stream to the control plane). It confirms that, and drains as on SIGTERM.
//! 4. The new agent takes those over, and waits for its own successor.
//! 5. The old agent closes the connection when it has drained.

use std::{
    fs, io,
    net::{SocketAddr, TcpListener},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{UnixListener, UnixStream},
    time::{Duration, timeout},
};

use crate::serve::{
    descriptors,
    listener::{Listeners, Port},
};

/// The first line that a running agent sends when it hands its listening sockets to a new agent.
/// The line identifies the handover protocol and its version.
const MAGIC: &str = "rampmeter-handover-1";

/// The timeout for transferring the sockets to the new agent.
const PATIENCE: Duration = Duration::from_secs(10);

/// How long a running agent waits for its replacement to start serving after handing over the
/// listening sockets. If the time runs out, the running agent carries on.
const READY: Duration = Duration::from_secs(60);

/// How long a new agent waits for the agent that it replaces to disconnect from the control plane
/// and confirm the handover.
const LEAVE: Duration = Duration::from_secs(5);

/// The maximum size in bytes of the list of listening addresses that a running agent sends to its
/// replacement. It is enough for 100 listeners.
const MAX_LIST: usize = 16 << 10;

/// The maximum number of sockets in a handover: 100 listeners on 1,024 cores, plus the admin port.
const MAX_SOCKETS: usize = 100 * 1024 + 1;

/// The two signals that complete a handover between agents. The new agent sends `SERVES` once it is
/// serving. The old agent replies with `GONE` once it has released the admin port, the state
/// directory and the control plane stream.
const SERVES: u8 = b'!';
const GONE: u8 = b'.';

/// The sockets that a new agent has received from the running agent that it replaces, and the
/// connection to that agent.
#[derive(Debug)]
pub struct Taken {
    /// The sockets that accept client connections, grouped by address.
    pub(crate) ports: Vec<Port>,
    /// The socket of the admin port.
    pub(crate) admin: TcpListener,
    /// The old agent, which must be notified once this agent is serving.
    pub(crate) predecessor: Predecessor,
}

/// Takes over the sockets of the agent that listens at `path`. Returns `None` if no agent listens
/// there.
///
/// # Errors
///
/// Fails if an agent is listening but the handover does not succeed. That agent keeps serving, and
/// this one must not start.
pub async fn take(path: &Path) -> io::Result<Option<Taken>> {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    let stream = match UnixStream::connect(path).await {
        Ok(stream) => stream,
        Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => return Ok(None),
        Err(error) => return Err(error),
    };
    check_user(&stream)?;
    timeout(PATIENCE, receive(stream)).await?.map(Some)
}

/// Checks that the process at the other end of the handover socket runs as the same user as this
/// agent, so that listening sockets are never exchanged with another user's process.
fn check_user(stream: &UnixStream) -> io::Result<()> {
    let ours = rustix::process::geteuid().as_raw();
    let theirs = stream.peer_cred()?.uid();
    if theirs == ours {
        Ok(())
    } else {
        Err(io::Error::new(
            io::ErrorKind::PermissionDenied,
            format!(
                "the other agent runs as user {theirs}, but this one runs as user {ours}; both \
                 must use the same user"
            ),
        ))
    }
}

async fn receive(mut stream: UnixStream) -> io::Result<Taken> {
    let length = stream.read_u32().await?;
    let fits = usize::try_from(length).ok().filter(|n| *n <= MAX_LIST);
    let mut list = vec![0; fits.ok_or_else(nonsense)?];
    stream.read_exact(&mut list).await?;
    let list = String::from_utf8(list).map_err(|_| nonsense())?;
    let list = read_list(&list).ok_or_else(nonsense)?;
    let count = list.iter().map(|(_, count)| count).sum::<usize>() + 1;
    let mut sockets = descriptors::receive(&stream, count).await?.into_iter();
    let mut ports = Vec::new();
    for (address, count) in list {
        let sockets: Vec<_> = sockets.by_ref().take(count).collect();
        let there = |socket: &TcpListener| socket.local_addr().is_ok_and(|is| is == address);
        if sockets.len() != count || !sockets.iter().all(there) {
            return Err(nonsense());
        }
        ports.push(Port { address, sockets });
    }
    Ok(Taken {
        ports,
        admin: sockets.next().ok_or_else(nonsense)?,
        predecessor: Predecessor(stream),
    })
}

fn nonsense() -> io::Error {
    let text = "the process on the handover socket is not a compatible agent";
    io::Error::new(io::ErrorKind::InvalidData, text)
}

/// Formats the list that describes the listening sockets to the new agent during a handover. Each
/// line gives an address and its number of sockets.
fn write_list(ports: &[Port]) -> String {
    let line = |port: &Port| format!("\n{} {}", port.address, port.sockets.len());
    let lines: String = ports.iter().map(line).collect();
    format!("{MAGIC}{lines}")
}

fn read_list(list: &str) -> Option<Vec<(SocketAddr, usize)>> {
    let mut lines = list.lines();
    lines.next().filter(|magic| *magic == MAGIC)?;
    let line = |line: &str| {
        let (address, count) = line.split_once(' ')?;
        let count = count.parse().ok().filter(|n| *n <= MAX_SOCKETS)?;
        Some((address.parse().ok()?, count))
    };
    let list: Vec<_> = lines.map(line).collect::<Option<_>>()?;
    let all: usize = list.iter().map(|(_, count)| count).sum();
    (all < MAX_SOCKETS).then_some(list)
}

/// The connection to the old agent whose sockets this agent is taking over.
#[derive(Debug)]
pub struct Predecessor(UnixStream);

impl Predecessor {
    /// Detaches the connection from the current tokio runtime, so that it can be used on another
    /// one.
    pub(crate) fn detach(self) -> io::Result<std::os::unix::net::UnixStream> {
        self.0.into_std()
    }

    /// Attaches a detached connection to the current tokio runtime.
    pub(crate) fn attach(stream: std::os::unix::net::UnixStream) -> io::Result<Self> {
        Ok(Self(UnixStream::from_std(stream)?))
    }

    /// Notifies the old agent that this one is serving, and waits until the old agent has released
    /// the admin port, the state directory and the control plane stream. Returns early if the old
    /// agent has exited.
    pub(crate) async fn relieve(&mut self) {
        let left = async {
            self.0.write_u8(SERVES).await?;
            self.0.read_u8().await
        };
        match timeout(LEAVE, left).await {
            Ok(Ok(GONE)) => tracing::info!("took over from the previous agent"),
            Ok(Ok(_) | Err(_)) => {
                tracing::warn!("the previous agent exited before confirming the handover");
            }
            Err(_) => tracing::warn!("the previous agent did not confirm the handover in time"),
        }
    }

    /// Waits until the old agent has finished its last request.
    pub(crate) async fn drained(mut self) {
        while self.0.read_u8().await.is_ok() {}
    }
}

/// The state of an agent that is ready to be replaced: the Unix socket to which a new agent
/// connects, and the listening sockets to hand over to it.
#[derive(Debug)]
pub(crate) struct Waiting {
    door: UnixListener,
    /// Duplicates of the listening sockets, which keep the sockets open for the successor.
    ports: Vec<Port>,
    admin: TcpListener,
}

/// The connection to a new agent that is already serving, and is waiting for this agent to release
/// the admin port, the state directory and the control plane stream.
#[derive(Debug)]
pub(crate) struct Successor(UnixStream);

/// Duplicates of the agent's listening sockets, kept so that they can later be handed to a new
/// agent that replaces this one.
#[derive(Debug)]
pub(crate) struct Copies {
    ports: Vec<Port>,
    admin: TcpListener,
}

impl Copies {
    pub(crate) fn of(listen: &Listeners, admin: &TcpListener) -> io::Result<Self> {
        let copies = |port: &Port| {
            let sockets = port.sockets.iter().map(TcpListener::try_clone);
            Ok(Port {
                address: port.address,
                sockets: sockets.collect::<io::Result<_>>()?,
            })
        };
        let ports: io::Result<Vec<_>> = listen.ports.iter().map(copies).collect();
        Ok(Self {
            ports: ports?,
            admin: admin.try_clone()?,
        })
    }
}

impl Waiting {
    /// Listens on a Unix socket at `path` for a new agent that will replace this one. Any earlier
    /// socket at `path` is replaced. The socket is created under a temporary name, and renamed only
    /// once its permissions have been restricted to this user.
    pub(crate) fn at(path: &Path, Copies { ports, admin }: Copies) -> io::Result<Self> {
        let mut beside = path.as_os_str().to_owned();
        beside.push(".new");
        let beside = PathBuf::from(beside);
        match fs::remove_file(&beside) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
        let door = UnixListener::bind(&beside)?;
        fs::set_permissions(&beside, fs::Permissions::from_mode(0o600))?;
        fs::rename(&beside, path)?;
        Ok(Self { door, ports, admin })
    }

    /// Waits until a new agent has taken the sockets and is serving. A failed handover is logged,
    /// and the wait continues.
    pub(crate) async fn successor(&self) -> Successor {
        loop {
            let stream = match self.door.accept().await {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a connection on the handover socket");
                    tokio::time::sleep(crate::limits::ACCEPT_PAUSE).await;
                    continue;
                }
            };
            tracing::info!("a new agent requested the listening sockets");
            match self.hand_over(stream).await {
                Ok(successor) => return successor,
                Err(error) => {
                    tracing::warn!(
                        "the new agent did not start serving, so this agent continues: {error}"
                    );
                }
            }
        }
    }

    async fn hand_over(&self, mut stream: UnixStream) -> io::Result<Successor> {
        check_user(&stream)?;
        timeout(PATIENCE, self.send(&mut stream)).await??;
        match timeout(READY, stream.read_u8()).await?? {
            SERVES => Ok(Successor(stream)),
            _ => Err(nonsense()),
        }
    }

    async fn send(&self, stream: &mut UnixStream) -> io::Result<()> {
        let list = write_list(&self.ports);
        let length = u32::try_from(list.len()).map_err(io::Error::other)?;
        stream.write_u32(length).await?;
        stream.write_all(list.as_bytes()).await?;
        let sockets = self.ports.iter().flat_map(|port| &port.sockets);
        let sockets: Vec<_> = sockets.chain([&self.admin]).collect();
        descriptors::send(stream, &sockets).await
    }
}

impl Successor {
    /// Notifies the new agent that this one has released the admin port, the state directory and
    /// the control plane stream. Dropping `self` tells it that this one has drained.
    pub(crate) async fn leave(&mut self) {
        // Confirm the handover to the new agent. A write error is ignored, because it only means
        // that the new agent has already exited.
        let _ = self.0.write_u8(GONE).await;
    }
}
