//! An upstream connection while one request has it.
//!
//! An HTTP/2 connection may be dead though it is open. It is silent once a request on it is
//! overdue or given up, and nothing has arrived for a second since requests were sent. Then no
//! request joins it until something does arrive. Its streams go on, and it closes with the last.

use std::{cell::Cell, rc::Rc, time::Duration};

use fleet_client::admit::latency::overdue::NOTICED;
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

/// No response, and the request, if nothing of it was written.
pub(crate) type Unsent = Box<TrySendError<Request<Upload>>>;

/// A connection lent to one request.
#[derive(Debug)]
pub(crate) struct Connection {
    kind: Kind,
    /// It has been used before, so the endpoint may be closing it.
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
        /// How long the endpoint lets it idle.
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
    /// Its request was sent, and has no response yet.
    waits: bool,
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
    /// An HTTP/1 connection of `pool`.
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

    /// Sends a request; the future waits for the response.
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

    /// The response's header has come.
    pub(crate) fn answered(&mut self) {
        if let Kind::Http2 { stream, .. } = &mut self.kind {
            stream.waits = false;
        }
    }

    /// Stops new requests from using this connection after a GOAWAY. hyper notices that only with the next request.
    pub(crate) fn note_go_away(&self) {
        if let Kind::Http2 { stream, .. } = &self.kind {
            stream.all.going_away.set(true);
        }
    }

    /// Its request has waited far longer than usual.
    pub(crate) fn note_overdue(&self) {
        if let Kind::Http2 { stream, .. } = &self.kind {
            stream.all.check_silence(Instant::now());
        }
    }

    /// A request has had no answer for so long, and is given up. Whether it may still have
    /// waited for a stream, which says nothing about the endpoint. `by_caller`: the time was its
    /// caller's deadline, which may be too short to tell that the connection is silent.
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

    /// No other request is on it.
    pub(crate) fn is_own(&self) -> bool {
        matches!(self.kind, Kind::Http1 { .. })
    }

    /// It can take no more requests.
    pub(crate) fn is_closed(&self) -> bool {
        match &self.kind {
            Kind::Http1 { line, .. } => line.sender.is_closed(),
            Kind::Http2 { sender, .. } => sender.is_closed(),
        }
    }

    /// The endpoint closes it after this long without a request.
    pub(crate) fn expires_after(&mut self, promised: Duration) {
        if let Kind::Http1 { idle, .. } = &mut self.kind {
            *idle = promised.min(*idle);
        }
    }

    /// The answer is whole, and the request is still on its way.
    pub(crate) fn answered_early(&self) {
        if let Kind::Http1 { line, .. } = &self.kind {
            line.owes.set(StillExpected::Nothing);
        }
    }

    /// Returns the connection to its pool after a complete exchange.
    pub(crate) fn give_back(self) {
        if let Kind::Http1 { line, pool, idle } = self.kind {
            pool.keep(line, idle, self.alarm, self.owner);
        }
    }
}

/// An HTTP/2 connection that requests share, each with a stream.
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
    /// The endpoint has sent GOAWAY.
    going_away: Cell<bool>,
    /// The first request after the last read: [`Received::reads`] then, and its time.
    asked: Cell<Option<(u64, Instant)>>,
    /// [`Received::reads`] when it was found silent.
    silent: Cell<Option<u64>>,
    /// Most streams, and the idle time-out.
    most: u32,
    idle: Duration,
    /// When the last one ended.
    ended: Cell<Instant>,
}

impl Streams {
    /// Since when requests were sent and nothing has arrived.
    fn unanswered_since(&self) -> Option<Instant> {
        let (reads, since) = self.asked.get()?;
        (reads == self.line.received.reads()).then_some(since)
    }

    /// A request is sent.
    fn ask(&self) {
        if self.unanswered_since().is_none() {
            let reads = self.line.received.reads();
            self.asked.set(Some((reads, Instant::now())));
        }
    }

    /// A request is overdue or given up.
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
    /// A connection just made.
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
            most: limits.max_streams,
            idle: limits.idle_timeout,
            ended: Cell::new(Instant::now()),
        };
        let streams = Rc::new(streams);
        Self { sender, streams }
    }

    /// It is closed, going away, or silent and without a stream.
    pub(crate) fn is_closed(&self) -> bool {
        self.sender.is_closed()
            || self.streams.going_away.get()
            || (self.streams.is_silent() && self.streams.open.get() == 0)
    }

    /// It has had no stream for as long as it may.
    pub(crate) fn is_stale(&self, now: Instant) -> bool {
        self.idles_until().is_some_and(|until| until <= now)
    }

    /// Until when it is kept, if it has no stream.
    pub(crate) fn idles_until(&self) -> Option<Instant> {
        let idles = self.streams.open.get() == 0;
        idles.then(|| self.streams.ended.get() + self.streams.idle)
    }

    /// Whether another stream fits our limit and the endpoint's, if that is known. The first
    /// always does; h2 would queue others.
    pub(crate) fn has_room(&self) -> bool {
        let Streams {
            line, open, most, ..
        } = &*self.streams;
        let allowed = |open| line.received.is_settled() && (open as usize) < line.allows();
        match open.get() {
            _ if self.streams.is_silent() => false,
            0 => true,
            open => open < *most && allowed(open),
        }
    }

    /// Set while the endpoint's limit is not known yet.
    pub(crate) fn unsettled(&self) -> Option<Rc<Received>> {
        let received = &self.streams.line.received;
        (!received.is_settled()).then(|| received.clone())
    }

    /// Lends a stream.
    pub(crate) fn lend(&self) -> Connection {
        let reused = self.streams.used.replace(true);
        self.streams.open.update(|n| n + 1);
        let kind = Kind::Http2 {
            sender: self.sender.clone(),
            stream: Http2Stream {
                all: self.streams.clone(),
                waits: false,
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
