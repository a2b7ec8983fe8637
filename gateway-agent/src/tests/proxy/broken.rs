//! Tests that a request which crashes endpoints is resent only once.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

use super::{GET, OK, other_endpoint::status, retries::endpoints, rig::Rig};

const EXPORT: &str = "GET /export HTTP/1.1\r\nhost: a\r\n\r\n";

/// Counts what a group of endpoints has seen.
#[derive(Default)]
struct Seen {
    /// The number of endpoints that have served a request.
    used: AtomicUsize,
    crashes: AtomicUsize,
}

/// Serves requests until one asks for the export, and returns the connection that is to break.
async fn serve(
    mut stream: TcpStream,
    served: Arc<AtomicUsize>,
    seen: Arc<Seen>,
) -> Option<TcpStream> {
    let mut buffer = [0; 4096];
    while stream.read(&mut buffer).await.is_ok_and(|read| read > 0) {
        if buffer.starts_with(b"GET /export") {
            return Some(stream);
        }
        if served.fetch_add(1, SeqCst) == 0 {
            seen.used.fetch_add(1, SeqCst);
        }
        stream.write_all(OK.as_bytes()).await.ok()?;
    }
    None
}

/// Starts an endpoint that stops for good when it is asked for the export.
async fn fragile(seen: Arc<Seen>) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut connections, served) = (JoinSet::new(), Arc::default());
        let last = loop {
            tokio::select! {
                Ok((stream, _)) = listener.accept() => {
                    connections.spawn(serve(stream, Arc::clone(&served), seen.clone()));
                }
                Some(Ok(Some(last))) = connections.join_next() => break last,
            }
        };
        seen.crashes.fetch_add(1, SeqCst);
        drop(listener);
        drop(last);
    });
    address
}

/// Returns the number of endpoints, out of six, that one request for the export crashes.
async fn crashes(settings: &str, has_idle_connections: bool) -> usize {
    let seen = Arc::<Seen>::default();
    let mut all = Vec::new();
    for _ in 0..6 {
        all.push(fragile(seen.clone()).await);
    }
    let rig = Rig::start(&endpoints(&all, settings));
    while has_idle_connections && seen.used.load(SeqCst) < all.len() {
        assert_eq!(status(&rig, GET).await, "200");
    }
    assert_eq!(status(&rig, EXPORT).await, "502");
    seen.crashes.load(SeqCst)
}

#[tokio::test]
async fn a_request_crashes_at_most_two_endpoints_by_default() {
    for settings in ["", "retry: {}"] {
        for has_idle_connections in [false, true] {
            let crashed = crashes(settings, has_idle_connections).await;
            assert_eq!(crashed, 2, "{settings:?}, {has_idle_connections}");
        }
    }
}

#[tokio::test]
async fn an_explicit_number_of_retries_also_applies_to_broken_connections() {
    for has_idle_connections in [false, true] {
        let crashed = crashes("retry: {max_retries: 3}", has_idle_connections).await;
        assert_eq!(crashed, 4, "{has_idle_connections}");
        let crashed = crashes("retry: {max_retries: 0}", has_idle_connections).await;
        assert_eq!(crashed, 1, "{has_idle_connections}");
    }
}

/// Starts an endpoint that serves requests until `is_dead` is set. It then still accepts connections,
/// but closes each one that brings a request, as a port forwarder does.
async fn forwarded(is_dead: Arc<AtomicBool>, requests: Arc<AtomicUsize>) -> SocketAddr {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let (is_dead, requests) = (is_dead.clone(), requests.clone());
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                while stream.read(&mut buffer).await.is_ok_and(|read| read > 0) {
                    requests.fetch_add(1, SeqCst);
                    if is_dead.load(SeqCst) || stream.write_all(OK.as_bytes()).await.is_err() {
                        break;
                    }
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn the_only_resend_goes_to_another_endpoint() {
    let (is_dead, requests) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
    let dying = forwarded(is_dead.clone(), requests.clone()).await;
    let healthy = forwarded(Arc::default(), Arc::default()).await;
    let rig = Rig::start(&endpoints(&[dying, healthy], ""));
    for dies in [false, true] {
        is_dead.store(dies, SeqCst);
        while requests.load(SeqCst) == 0 {
            assert_eq!(status(&rig, GET).await, "200");
        }
        assert_eq!(requests.swap(0, SeqCst), 1);
    }
}
