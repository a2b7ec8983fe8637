//! An upstream connection, or an HTTP/2 stream of one, that is in use by a request.
//!
//! An HTTP/2 connection can be open but dead. To detect this, the connection is checked whenever a
//! request on it is overdue or abandoned. If nothing at all has been received for a second after
//! sending a request, the connection is marked as "silent". A silent connection takes no new
//! requests until data arrives again. Its existing streams continue, and it closes when the last
//! one ends.

use std::{cell::Cell, rc::Rc, time::Duration};

use agent_core::admit::latency::overdue::NOTICED;
use fleet_config::UpstreamLimits;
use futures_util::{FutureExt, future::Either};
use http::{Request, Response};
use hyper::{
    body::Incoming,
    client::conn::{TrySendError, http1, http2},
};
use tokio::time::Instant;

use crate::backend::{
    header_timeout::Alarm,
    http2_state::{Http2State, Received},
    pinned::Owner,
    pool::Pool,
    reset_on_close::{Owes, StillExpected},
    upload::Upload,
};

/// The error returned when sending a request to a backend produced no response. If no part of the
/// request was written, the error contains the request so that it can be sent again.
pub(crate) type Unsent = Box<TrySendError<Request<Upload>>>;

/// An upstream connection that one request has borrowed from a pool.
#[derive(Debug)]
pub(crate) struct Connection {
    kind: Kind,
    /// Whether the connection has carried an earlier request. The endpoint may close such a
    /// connection just as it is reused, so a failed request may need to be resent on a new
    /// connection.
    pub(crate) reused: bool,
    pub(crate) alarm: Alarm,
    pub(crate) owner: Owner,
}

/// An idle HTTP/1 connection.
#[derive(Debug)]
pub(crate) struct IdleHttp1 {
    pub(crate) sender: http1::SendRequest<Upload>,
    pub(crate) owes: Owes,
}

#[derive(Debug)]
enum Kind {
    Http1 {
        line: IdleHttp1,
        pool: Rc<Pool>,
        /// How long the connection may stay idle before the endpoint is expected to close it.
        idle: Duration,
    },
    Http2 {
        sender: http2::SendRequest<Upload>,
        stream: Http2Stream,
    },
}

/// One stream of an HTTP/2 connection.
#[derive(Debug)]
struct Http2Stream {
    all: Rc<Streams>,
    /// Whether the stream's request has been sent and is still waiting for a response.
    waits: bool,
    /// The number of streams that were open when this one was reserved, including itself.
    nth: u32,
}

impl Drop for Http2Stream {
    fn drop(&mut self) {
        let now = Instant::now();
        if self.waits {
            self.all.check_silence(now);
        }
        self.all.open.update(|n| n - 1);
        self.all.ended.set(now);
    }
}

impl Connection {
    /// Wraps an HTTP/1 connection that belongs to `pool`.
    pub(crate) fn http1(line: IdleHttp1, pool: Rc<Pool>, reused: bool, alarm: Alarm) -> Self {
        let idle = pool.connections.limits().idle_timeout;
        let kind = Kind::Http1 { line, pool, idle };
        Self {
            kind,
            reused,
            alarm,
            owner: None,
        }
    }

    /// Sends a request and returns a future that resolves to the response.
    pub(crate) fn send(
        &mut self,
        request: Request<Upload>,
    ) -> impl Future<Output = Result<Box<Response<Incoming>>, Unsent>> + use<> {
        let sent = match &mut self.kind {
            Kind::Http1 { line, .. } => {
                line.owes.set(StillExpected::BoxedResponse);
                Either::Left(line.sender.try_send_request(request))
            }
            Kind::Http2 { sender, stream } => {
                stream.waits = true;
                stream.all.ask();
                Either::Right(sender.try_send_request(request))
            }
        };
        sent.map(|sent| sent.map(Box::new).map_err(Box::new))
    }

    /// Records that the response headers have arrived.
    pub(crate) fn answered(&mut self) {
        if let Kind::Http2 { stream, .. } = &mut self.kind {
            stream.waits = false;
        }
    }

    /// Records that the endpoint has sent an HTTP/2 GOAWAY, so that no new request uses this
    /// connection. This is tracked here because hyper would notice the GOAWAY only when the next
    /// request is sent.
    pub(crate) fn note_go_away(&self) {
        if let Kind::Http2 { stream, .. } = &self.kind {
            stream.all.going_away.set(true);
        }
    }

