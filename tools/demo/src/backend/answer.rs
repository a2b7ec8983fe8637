//! Responds to one request according to the backend's scripted behaviour, and handles the
//! `/_script/` commands that change that behaviour.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures_util::stream;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Body, Frame, Incoming};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::{Affected, Answer, Behaviour, MARK, Receipt, Receipts};

/// The path prefix of commands that change the backend's behaviour, such as `POST /_script/503`.
const SCRIPT: &str = "/_script/";

/// The burst that a scripted capacity allows, expressed as this much time's worth of requests.
const BURST: Duration = Duration::from_millis(50);

/// An empty gRPC message: not compressed, length 0.
const EMPTY_MESSAGE: &[u8] = &[0; 5];

type Reply = Response<UnsyncBoxBody<Bytes, hyper::Error>>;

/// The error that makes hyper close the connection without sending a response.
#[derive(Debug)]
pub(super) struct Cut;

impl std::fmt::Display for Cut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("the scripted behaviour closed the connection")
    }
}

impl std::error::Error for Cut {}

/// State that all connections of one backend share.
#[derive(Debug)]
pub(super) struct Answering {
    name: String,
    behaviour: watch::Receiver<Behaviour>,
    receipts: Arc<Receipts>,
    remote: Option<Arc<watch::Sender<Behaviour>>>,
    chance: Mutex<Chance>,
    /// The number of workers for [`Answer::Work`], and the semaphore that represents them.
    pool: Mutex<Option<(u32, Arc<Semaphore>)>>,
}

#[derive(Debug)]
struct Chance {
    random: fastrand::Rng,
    /// The token bucket for [`Affected::Beyond`]: the tokens available, and when they were last
    /// refilled.
    tokens: (f64, Instant),
}

impl Answering {
    pub(super) fn new(
        name: &str,
        behaviour: watch::Receiver<Behaviour>,
        receipts: Arc<Receipts>,
        remote: Option<Arc<watch::Sender<Behaviour>>>,
    ) -> Self {
        let chance = Mutex::new(Chance {
            random: fastrand::Rng::with_seed(0xBAC_E2D),
            tokens: (0.0, Instant::now()),
        });
        Self {
            name: name.to_owned(),
            behaviour,
            receipts,
            remote,
            chance,
            pool: Mutex::default(),
        }
    }

    /// Returns a receiver that observes changes to the backend's behaviour.
    pub(super) fn script(&self) -> watch::Receiver<Behaviour> {
        self.behaviour.clone()
    }

    pub(super) async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Reply, Cut> {
        if let (Some(remote), Some(word)) =
            (&self.remote, request.uri().path().strip_prefix(SCRIPT))
        {
            return Ok(control(remote, word));
        }
        let (head, body) = request.into_parts();
        let mark = head
            .headers
            .get(MARK)
            .and_then(|mark| mark.to_str().ok())
            .map(str::to_owned);
        let Behaviour { answer, affected } = self.behaviour.borrow().clone();
        let affected = answer != Answer::Ok && self.is_affected(&affected, mark.as_deref());
        let outstanding = self.receipts.arrive();
        self.receipts.keep(Receipt {
            at: Instant::now(),
            method: head.method,
            path: head.uri.path().to_owned(),
            mark,
            affected,
            outstanding: outstanding.count,
        });
        drain(body).await;
        let grpc = head
            .headers
            .get(header::CONTENT_TYPE)
            .is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"));
        match if affected { answer } else { Answer::Ok } {
            Answer::Ok => {}
            Answer::Slow(delay) => tokio::time::sleep(delay).await,
            Answer::Work { workers, time } => self.work(workers, time).await,
            Answer::Status { code, retry_after } if grpc => {
                return Ok(grpc_error(code, retry_after));
            }
            Answer::Status { code, retry_after } => return Ok(self.status(code, retry_after)),
            Answer::Hang => std::future::pending().await,
            Answer::Reset | Answer::Refuse => return Err(Cut),
        }
        Ok(if grpc {
            grpc_ok()
        } else {
            self.status(200, None)
        })
    }

    /// Waits for a free worker and occupies it for `time`. The work runs in a detached task, so it
    /// continues even if the client disconnects.
    async fn work(&self, workers: u32, time: Duration) {
        let pool = self.pool(workers);
        let work = tokio::spawn(async move {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _worker = pool.acquire_owned().await;
            tokio::time::sleep(time).await;
        });
        let _ = work.await;
    }

    fn pool(&self, workers: u32) -> Arc<Semaphore> {
        let mut pool = self.pool.lock();
        match &*pool {
            Some((size, pool)) if *size == workers => pool.clone(),
            _ => {
                let fresh = Arc::new(Semaphore::new(workers as usize));
                *pool = Some((workers, fresh.clone()));
                fresh
            }
        }
    }

