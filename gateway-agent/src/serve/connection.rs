//! Serves one client connection, HTTP/1 or HTTP/2, from its first byte until it closes.
//!
//! hyper-util's builder could detect the protocol too. It is not used because it waits for the
//! first bytes without a timeout, and cannot limit the size of HTTP/1 headers.

mod driver;

use std::{
    future::ready,
    io,
    panic::{AssertUnwindSafe, catch_unwind},
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use fleet_config::HostLimits;
use futures_util::{FutureExt, future::Either};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use hyper::{
    body::Incoming,
    server::conn::{
        http1::{self, Parts},
        http2,
    },
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{Duration, Instant, timeout},
};

use self::driver::{Ended, drive};
use crate::{
    backend::relay::Broken,
    core::Core,
    in_place::in_place,
    limits::{
        H2_CONNECTION_WINDOW, H2_PENDING_RESETS, H2_SEND_BUFFER, H2_STREAM_WINDOW,
        MAX_BUFFER_BYTES, header_buffer_bytes, header_list_bytes,
    },
    request::{
        agent_error::AgentError,
        answer,
        body::{self, Body},
        broken_call,
        client_request::{Client, ClientRequest},
        headers, hints, proxy,
    },
    serve::{
        activity::{Activity, RunningRequest},
        batched::Batched,
        caller::Caller,
        client_body::{LINGER, LINGER_IDLE},
        client_socket::ClientSocket,
        connection_limit::AddressSlot,
        drain::Drain,
        idle::Rest,
        interim::{Interim, Unanswered},
        opening::{Arrived, Opened, open},
        stalled_streams::Streams,
        tunnel::Tunnel,
    },
    stream::Stream,
};

/// The time allowed for closing a connection gracefully.
const GOODBYE: Duration = Duration::from_secs(1);

/// Serves a connection until it closes.
///
/// State that only requests need is boxed and is dropped while the connection is idle, because most
/// connections are idle most of the time.
pub(crate) fn serve(core: Rc<Core>, arrived: Arrived) -> impl Future<Output = ()> {
    let begun = Box::pin(begin(core, arrived));
    async {
        let Some((session, mut io)) = begun.await else {
            return;
        };
        if session.http2 {
            return Box::pin(serve_http2(session, io)).await;
        }
        while let Some((mut stream, since)) = Box::pin(serve_http1(&session, io)).await {
            if !session.is_used_again(&stream, since).await {
                // Put a timeout on closing the stream, because the client may no longer be
                // responding.
                let _ = timeout(GOODBYE, Box::pin(stream.shutdown())).await;
                return;
            }
            io = session.resume(stream, since);
        }
    }
}

/// The state that a connection keeps for its whole lifetime, including while it is idle.
struct ConnectionState {
    core: Rc<Core>,
    client: Rc<Client>,
    http2: bool,
    _seat: AddressSlot,
}

/// Performs a new connection's handshakes and creates its state. Returns `None` if that fails or
/// times out.
async fn begin(
    core: Rc<Core>,
    arrived: Arrived,
) -> Option<(Rc<ConnectionState>, Box<ClientSocket>)> {
    let accepted = Instant::now();
    let host = arrived.host.clone();
    let limits = &host.limits;
    let Ok(opened) = timeout(limits.header_read_timeout, open(arrived)).await else {
        return None;
    };
    let Opened {
        stream,
        first,
        http2,
        client,
        seat,
    } = match opened {
        Ok(opened) => opened,
        Err(error) => {
            tracing::debug!(%error, "cannot set up a client connection");
            return None;
        }
    };
    let crowd = core.crowd(limits);
    let activity = Activity::new(http2, accepted, host, crowd).rests_at_random(core.dice.roll());
    let session = ConnectionState {
        core,
        client: Rc::new(client),
        http2,
        _seat: seat,
    };
    Some((Rc::new(session), ClientSocket::new(stream, first, activity)))
}

impl ConnectionState {
    fn answer(
        self: &Rc<Self>,
        activity: &Rc<Activity>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<Response<Tracked>, !>> + use<> {
        let runs = RunningRequest::new(activity);
        let mut asked = ClientRequest::new(request);
        asked.caller = Caller::on(activity);
        let grpc = asked.grpc;
        let version = asked.parts.version;
        let interim = activity.interim.as_ref();
        let unanswered = interim.and_then(|interim| before_answer(interim, &mut asked));
        let refused = activity.refusal(&asked.parts.method);
        let unfit = refused.map(|refused| AgentError::Invalid(refused.unfit));
        let fault = unfit.or(activity.is_crowded().then_some(AgentError::Full));
        let answer = match fault {
            Some(fault) => {
                let mut answer = proxy::refuse(&self.core, &self.client, &asked, fault, refused);
                if self.http2 && asked.parts.method == Method::HEAD {
                    body::take_off(&mut answer);
                }
                Either::Left(ready(answer))
            }
            None => {
                let core = self.core.clone();
                let client = self.client.clone();
                Either::Right(proxy::serve(core, client, asked))
            }
        };
        // Allow errors to be reported in gRPC trailers only over HTTP/2, because HTTP/1.1 trailers
        // rarely reach the client.
        let grpc = grpc && self.http2;
        let session = self.clone();
        answer.map(move |mut response| {
            drop(unanswered);
            match response.body_mut().take_tunnel() {
                None => {}
                Some(tunnel) if session.http2 => {
                    run_in_stream(tunnel, runs.again(), &session.core.drain);
                }
                Some(tunnel) => runs.ends_in(tunnel),
            }
            announce_end(&mut response, runs.activity(), version);
            Ok(tracked(*response, runs, grpc))
        })
    }

    /// Waits for the next request on an HTTP/1 connection that has been idle since `since`.
    /// Resolves to `true` when the client sends data or closes, and to `false` if the keep-alive
    /// timeout expires first.
    fn is_used_again<'a>(&'a self, stream: &'a Stream, since: Instant) -> Rest<'a> {
        let until = since + self.client.host.limits.keep_alive_timeout;
        Rest::until(until, stream.socket(), &self.core.drain)
    }

    fn resume(&self, stream: Stream, since: Instant) -> Box<ClientSocket> {
        let host = self.client.host.clone();
        let crowd = self.core.crowd(&host.limits);
        let activity = Activity::resumed(since, host, crowd).rests_at_random(self.core.dice.roll());
        ClientSocket::new(stream, BytesMut::new(), activity)
    }
}

/// Prepares interim responses (100 Continue and early hints) for an HTTP/2 request whose client
/// accepts them.
fn before_answer(interim: &Rc<Interim>, asked: &mut ClientRequest) -> Option<Unanswered> {
    let stream = interim.next_request()?;
    let waits = !asked.body.is_end_stream() && headers::expects_continue(&asked.parts.headers);
    let hinted = hints::are_welcome(&asked.parts);
    let unanswered = (waits || hinted).then(|| Unanswered::new(interim, stream))?;
    if waits {
        let voice = unanswered.voice();
        voice.say(StatusCode::CONTINUE, &HeaderMap::new());
    }
    asked.hints = hinted.then(|| unanswered.voice());
    Some(unanswered)
}

async fn serve_http2(session: Rc<ConnectionState>, io: Box<ClientSocket>) {
    let activity = io.activity().clone();
    let drain = session.core.drain.clone();
    let streams = Streams::new(activity.clone(), activity.limits().body_idle_timeout);
    let builder = http2_builder(streams, activity.limits());
    let in_request = activity.clone();
    let service = service_fn(move |request| in_place(|| session.answer(&in_request, request)));
    let io = Batched::new(io);
    let mut connection = pin!(builder.serve_connection(io.clone(), service));
    drive(connection.as_mut(), &activity, &drain, Some(&io)).await;
}

/// Serves HTTP/1 requests until the connection has been idle for a while. Returns the stream and
/// the time when it became idle, or `None` if the connection has closed.
async fn serve_http1(
    session: &Rc<ConnectionState>,
    io: Box<ClientSocket>,
) -> Option<(Stream, Instant)> {
    let activity = io.activity().clone();
    let drain = &session.core.drain;
    let in_request = (session.clone(), activity.clone());
    let service = service_fn(move |request| {
        let (session, activity) = &in_request;
        in_place(|| session.answer(activity, request))
    });
    let mut builder = http1_builder(activity.limits());
    if session.core.table().keeps_case {
        builder.preserve_header_case(true).title_case_headers(true);
    }
    let mut connection = builder.serve_connection(io, service);
    let ended = drive(Pin::new(&mut connection), &activity, drain, None).await;
    let tunnel = activity.take_tunnel();
    match ended {
        // The connection is idle and all responses have been sent, so keep only the stream and drop
        // hyper's state to save memory.
        Ended::Resting => {
            let stream = connection.into_parts().io.into_stream()?;
            return Some((stream, activity.since()));
        }
        Ended::Late => {
            let mut stream = connection.into_parts().io.into_stream()?;
            // Tell the client that its headers or body took too long to arrive. A failure to send
            // this response is ignored, because the client may already be gone.
            let (reason, response) = if activity.is_in_small_body() {
                ("body_stalled", answer::BODY_TIMEOUT)
            } else {
                ("header_timeout", answer::HEADER_TIMEOUT)
            };
            session.core.telemetry.count_error(reason, "");
            let _ = timeout(GOODBYE, say_late(&mut stream, response)).await;
        }
        Ended::Whole => {
            if let Some(tunnel) = tunnel {
                // Take the client's socket back from hyper for the tunnel. The tunnel first
                // forwards `read_buf`, the bytes that hyper has already read, and then any bytes
                // that `io` held back.
                let Parts { io, read_buf, .. } = connection.into_parts();
                let runs = RunningRequest::new(&activity);
                // The tunnel's future is boxed so that it does not enlarge the future of every
                // connection.
                Box::pin(tunnel.run(TokioIo::new(io), read_buf, drain, runs)).await;
            } else if activity.is_in_body() {
                let stream = connection.into_parts().io.into_stream()?;
                let _ = timeout(LINGER, Box::pin(linger(stream))).await;
            }
        }
        Ended::Cut => {}
    }
    None
}

/// Reads and discards the rest of a request body. Closing with unread bytes would reset the
/// connection, and the client could lose the response (RFC 9112 §9.6).
async fn linger(mut stream: Stream) {
    let mut unwanted = vec![0; 16 << 10];
    while let Ok(Ok(1..)) = timeout(LINGER_IDLE, stream.read(&mut unwanted)).await {}
}

/// Spawns a task that tunnels an HTTP/2 stream to its backend once the response headers have been
/// sent.
fn run_in_stream(mut tunnel: Box<Tunnel>, runs: RunningRequest, drain: &Rc<Drain>) {
    let drain = drain.clone();
    tokio::task::spawn_local(async move {
        // The upgrade fails if the client disconnected before the response.
        if let Ok(stream) = (&mut tunnel.client).await {
            let stream = TokioIo::new(stream);
            tunnel.run(stream, Bytes::new(), &drain, runs).await;
        }
    });
}

/// Prepares a response that may be the last on its connection. If it switches protocols, the switch
/// is recorded. If the connection must close afterwards, `Connection: close` is added. `version` is
/// the request's HTTP version.
fn announce_end(response: &mut Response<Body>, activity: &Activity, version: Version) {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        activity.switch();
    } else if activity.closes_after_answer() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    if version == Version::HTTP_10 && response.headers().contains_key(header::CONNECTION) {
        // Respond to an HTTP/1.0 request with HTTP/1.0. With HTTP/1.1, hyper would change the
        // response's `Connection` header to `close, keep-alive`.
        *response.version_mut() = version;
    }
}

/// Wraps a response body so that its request counts as in progress until the body ends.
fn tracked(response: Response<Body>, runs: RunningRequest, grpc: bool) -> Response<Tracked> {
    runs.answers();
    runs.activity().wants_close_check.set(false);
    // Report body errors in gRPC trailers only if the response has no `Content-Length`, because a
    // response with that header cannot have trailers.
    let trailers = grpc && !response.headers().contains_key(header::CONTENT_LENGTH);
    response.map(|body| Tracked {
        broken: None,
        body,
        runs,
        trailers,
    })
}

/// Sends the timeout response to a client whose headers or small body did not arrive in time, and
/// closes the connection.
async fn say_late(stream: &mut Stream, response: &str) -> io::Result<()> {
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// Configures hyper for HTTP/1 client connections. [`ClientSocket`] already enforces the limits on
/// header size, so hyper's buffer only has to be large enough for any request that passes them.
fn http1_builder(limits: &HostLimits) -> http1::Builder {
    let mut builder = http1::Builder::new();
    let header = header_buffer_bytes(limits);
    builder
        .header_read_timeout(None)
        .max_header_size(header)
        .max_buf_size(header.max(MAX_BUFFER_BYTES));
    if let Some(count) = crate::limits::custom_header_count(limits.max_headers) {
        builder.max_headers(count);
    }
    builder
}

fn http2_builder(streams: Streams, limits: &HostLimits) -> http2::Builder<Streams> {
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(TokioTimer::new())
        // WebSocket over HTTP/2 needs extended CONNECT (RFC 8441).
        .enable_connect_protocol()
        .max_concurrent_streams(limits.max_streams)
        .initial_stream_window_size(H2_STREAM_WINDOW)
        .initial_connection_window_size(H2_CONNECTION_WINDOW)
        .max_header_list_size(header_list_bytes(limits))
        .max_send_buf_size(H2_SEND_BUFFER)
        .max_pending_accept_reset_streams(H2_PENDING_RESETS);
    builder
}

/// A response body that counts its request as in progress until the body is dropped.
#[derive(Debug)]
struct Tracked {
    body: Body,
    runs: RunningRequest,
    /// Whether an error in the body can be reported to the client in gRPC trailers.
    trailers: bool,
    /// The error that ends the body at the next poll.
    broken: Option<Box<Broken>>,
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        if let Some(broken) = self.broken.take() {
            return Poll::Ready(Some(Err(*broken)));
        }
        let mut polled = contained(|| Pin::new(&mut self.body).poll_frame(cx));
        if let Poll::Ready(Some(Err(broken))) = &polled {
            let trailers = broken_call::trailers(broken).filter(|_| self.trailers);
            if trailers.is_some() || matches!(broken, Broken::Panicked) {
                self.body = Body::Empty;
            }
            if let Some(trailers) = trailers {
                polled = Poll::Ready(Some(Ok(Frame::trailers(trailers))));
            }
        }
        self.runs.polled(match &polled {
            Poll::Pending => None,
            Poll::Ready(Some(Ok(frame))) => Some(frame.data_ref().map_or(0, Bytes::len)),
            Poll::Ready(_) => Some(0),
        });
        // hyper discards what it has buffered when a body fails, so let it send the headers first.
        // A proxy in front that got no response at all would repeat the request elsewhere.
        if let Poll::Ready(Some(Err(broken))) = polled {
            self.broken = Some(Box::new(broken));
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.broken.is_none() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Calls `poll` and turns a panic into an error, so that a panic aborts only this response body and
/// not the whole connection.
fn contained<T>(
    poll: impl FnOnce() -> Poll<Option<Result<T, Broken>>>,
) -> Poll<Option<Result<T, Broken>>> {
    catch_unwind(AssertUnwindSafe(poll)).unwrap_or_else(|_| {
        tracing::error!("panic while streaming a response body");
        Poll::Ready(Some(Err(Broken::Panicked)))
    })
}

#[cfg(test)]
mod tests;