    /// Records that the endpoint refused this HTTP/2 stream. If the stream was in the upper half of
    /// the endpoint's limit, the connection uses only the lower half from now on. Some gRPC servers
    /// still count a call for a moment after its end, and so keep refusing streams near their limit.
    pub(crate) fn note_refused_stream(&self) {
        if let Kind::Http2 { stream, .. } = &self.kind {
            let half = u32::try_from(stream.all.line.allows() / 2).unwrap_or(u32::MAX);
            if stream.nth > half {
                stream.all.most.update(|most| most.min(half));
            }
        }
    }

    /// Records that the request has waited far longer than the backend's normal latency. If the
    /// request's HTTP/2 connection is receiving no data at all, the connection is marked as
    /// possibly dead ("silent") and gets no new requests.
    pub(crate) fn note_overdue(&self) {
        if let Kind::Http2 { stream, .. } = &self.kind {
            stream.all.check_silence(Instant::now());
        }
    }

    /// Records that the request timed out after `waited` without a response. Returns whether the
    /// request may still have been queued for a free HTTP/2 stream, in which case the timeout is
    /// not the endpoint's fault.
    ///
    /// If the HTTP/2 connection received no data during the wait, the connection is marked as
    /// possibly dead ("silent") and gets no new requests. No mark is set if `by_caller` is true,
    /// meaning that the client's own deadline expired, because such a deadline may be too short to
    /// show that the connection is dead.
    pub(crate) fn ran_out_of_time(&self, waited: Duration, by_caller: bool) -> bool {
        let Kind::Http2 { stream, .. } = &self.kind else {
            return false;
        };
        let Streams { line, open, .. } = &*stream.all;
        if !by_caller && line.received.is_silent_for(waited) {
            stream.all.silent.set(Some(line.received.reads()));
        }
        open.get() as usize > line.allows()
    }

    /// Returns whether the request has the connection to itself, as it does with HTTP/1.
    pub(crate) fn is_own(&self) -> bool {
        matches!(self.kind, Kind::Http1 { .. })
    }

    /// Returns whether the connection is closed to further requests.
    pub(crate) fn is_closed(&self) -> bool {
        match &self.kind {
            Kind::Http1 { line, .. } => line.sender.is_closed(),
            Kind::Http2 { sender, .. } => sender.is_closed(),
        }
    }

    /// Lowers the idle timeout of an HTTP/1 connection to `promised`, the time after which the
    /// endpoint says it closes idle connections.
    pub(crate) fn expires_after(&mut self, promised: Duration) {
        if let Kind::Http1 { idle, .. } = &mut self.kind {
            *idle = promised.min(*idle);
        }
    }

    /// Records that the backend has sent its complete response while the request body is still
    /// being sent, so that no more data is expected from the backend on this HTTP/1 connection.
    pub(crate) fn answered_early(&self) {
        if let Kind::Http1 { line, .. } = &self.kind {
            line.owes.set(StillExpected::Nothing);
        }
    }

    /// Returns an HTTP/1 connection to its pool for reuse, once both the request and the response
    /// are complete. An HTTP/2 stream is just released.
    pub(crate) fn give_back(self) {
        if let Kind::Http1 { line, pool, idle } = self.kind {
            pool.keep(line, idle, self.alarm, self.owner);
        }
    }
}

/// An HTTP/2 connection to an endpoint. Several requests share it, each using its own stream.
#[derive(Debug, Clone)]
pub(crate) struct Multiplexed {
    sender: http2::SendRequest<Upload>,
    streams: Rc<Streams>,
}

#[derive(Debug)]
struct Streams {
    line: Rc<Http2State>,
    open: Cell<u32>,
    used: Cell<bool>,
    /// Whether the endpoint has sent GOAWAY.
    going_away: Cell<bool>,
    /// The connection's read count ([`Received::reads`]) and the time, both recorded when a request
    /// was sent. Later requests update this value only if data has arrived in between. It shows how
    /// long the connection has been waiting for data, which is used to detect a dead connection.
    asked: Cell<Option<(u64, Instant)>>,
    /// Set when the connection is suspected to be dead ("silent"), to the connection's read count
    /// ([`Received::reads`]) at that moment. The suspicion holds only while the read count is
    /// unchanged, so any new data clears it.
    silent: Cell<Option<u64>>,
    /// The maximum number of concurrent streams on the connection: the configured number, or fewer
    /// after a [refusal](Connection::note_refused_stream).
    most: Cell<u32>,
    idle: Duration,
    /// The time at which the connection's most recent stream ended, from which the idle timeout is
    /// measured.
    ended: Cell<Instant>,
    opened: Instant,
}

