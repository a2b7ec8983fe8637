//! One client's connection, HTTP/1 or HTTP/2, from its first byte to its last.
//!
//! hyper-util's builder can detect the protocol as well, but it waits for the first bytes
//! without a time-out and has no setting for HTTP/1's header size.

mod driver;

use std::{
    convert::Infallible,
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

/// Time for closing a connection.
const GOODBYE: Duration = Duration::from_secs(1);

/// Serves a connection to its end.
///
/// Idle connections drop the boxes that only requests need, as most connections idle most of
/// the time.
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
                // A client that does not close is gone.
                let _ = timeout(GOODBYE, Box::pin(stream.shutdown())).await;
                return;
            }
            io = session.resume(stream, since);
        }
    }
}

/// State of a connection for its whole life.
struct ConnectionState {
    core: Rc<Core>,
    client: Rc<Client>,
    http2: bool,
    _seat: AddressSlot,
}

/// Opens a connection; `None`: it failed.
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
            tracing::debug!(%error, "a connection is of no use");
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
    ) -> impl Future<Output = Result<Response<Tracked>, Infallible>> + use<> {
        let runs = RunningRequest::new(activity);
        let mut asked = ClientRequest::new(request);
        asked.caller = Caller::on(activity);
        let (grpc, version) = (asked.grpc, asked.parts.version);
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
                let (core, client) = (self.core.clone(), self.client.clone());
                Either::Right(proxy::serve(core, client, asked))
            }
        };
        // It reads trailers: HTTP/1.1's mostly do not get there.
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

    /// Waits for the next request until the idle time-out.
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

/// Prepares interim responses for an HTTP/2 request, if its client wants any.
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

/// Serves requests until the connection idles for a while, and returns it with the time since
/// then. `None`: it ended.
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
        // Everything was answered and sent.
        Ended::Resting => {
            let stream = connection.into_parts().io.into_stream()?;
            return Some((stream, activity.since()));
        }
        Ended::Late => {
            let mut stream = connection.into_parts().io.into_stream()?;
            // If this fails, the client is gone.
            let (reason, response) = match activity.is_in_small_body() {
                true => ("body_stalled", answer::BODY_TIMEOUT),
                false => ("header_timeout", answer::HEADER_TIMEOUT),
            };
            session.core.telemetry.count_error(reason, "");
            let _ = timeout(GOODBYE, say_late(&mut stream, response)).await;
        }
        Ended::Whole => {
            if let Some(tunnel) = tunnel {
                // Bytes held back by its socket follow `read_buf`.
                let Parts { io, read_buf, .. } = connection.into_parts();
                let runs = RunningRequest::new(&activity);
                // Boxed to keep every connection's future small.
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

/// Reads and discards the rest of a client's body. Closing with unread bytes would reset the
/// connection, and the client could lose the answer (RFC 9112 §9.6).
async fn linger(mut stream: Stream) {
    let mut unwanted = vec![0; 16 << 10];
    while let Ok(Ok(1..)) = timeout(LINGER_IDLE, stream.read(&mut unwanted)).await {}
}

/// Joins an HTTP/2 stream to its backend after the answer.
fn run_in_stream(mut tunnel: Box<Tunnel>, runs: RunningRequest, drain: &Rc<Drain>) {
    let drain = drain.clone();
    tokio::task::spawn_local(async move {
        // If this fails, the client left before the answer.
        if let Ok(stream) = (&mut tunnel.client).await {
            let stream = TokioIo::new(stream);
            tunnel.run(stream, Bytes::new(), &drain, runs).await;
        }
    });
}

/// Ends HTTP on the connection with this answer, if it is the last one. `version` is the request's.
fn announce_end(response: &mut Response<Body>, activity: &Activity, version: Version) {
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        activity.switch();
    } else if activity.closes_after_answer() {
        let close = HeaderValue::from_static("close");
        response.headers_mut().insert(header::CONNECTION, close);
    }
    if version == Version::HTTP_10 && response.headers().contains_key(header::CONNECTION) {
        // Or hyper makes `close, keep-alive` of it.
        *response.version_mut() = version;
    }
}

/// Wraps an answer's body to track its request.
fn tracked(response: Response<Body>, runs: RunningRequest, grpc: bool) -> Response<Tracked> {
    runs.answers();
    runs.activity().wants_close_check.set(false);
    // A body with a length has no trailers.
    let trailers = grpc && !response.headers().contains_key(header::CONTENT_LENGTH);
    response.map(|body| Tracked {
        body,
        runs,
        trailers,
    })
}

/// Sends the answer for a header or small body that timed out.
async fn say_late(stream: &mut Stream, response: &str) -> io::Result<()> {
    stream.write_all(response.as_bytes()).await?;
    stream.shutdown().await
}

/// [`ClientSocket`] enforces the limits; hyper's buffer only has to be large enough.
fn http1_builder(limits: &HostLimits) -> http1::Builder {
    let mut builder = http1::Builder::new();
    let header = header_buffer_bytes(limits);
    builder
        .header_read_timeout(None)
        .max_headers(limits.max_headers as usize)
        .max_header_size(header)
        .max_buf_size(header.max(MAX_BUFFER_BYTES));
    builder
}

fn http2_builder(streams: Streams, limits: &HostLimits) -> http2::Builder<Streams> {
    let mut builder = http2::Builder::new(streams);
    builder
        .timer(TokioTimer::new())
        // For WebSocket (RFC 8441).
        .enable_connect_protocol()
        .max_concurrent_streams(limits.max_streams)
        .initial_stream_window_size(H2_STREAM_WINDOW)
        .initial_connection_window_size(H2_CONNECTION_WINDOW)
        .max_header_list_size(header_list_bytes(limits))
        .max_send_buf_size(H2_SEND_BUFFER)
        .max_pending_accept_reset_streams(H2_PENDING_RESETS);
    builder
}

/// A body that keeps its request running.
#[derive(Debug)]
struct Tracked {
    body: Body,
    runs: RunningRequest,
    /// Trailers can be sent.
    trailers: bool,
}

impl http_body::Body for Tracked {
    type Data = Bytes;
    type Error = Broken;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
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
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// A panic ends only this body, not the connection.
fn contained<T>(
    poll: impl FnOnce() -> Poll<Option<Result<T, Broken>>>,
) -> Poll<Option<Result<T, Broken>>> {
    catch_unwind(AssertUnwindSafe(poll)).unwrap_or_else(|_| {
        tracing::error!("a response's body panicked");
        Poll::Ready(Some(Err(Broken::Panicked)))
    })
}

#[cfg(test)]
mod tests;
