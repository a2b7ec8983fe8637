//! Tests of tunnels, using in-memory pipes and a paused clock.

use super::*;
use crate::{
    limits::{BODY_IDLE, STREAM_IDLE},
    serve::activity::{Activity, RequestLimit},
};
use std::{rc::Rc, sync::Arc};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex},
    task::LocalSet,
    time::timeout,
};

/// A running tunnel, with the client's and the backend's ends of its pipes.
struct Ends {
    client: DuplexStream,
    backend: DuplexStream,
    drain: Rc<Drain>,
    tunnel: tokio::task::JoinHandle<()>,
    activity: Rc<Activity>,
    excluded: Arc<Notify>,
}

impl Ends {
    fn new(websocket: bool) -> Self {
        let (client, near) = duplex(1024);
        let (backend, far) = duplex(1024);
        let drain = Rc::<Drain>::default();
        let activity = Activity::new(
            true,
            Instant::now(),
            Arc::default(),
            RequestLimit::default(),
        );
        let activity = Rc::new(activity);
        let excluded = Arc::<Notify>::default();
        let mut joined = Joined {
            runs: RunningRequest::new(&activity),
            client: near,
            backend: far,
            up: Flow::new(Bytes::new(), websocket),
            down: Flow::new(Bytes::new(), websocket),
            leaving: false,
            excluded: excluded.clone(),
        };
        let draining = drain.clone();
        let tunnel =
            tokio::task::spawn_local(
                async move { joined.run(&draining, std::future::pending()).await },
            );
        Self {
            client,
            backend,
            drain,
            tunnel,
            activity,
            excluded,
        }
    }
}

async fn locally(test: impl Future<Output = ()>) {
    LocalSet::new().run_until(test).await;
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_in_which_nothing_moves_ends() {
    locally(async {
        let mut ends = Ends::new(true);
        for _ in 0..3 {
            sleep(STREAM_IDLE - Duration::from_secs(1)).await;
            ends.backend.write_all(&[0x89, 0]).await.expect("open");
            ends.client.read_exact(&mut [0; 2]).await.expect("a ping");
        }
        let quiet = Instant::now();
        ends.tunnel.await.expect("no panic");
        assert_eq!(quiet.elapsed(), STREAM_IDLE);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_websocket_to_an_ejected_endpoint_ends_only_if_its_ping_gets_no_response() {
    locally(async {
        let mut ends = Ends::new(true);
        let mut ping = [0; 6];
        for responds in [true, false] {
            sleep(Duration::from_secs(5)).await;
            assert!(!ends.tunnel.is_finished());
            ends.excluded.notify_waiters();
            ends.backend.read_exact(&mut ping).await.expect("a ping");
            assert_eq!(ping[..2], [0x89, 0x80]);
            if responds {
                ends.backend.write_all(&[0x8a, 0]).await.expect("open");
                ends.client.read_exact(&mut [0; 2]).await.expect("a pong");
            }
        }
        let (pinged, mut rest) = (Instant::now(), Vec::new());
        ends.client.read_to_end(&mut rest).await.expect("closed");
        assert_eq!(rest, websocket::GOING_AWAY);
        assert_eq!(pinged.elapsed(), PONG_WITHIN + READ_WITHIN);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn data_sent_to_a_client_pays_for_its_window_updates() {
    locally(async {
        let mut ends = Ends::new(true);
        for _ in 0..100 {
            ends.backend.write_all(&[0x89, 0]).await.expect("open");
            ends.client.read_exact(&mut [0; 2]).await.expect("a ping");
        }
        assert!(ends.activity.take_progress() >= 100);
        // Frames that the client sends do not count as progress.
        ends.client.write_all(&[0x8a, 0]).await.expect("open");
        ends.backend.read_exact(&mut [0; 2]).await.expect("a pong");
        assert_eq!(ends.activity.take_progress(), 0);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_reader_that_takes_nothing_ends_it() {
    locally(async {
        let mut ends = Ends::new(false);
        let write = async { while ends.backend.write_all(&[0; 1024]).await.is_ok() {} };
        // The client keeps sending but does not read.
        let talk = async {
            while ends.client.write_all(b"x").await.is_ok() {
                sleep(Duration::from_secs(1)).await;
            }
        };
        let started = Instant::now();
        tokio::join!(write, async { drop(timeout(3 * BODY_IDLE, talk).await) });
        ends.tunnel.await.expect("no panic");
        assert!(
            started.elapsed() <= 2 * BODY_IDLE,
            "{:?}",
            started.elapsed()
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn goodbyes_of_a_drain_are_spread() {
    locally(async {
        let mut waits = Vec::new();
        for _ in 0..50 {
            let mut ends = Ends::new(true);
            ends.drain.begin();
            let started = Instant::now();
            let mut close = [0; 4];
            ends.client.read_exact(&mut close).await.expect("a frame");
            assert_eq!(close, websocket::GOING_AWAY);
            waits.push(started.elapsed());
        }
        waits.sort();
        assert!(
            waits[0] < SPREAD / 4 && waits[49] > SPREAD * 3 / 4,
            "{waits:?}"
        );
        let deadline = HostLimits::default().drain_timeout;
        assert!(waits[49] <= SPREAD && SPREAD + MANNERS < deadline);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_backend_that_said_goodbye_first_is_not_corrected() {
    locally(async {
        let mut ends = Ends::new(true);
        let normal = [0x88, 2, 0x03, 0xe8];
        ends.backend.write_all(&normal).await.expect("open");
        ends.drain.begin();
        let mut close = [0; 4];
        ends.client.read_exact(&mut close).await.expect("a frame");
        assert_eq!(close, normal);
        let answer = websocket::going_away_masked([1, 2, 3, 4]);
        ends.client.write_all(&answer).await.expect("open");
        let mut rest = Vec::new();
        ends.client.read_to_end(&mut rest).await.expect("an end");
        assert_eq!(rest, b"");
        let mut got = [0; 8];
        ends.backend.read_exact(&mut got).await.expect("a frame");
        assert_eq!(got, answer);
        ends.tunnel.await.expect("no panic");
    })
    .await;
}
