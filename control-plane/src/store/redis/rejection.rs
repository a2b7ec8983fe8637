//! Finds out why a server closes new connections immediately. Such a server sends its error before
//! reading any command, and the client library reports only a broken connection.

use std::time::Duration;

use redis::ConnectionAddr;
use tokio::{io::AsyncReadExt, net::TcpStream, time::timeout};

use crate::store::StoreError;

/// How long to wait for the server's error message, which is sent as soon as the connection opens.
const SAID_WITHIN: Duration = Duration::from_millis(100);

/// Finds out why a Redis server closes new connections. Opens a plain TCP connection, and returns
/// the error that the server sends before receiving any command, if it sends one.
pub(super) async fn find(server: &ConnectionAddr, within: Duration) -> Option<StoreError> {
    let ConnectionAddr::Tcp(host, port) = server else {
        return None;
    };
    let read = async {
        let mut stream = TcpStream::connect((host.as_str(), *port)).await.ok()?;
        let mut said = [0; 512];
        let size = timeout(SAID_WITHIN, stream.read(&mut said)).await.ok()?;
        let size = size.ok()?;
        Some(String::from_utf8_lossy(&said[..size]).into_owned())
    };
    let said = timeout(within, read).await.ok()??;
    let said = said.strip_prefix('-')?.lines().next()?;
    Some(if said.starts_with("DENIED") {
        StoreError::Wrong(
            "Redis is in protected mode and rejects connections from other machines: set a \
             password on the server (requirepass) and give it in the URL, as \
             redis://:PASSWORD@HOST"
                .to_owned(),
        )
    } else {
        StoreError::Unavailable(said.to_owned())
    })
}