    fn is_affected(&self, affected: &Affected, mark: Option<&str>) -> bool {
        let mut chance = self.chance.lock();
        match affected {
            Affected::Everyone => true,
            Affected::Share(share) => chance.random.f64() < *share,
            Affected::Marked(marks) => mark.is_some_and(|mark| marks.iter().any(|m| m == mark)),
            Affected::Beyond(per_second) => chance.is_beyond(*per_second, Instant::now()),
        }
    }

    fn status(&self, code: u16, retry_after: Option<Duration>) -> Reply {
        let text = Full::from(format!("{} responded with {code}\n", self.name));
        let mut response = Response::new(text.map_err(|never| never).boxed_unsync());
        *response.status_mut() =
            StatusCode::from_u16(code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        if let Some(after) = retry_after {
            response
                .headers_mut()
                .insert(header::RETRY_AFTER, HeaderValue::from(after.as_secs()));
        }
        response
    }
}

impl Chance {
    /// Returns whether a request arriving at `now` exceeds the capacity. A token bucket is used, so
    /// that requests from before a change of capacity do not count.
    fn is_beyond(&mut self, per_second: u32, now: Instant) -> bool {
        let rate = f64::from(per_second);
        let (left, at) = self.tokens;
        let earned = now.duration_since(at).as_secs_f64() * rate;
        let left = (left + earned).min((rate * BURST.as_secs_f64()).max(1.0));
        let beyond = left < 1.0;
        self.tokens = (if beyond { left } else { left - 1.0 }, now);
        beyond
    }
}

/// Reads and discards the request body, until it ends or the client aborts.
async fn drain(mut body: Incoming) {
    if body.is_end_stream() {
        return;
    }
    while let Some(Ok(_)) = body.frame().await {}
}

async fn refuse_for(remote: Arc<watch::Sender<Behaviour>>, lasts: Duration) {
    // Let the response to this command be sent before the port closes.
    tokio::time::sleep(Duration::from_millis(10)).await;
    let before = remote.send_replace(Behaviour::all(Answer::Refuse));
    tokio::time::sleep(lasts).await;
    remote.send_replace(before);
}

fn control(remote: &Arc<watch::Sender<Behaviour>>, word: &str) -> Reply {
    let (code, text) = match word.replace("%25", "%").parse::<Behaviour>() {
        // A closed port cannot receive another command, so `refuse:30s` reopens it automatically.
        _ if let Some(lasts) = word
            .strip_prefix("refuse:")
            .and_then(super::behaviour::duration) =>
        {
            tokio::spawn(refuse_for(remote.clone(), lasts));
            (StatusCode::OK, format!("behaviour set to {word}\n"))
        }
        Ok(behaviour) if behaviour.refuses() => {
            tokio::spawn(refuse_for(remote.clone(), Duration::MAX));
            (
                StatusCode::OK,
                "refusing connections until restarted; use refuse:30s to refuse for a limited \
                 time\n"
                    .to_owned(),
            )
        }
        Ok(behaviour) => {
            remote.send_replace(behaviour);
            (StatusCode::OK, format!("behaviour set to {word}\n"))
        }
        Err(error) => (StatusCode::BAD_REQUEST, format!("{error}\n")),
    };
    let mut response = Response::new(Full::from(text).map_err(|never| never).boxed_unsync());
    *response.status_mut() = code;
    response
}

fn grpc_ok() -> Reply {
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from(0));
    let frames = [
        Frame::data(Bytes::from_static(EMPTY_MESSAGE)),
        Frame::trailers(trailers),
    ];
    let body = StreamBody::new(stream::iter(frames.map(Ok)));
    grpc_head(body.boxed_unsync())
}

fn grpc_error(http: u16, retry_after: Option<Duration>) -> Reply {
    let body = Full::default().map_err(|never| never).boxed_unsync();
    let mut response = grpc_head(body);
    response
        .headers_mut()
        .insert("grpc-status", HeaderValue::from(grpc_code(http)));
    if let Some(after) = retry_after {
        response.headers_mut().insert(
            "grpc-retry-pushback-ms",
            HeaderValue::from(after.as_millis() as u64),
        );
    }
    response
}

fn grpc_head(body: UnsyncBoxBody<Bytes, hyper::Error>) -> Reply {
    let mut response = Response::new(body);
    response.headers_mut().insert(
        header::CONTENT_TYPE,
        HeaderValue::from_static("application/grpc"),
    );
    response
}

/// Returns the gRPC status code that gateways use for an HTTP status.
fn grpc_code(http: u16) -> u16 {
    match http {
        200 => 0,
        404 => 5,
        429 => 8,
        503 => 14,
        504 => 4,
        _ => 13,
    }
}
