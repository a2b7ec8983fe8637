//! Serves the UDP socket for HAProxy's log lines and the TCP listener for its agent checks.

use std::{future::pending, sync::Arc, time::Duration};

use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::{HaProxys, lines::LINE_LIMIT};
use crate::agent_streams::{
    StreamContext,
    adapters::{HaProxyOptions, Message},
};

/// The maximum number of concurrent agent checks, and the timeout for each.
const CHECKS: usize = 64;
const CHECK_WITHIN: Duration = Duration::from_secs(1);

/// How long to pause after a socket error. Without the pause, a persistent error would cause a busy
/// loop.
const PAUSE: Duration = Duration::from_millis(50);

/// Serves the HAProxy ports forever. Returns immediately if neither port is open.
pub(crate) async fn run(ctx: Arc<StreamContext>, options: HaProxyOptions) {
    let HaProxyOptions {
        checks,
        log,
        senders,
    } = options;
    if checks.is_some() || log.is_some() {
        let all = Arc::new(HaProxys::new(ctx, senders));
        tokio::join!(all.report(), receive(&all, log), accept(&all, checks));
    }
}

async fn receive(all: &HaProxys, socket: Option<UdpSocket>) {
    let Some(socket) = socket else {
        return pending().await;
    };
    // Make the buffer one byte longer than the longest allowed log line, so that an oversized
    // datagram is still detected as too long after being truncated.
    let mut line = [0; LINE_LIMIT + 1];
    loop {
        match socket.recv_from(&mut line).await {
            Ok((length, from)) => all.log(from.ip().to_canonical(), &line[..length]),
            Err(_) => sleep(PAUSE).await,
        }
    }
}

async fn accept(all: &Arc<HaProxys>, listener: Option<TcpListener>) {
    let Some(listener) = listener else {
        return pending().await;
    };
    let permits = Arc::new(Semaphore::new(CHECKS));
    // Accept a connection only when a slot for another concurrent agent check is free. Until then,
    // new connections wait in the listener's backlog.
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let Ok((stream, from)) = listener.accept().await else {
            sleep(PAUSE).await;
            continue;
        };
        let all = all.clone();
        let from = from.ip().to_canonical();
        // Reject a connection immediately if its address is not in `--haproxy-from`, so that it
        // cannot occupy one of the limited slots for agent checks.
        if let Err(refused) = all.pop_of(from) {
            all.count(from, Err(refused));
            continue;
        }
        tokio::spawn(async move {
            if timeout(CHECK_WITHIN, check(&all, stream, from))
                .await
                .is_err()
            {
                all.count(
                    from,
                    Err((
                        Message::Malformed,
                        "the agent check sent no complete line: end agent-send with \\n".to_owned(),
                    )),
                );
            }
            drop(permit);
        });
    }
}

async fn check(
    all: &HaProxys,
    mut stream: TcpStream,
    from: std::net::IpAddr,
) -> std::io::Result<()> {
    let mut line = Vec::new();
    let mut reader =
        BufReader::with_capacity(LINE_LIMIT, (&mut stream).take(LINE_LIMIT as u64 + 1));
    reader.read_until(b'\n', &mut line).await?;
    match all.answer(from, &line) {
        Some(answer) => stream.write_all(answer.as_bytes()).await,
        None => Ok(()),
    }
}
