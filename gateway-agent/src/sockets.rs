//! Opens an agent's listening sockets, or takes them over from a running agent so that a restart
//! loses no connections.

use std::{
    net::{SocketAddr, TcpListener},
    path::PathBuf,
};

use crate::serve::{
    handover::{self, Copies, Predecessor, Waiting},
    listener::Listeners,
};

/// The listening sockets of an agent.
#[derive(Debug)]
pub struct Sockets {
    /// The sockets that accept client connections.
    pub listen: Listeners,
    /// The socket of the admin port, which serves `/metrics`, `/state` and similar paths.
    pub admin: TcpListener,
    /// The settings for handing the sockets over to a new agent, or `None` if handover is disabled.
    pub handover: Option<Handover>,
}

/// The state needed to pass listening sockets between agents, so that a restart loses no
/// connections.
#[derive(Debug)]
pub struct Handover {
    /// The path of the Unix socket on which this agent waits for a new agent to take over the
    /// listening sockets.
    pub path: PathBuf,
    /// The connection to the previous agent, or `None` if this agent did not take over another
    /// agent's listening sockets.
    pub(crate) predecessor: Option<std::os::unix::net::UnixStream>,
}

impl Sockets {
    /// Listens for clients on `addresses`, with one socket per core, and for admin requests on
    /// `admin`. If a running agent offers its listening sockets on the Unix socket at `handover`,
    /// takes those sockets over.
    ///
    /// # Errors
    ///
    /// Returns a message for the operator if an address cannot be bound or the handover fails.
    pub async fn open(
        addresses: &[SocketAddr],
        admin: SocketAddr,
        cores: usize,
        handover: Option<PathBuf>,
    ) -> Result<Self, String> {
        let new_admin = || {
            let bound = TcpListener::bind(admin);
            bound.map_err(|error| format!("cannot listen on --admin {admin}: {error}"))
        };
        let taken = match &handover {
            Some(path) => handover::take(path).await.map_err(|error| {
                let path = path.display();
                format!("cannot take over from the agent at --handover {path}: {error}")
            })?,
            None => None,
        };
        let Some(taken) = taken else {
            return Ok(Self {
                listen: Listeners::bind_all(addresses, cores).map_err(|error| error.to_string())?,
                admin: new_admin()?,
                handover: handover.map(|path| Handover {
                    path,
                    predecessor: None,
                }),
            });
        };
        let listen = Listeners::take_over(addresses, cores, taken.ports);
        let there = taken
            .admin
            .local_addr()
            .map_err(|error| error.to_string())?;
        let any = admin.port() == 0 && admin.ip() == there.ip();
        let predecessor = taken.predecessor.detach();
        Ok(Self {
            listen: listen.map_err(|error| error.to_string())?,
            admin: if any || admin == there {
                taken.admin
            } else {
                new_admin()?
            },
            handover: Some(Handover {
                path: handover.unwrap_or_default(),
                predecessor: Some(predecessor.map_err(|error| error.to_string())?),
            }),
        })
    }
}

impl Handover {
    /// Tells the previous agent, if there is one, that this agent has taken over the listening
    /// sockets. Then starts listening for the next agent, so that the sockets can be handed over
    /// again. Also returns the previous agent, which is then draining.
    pub(crate) async fn wait(self, copies: Copies) -> (Option<Waiting>, Option<Predecessor>) {
        let mut predecessor = self.predecessor.and_then(|stream| {
            let warn = |error: &std::io::Error| {
                tracing::error!(%error, "cannot notify the previous agent of the handover");
            };
            Predecessor::attach(stream).inspect_err(warn).ok()
        });
        if let Some(predecessor) = &mut predecessor {
            predecessor.relieve().await;
        }
        let waiting = Waiting::at(&self.path, copies);
        let path = self.path.display();
        let waiting = waiting.inspect_err(|error| {
            tracing::error!(
                "cannot listen on --handover {path}, so no new agent can take over: {error}"
            );
        });
        (waiting.ok(), predecessor)
    }
}
