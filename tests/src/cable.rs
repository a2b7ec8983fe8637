//! A TCP relay between an agent and its control plane, which a test can cut to simulate a network
//! partition.

use std::{io, net::SocketAddr};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream, tcp},
    sync::watch,
    task::{AbortHandle, JoinSet},
};

/// A local port that forwards connections to another address. While the cable is cut, no data
/// arrives and neither end is notified, as with a broken router. Dropping the cable closes the
/// port.
#[derive(Debug)]
pub struct Cable {
    address: SocketAddr,
    cut: watch::Sender<Cut>,
    relay: AbortHandle,
}

/// The direction in which a cable blocks data.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Cut {
    /// Data flows in both directions.
    #[default]
    None,
    /// Data from the agent to the control plane is blocked.
    Up,
    /// Data from the control plane to the agent is blocked.
    Down,
    /// Data is blocked in both directions.
    Both,
}

impl Cable {
    /// Listens on a free port and forwards connections to `address`.
    ///
    /// # Errors
    /// Fails if there is no free port.
    pub async fn to(address: SocketAddr) -> io::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let (cut, is_cut) = watch::channel(Cut::None);
        Ok(Self {
            address: listener.local_addr()?,
            cut,
            relay: tokio::spawn(relay(listener, address, is_cut)).abort_handle(),
        })
    }

    /// Returns the control plane URL to give to an agent: `http://127.0.0.1:PORT`.
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// Blocks data in both directions.
    pub fn cut(&self) {
        self.cut_one_way(Cut::Both);
    }

    /// Blocks data in the direction `cut`. Passing [`Cut::None`] restores the cable and delivers
    /// everything that was sent while it was cut.
    pub fn cut_one_way(&self, cut: Cut) {
        self.cut.send_replace(cut);
    }
}

impl Drop for Cable {
    fn drop(&mut self) {
        self.relay.abort();
    }
}

async fn relay(listener: TcpListener, to: SocketAddr, cut: watch::Receiver<Cut>) {
    let mut pairs = JoinSet::new();
    while let Ok((near, _)) = listener.accept().await {
        let cut = cut.clone();
        pairs.spawn(async move {
            let Ok(far) = TcpStream::connect(to).await else {
                return;
            };
            let (near_read, near_write) = near.into_split();
            let (far_read, far_write) = far.into_split();
            let up = pass(near_read, far_write, cut.clone(), Cut::Up);
            let down = pass(far_read, near_write, cut, Cut::Down);
            tokio::join!(up, down);
        });
    }
}

async fn pass(
    mut from: tcp::OwnedReadHalf,
    mut to: tcp::OwnedWriteHalf,
    mut cut: watch::Receiver<Cut>,
    way: Cut,
) {
    let mut buffer = vec![0; 16 * 1024];
    while let Ok(read) = from.read(&mut buffer).await {
        let is_open = |cut: &Cut| *cut != way && *cut != Cut::Both;
        if cut.wait_for(is_open).await.is_err()
            || read == 0
            || to.write_all(&buffer[..read]).await.is_err()
        {
            return;
        }
    }
}