impl Streams {
    /// Returns the time at which the connection began waiting for data, which is when the first
    /// request was sent after data last arrived. Returns `None` if no request has been sent since
    /// data last arrived.
    fn unanswered_since(&self) -> Option<Instant> {
        let (reads, since) = self.asked.get()?;
        (reads == self.line.received.reads()).then_some(since)
    }

    /// Records that a request is being sent. Starts measuring how long the connection waits for
    /// data, unless an earlier request has already started the measurement.
    fn ask(&self) {
        if self.unanswered_since().is_none() {
            let reads = self.line.received.reads();
            self.asked.set(Some((reads, Instant::now())));
        }
    }

    /// Marks the connection as possibly dead ("silent") if no data has arrived for at least the
    /// duration `NOTICED` after a request was sent. Called when a request is overdue or abandoned.
    fn check_silence(&self, now: Instant) {
        if self
            .unanswered_since()
            .is_some_and(|since| now >= since + NOTICED)
        {
            self.silent.set(Some(self.line.received.reads()));
        }
    }

    fn is_silent(&self) -> bool {
        self.silent.get() == Some(self.line.received.reads())
    }
}

impl Multiplexed {
    /// Wraps a newly established HTTP/2 connection.
    pub(crate) fn new(
        sender: http2::SendRequest<Upload>,
        line: Rc<Http2State>,
        limits: &UpstreamLimits,
    ) -> Self {
        let streams = Streams {
            line,
            open: Cell::new(0),
            used: Cell::new(false),
            going_away: Cell::new(false),
            asked: Cell::new(None),
            silent: Cell::new(None),
            most: Cell::new(limits.max_streams),
            idle: limits.idle_timeout,
            ended: Cell::new(Instant::now()),
            opened: Instant::now(),
        };
        let streams = Rc::new(streams);
        Self { sender, streams }
    }

    /// Returns whether the connection can no longer be used: it is closed, it has received GOAWAY,
    /// or it has stopped receiving data and has no open streams.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
            || self.streams.going_away.get()
            || (self.streams.is_silent() && self.streams.open.get() == 0)
    }

    /// Returns whether `other` is a handle to the same connection.
    pub(crate) fn is(&self, other: &Self) -> bool {
        Rc::ptr_eq(&self.streams, &other.streams)
    }

    pub(crate) fn age(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.streams.opened)
    }

    pub(crate) fn received(&self) -> &Received {
        &self.streams.line.received
    }

    /// Returns the number of open streams.
    pub(crate) fn streams(&self) -> u32 {
        self.streams.open.get()
    }

    /// Prepares a connection that no request has asked for, and returns whether its server has
    /// responded. It counts as reused, because it may be idle for a while before its first request.
    pub(crate) fn adopt(&self) -> bool {
        self.streams.used.set(true);
        self.streams.line.received.reads() > 0 && !self.is_closed()
    }

    /// Returns whether the connection has had no streams for its whole idle timeout.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.idles_until().is_some_and(|until| until <= now)
    }

    /// Returns when the connection's idle timeout expires, or `None` if it has open streams.
    pub(crate) fn idles_until(&self) -> Option<Instant> {
        let idles = self.streams.open.get() == 0;
        idles.then(|| self.streams.ended.get() + self.streams.idle)
    }

    /// Returns whether this HTTP/2 connection can take another stream without exceeding the
    /// configured stream limit or the endpoint's own limit. Until the endpoint has announced its
    /// limit, only one stream is allowed, because the h2 library would queue any streams over that
    /// limit.
    pub(crate) fn has_room(&self) -> bool {
        let Streams {
            line, open, most, ..
        } = &*self.streams;
        let allowed = |open| line.received.is_settled() && (open as usize) < line.allows();
        match open.get() {
            _ if self.streams.is_silent() => false,
            0 => true,
            open => open < most.get() && allowed(open),
        }
    }

    /// Returns a handle with which to wait for the endpoint's HTTP/2 settings, which include its
    /// stream limit. Returns `None` if there is no need to wait because the limit is already known.
    pub(crate) fn unsettled(&self) -> Option<Rc<Received>> {
        let received = &self.streams.line.received;
        (!received.is_settled()).then(|| received.clone())
    }

    /// Reserves a stream on this connection for one request.
    pub(crate) fn lend(&self) -> Connection {
        let reused = self.streams.used.replace(true);
        self.streams.open.update(|n| n + 1);
        let kind = Kind::Http2 {
            sender: self.sender.clone(),
            stream: Http2Stream {
                all: self.streams.clone(),
                waits: false,
                nth: self.streams.open.get(),
            },
        };
        Connection {
            kind,
            reused,
            alarm: Alarm::default(),
            owner: None,
        }
    }
}
