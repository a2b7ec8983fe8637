//! Opens HTTP/1 and HTTP/2 connections to an endpoint, within the connection limits.

use std::{
    cell::Cell,
    future::poll_fn,
    io,
    rc::Rc,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use agent_core::{
    addresses::{Established, TargetAddress, TargetConnection},
    clock,
};
use bytes::Bytes;
use fleet_config::UpstreamLimits;
use futures_util::{
    FutureExt,
    future::{LocalBoxFuture, Shared},
};
use hyper::client::conn::{
    http1::{self, Parts},
    http2,
};
use hyper_util::rt::TokioIo;
use network::{ATTEMPT_DELAY, race};
use tokio::{
    sync::oneshot,
    task::JoinError,
    time::{Instant, timeout},
};

use super::{Pool, Protocol};
use crate::{
    attached::Dialing,
    backend::{
        connection::{Connection, IdleHttp1, Multiplexed},
        connections::{Counted, closed, run},
        dial::{DialError, dial},
        header_timeout::Alarm,
        http2_state::{FrameLimited, Http2State},
        pool::Wanted,
        reset_on_close::{Owes, ResetOnClose},
    },
    limits::{
        H2_BACKEND_WINDOW, H2_SEND_BUFFER, H2_STREAM_WINDOW, MAX_BUFFER_BYTES,
        response_buffer_bytes, response_list_bytes,
    },
    serve::executor::Holding,
    stream::Stream,
};

/// How long to wait for an HTTP/2 endpoint to announce its stream limit. After this time, requests
/// are sent without knowing the limit.
const SETTLED_AFTER: Duration = Duration::from_millis(500);

/// The minimum interval between log messages about an endpoint's TLS failures.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The reason why the pool could not provide a connection.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ConnectError {
    /// The agent's connection limit is reached. This is not the endpoint's fault.
    #[error("every connection is in use")]
    Limit,
    /// Opening the TCP connection to the endpoint failed, or the TLS handshake did.
    #[error("{0}")]
    Dial(#[from] DialError),
    /// The connect timeout expired.
    #[error("connecting timed out after {0:?}")]
    Timeout(Duration),
    /// The HTTP handshake with the endpoint failed.
    #[error("{0}")]
    Handshake(Rc<hyper::Error>),
    /// The task that was opening the connection failed, which indicates a bug in the agent.
    #[error("{0}")]
    Internal(Rc<JoinError>),
}

/// An HTTP/2 connection attempt. It runs in its own task, so that it continues if the request that
/// started it is cancelled.
pub(super) type Connecting = Shared<LocalBoxFuture<'static, Result<Multiplexed, ConnectError>>>;

/// A guard that keeps an open backend connection counted until the guard is dropped. The connection
/// counts towards the totals of its pool, its core and its endpoint address, which enforce the
/// connection limits.
#[derive(Debug)]
pub(crate) struct Open {
    pool: Rc<Pool>,
    _counted: Counted,
    _place: TargetConnection,
    /// The record of the connection at the address that it reached, once it is established.
    established: Option<Established>,
}

impl Open {
    /// Takes over from `old` its [proof](Established::inherit_from) that the address has not
    /// changed hands.
    pub(crate) fn inherit_from(&self, old: &Self) {
        if let (Some(own), Some(old)) = (&self.established, &old.established) {
            own.inherit_from(old);
        }
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.pool.open.update(|n| n - 1);
    }
}

/// A backend connection that was upgraded from HTTP to another protocol.
pub(crate) struct Switched {
    pub(crate) backend: Stream,
    /// The bytes that were read together with the 101 response and belong to the new protocol.
    pub(crate) early: Bytes,
    pub(crate) open: Open,
}

impl Pool {
    /// Opens a new connection. For HTTP/2, an existing connection with a free stream may be
    /// returned instead.
    pub(crate) async fn connect(
        self: &Rc<Self>,
        protocol: Protocol,
        limit: Duration,
    ) -> Result<Connection, ConnectError> {
        match protocol {
            Protocol::Http1 => {
                let line = self.clone().open_http1(limit).await?;
                Ok(Connection::http1(
                    line,
                    self.clone(),
                    false,
                    Alarm::default(),
                ))
            }
            // If an HTTP/2 connection closes immediately, `share` reconnects until the timeout
            // expires.
            Protocol::Http2 => {
                let made = Cell::new(false);
                match within(limit, self.share(limit, &made)).await {
                    // An HTTP/2 connection was established, but other requests took all of its
                    // streams. Report this as reaching the connection limit, not as a connect
                    // timeout.
                    Err(ConnectError::Timeout(_)) if made.get() && self.has_shared() => {
                        Err(ConnectError::Limit)
                    }
                    connected => connected,
                }
            }
        }
    }

    /// Opens an HTTP/1.1 connection for a single upgrade request. If the backend switches
    /// protocols, the returned channel delivers the upgraded connection.
    pub(crate) async fn connect_to_switch(
        self: &Rc<Self>,
        limit: Duration,
    ) -> Result<(Connection, oneshot::Receiver<Switched>), ConnectError> {
        let limits = self.connections.limits();
        let (stream, open) = self.open(self.reserve().await?, false, limit).await?;
        let (sender, task) = self
            .http1_builder(&limits)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(handshake_failed)?;
        let (out, switched) = oneshot::channel();
        tokio::task::spawn_local(async move {
            // An error can be ignored here, because if the connection fails before the upgrade, the
            // upgrade request itself receives the error.
            if let Ok(Parts { io, read_buf, .. }) = task.without_shutdown().await {
                let backend = io.into_inner();
                // Ignore a failed send, because it only means that the backend did not switch
                // protocols and the receiver was dropped.
                let _ = out.send(Switched {
                    backend,
                    early: read_buf,
                    open,
                });
            }
        });
        let line = IdleHttp1 {
            sender,
            owes: Owes::default(),
        };
        let connection = Connection::http1(line, self.clone(), false, Alarm::default());
        Ok((connection, switched))
    }

    fn http1_builder(&self, limits: &UpstreamLimits) -> http1::Builder {
        let mut builder = http1_builder(limits);
        if Dialing::of(&self.shared).keeps_case.load(Relaxed) {
            // Headers that the agent adds have no original case, so write them in the conventional
            // title case.
            builder.preserve_header_case(true).title_case_headers(true);
        }
        builder
    }

    /// Returns a stream on an existing or new HTTP/2 connection. Sets `made_one` if a new
    /// connection was established.
    async fn share(
        self: &Rc<Self>,
        limit: Duration,
        made_one: &Cell<bool>,
    ) -> Result<Connection, ConnectError> {
        loop {
            if let Some(connection) = self.join_shared(Instant::now()) {
                return Ok(connection);
            }
            let unsettled = self
                .multiplexed
                .borrow()
                .iter()
                .find_map(Multiplexed::unsettled);
            if let Some(received) = unsettled {
                let settled = timeout(SETTLED_AFTER.min(limit / 2), received.settled()).await;
                settled.unwrap_or_else(|_| received.settle());
                continue;
            }
            let pending = self.connecting.borrow().clone();
            let pending = pending.unwrap_or_else(|| self.start_connecting(limit));
            let made = pending.clone().await;
            self.file(&pending, made)?;
            made_one.set(true);
        }
    }

    fn start_connecting(self: &Rc<Self>, limit: Duration) -> Connecting {
        let pool = self.clone();
        let task =
            tokio::task::spawn_local(
                async move { pool.open_http2(pool.reserve().await?, limit).await },
            );
        let made = task
            .map(|ended| ended.unwrap_or_else(|error| Err(ConnectError::Internal(Rc::new(error)))));
        let made = made.boxed_local().shared();
        *self.connecting.borrow_mut() = Some(made.clone());
        made
    }

    /// Handles the result of an HTTP/2 connection attempt that several requests were waiting for.
    /// Only the first of them to see the result adds the connection to the pool.
    fn file(
        &self,
        attempt: &Connecting,
        made: Result<Multiplexed, ConnectError>,
    ) -> Result<(), ConnectError> {
        let mut current = self.connecting.borrow_mut();
        let first = current.as_ref().is_some_and(|now| now.ptr_eq(attempt));
        if first {
            *current = None;
        }
        let made = made?;
        if first {
            self.multiplexed.borrow_mut().push(made);
        }
        Ok(())
    }

    async fn open_http1(self: Rc<Self>, limit: Duration) -> Result<IdleHttp1, ConnectError> {
        let limits = self.connections.limits();
        let builder = self.http1_builder(&limits);
        let (stream, open) = self.open(self.reserve().await?, false, limit).await?;
        let owes = Owes::default();
        let (sender, task) = builder
            .handshake(TokioIo::new(ResetOnClose::new(stream, owes.clone())))
            .await
            .map_err(handshake_failed)?;
        run(task, open);
        Ok(IdleHttp1 { sender, owes })
    }

    pub(super) async fn open_http2(
        &self,
        open: Open,
        limit: Duration,
    ) -> Result<Multiplexed, ConnectError> {
        let limits = self.connections.limits();
        let (stream, open) = self.open(open, true, limit).await?;
        // Share the guard that counts this connection with hyper's executor. hyper moves the socket
        // into a task of its own, so the socket may stay open after this task has ended.
        let open = Rc::new(open);
        let line = Rc::new(Http2State::new(&open));
        let (sender, task) = http2::Builder::new(Holding(open.clone()))
            .initial_stream_window_size(H2_STREAM_WINDOW)
            .initial_connection_window_size(H2_BACKEND_WINDOW)
            .max_header_list_size(response_list_bytes(&limits))
            .max_send_buf_size(H2_SEND_BUFFER)
            .handshake(TokioIo::new(FrameLimited::new(
                stream,
                line.received.clone(),
            )))
            .await
            .map_err(handshake_failed)?;
        line.drive(task);
        let driven = line.clone();
        run(poll_fn(move |cx| driven.poll(cx)), open);
        Ok(Multiplexed::new(sender, line, &limits))
    }

    /// Counts a new connection against the connection limits, and makes room for it if necessary.
    async fn reserve(self: &Rc<Self>) -> Result<Open, ConnectError> {
        let counted = self.count().await?;
        let mut slot = self.count_at_address();
        if slot.is_none() && self.evict_one() {
            closed().await;
            slot = self.count_at_address();
        }
        Ok(self.reserved(counted, slot.ok_or(ConnectError::Limit)?))
    }

    /// Counts a new connection against the connection limits, unless one of them is reached.
    pub(super) fn reserve_if_free(self: &Rc<Self>) -> Option<Open> {
        let counted = self.connections.count(&self.of_backend)?;
        Some(self.reserved(counted, self.count_at_address()?))
    }

    fn count_at_address(&self) -> Option<TargetConnection> {
        let all = Dialing::of(&self.shared).max_connections.load(Relaxed);
        let part = self.connections.share.of(all);
        self.target.count(self.open.get(), part, all)
    }

    fn reserved(self: &Rc<Self>, counted: Counted, slot: TargetConnection) -> Open {
        self.open.update(|n| n + 1);
        Open {
            pool: self.clone(),
            _counted: counted,
            _place: slot,
            established: None,
        }
    }

    /// Opens the TCP or TLS connection that `open` has reserved.
    async fn open(
        &self,
        mut open: Open,
        http2: bool,
        limit: Duration,
    ) -> Result<(Stream, Open), ConnectError> {
        let began = Instant::now();
        let (stream, reached) = self.race(http2, limit).await?;
        open.established = Some(reached.established(clock::instant()));
        self.note_reached(reached);
        self.recovery.connected(began);
        Ok((stream, open))
    }

    /// Connects to the pool's address. While that address does not respond, other addresses of the
    /// same host name are tried in parallel. Also returns the address that was reached.
    async fn race(
        &self,
        http2: bool,
        limit: Duration,
    ) -> Result<(Stream, Arc<TargetAddress>), ConnectError> {
        let targets = self.shared.addresses.candidates(&self.target);
        let tls = Dialing::of(&self.shared).tls.load_full();
        let under_way = vec![Cell::new(false); targets.len()];
        let attempts = (0..targets.len()).map(async |nth| {
            let target = &targets[nth];
            if !target.may_connect() {
                let why = "DNS no longer lists the address, which may belong to another server";
                return Err(DialError::Refused(Rc::new(io::Error::other(why))).into());
            }
            under_way[nth].set(true);
            let endpoint = &target.endpoint;
            let round_trip = &self.shared.round_trip;
            let dialled = dial(endpoint, target.address, tls.as_deref(), http2, round_trip).await;
            under_way[nth].set(false);
            match dialled {
                Ok(stream) => Ok((nth, stream)),
                Err(error) if error.is_ours() => Err(ConnectError::Limit),
                Err(error) => {
                    self.log_tls_error(&error);
                    self.count_unreachable(target);
                    Err(error.into())
                }
            }
        });
        let delay = ATTEMPT_DELAY.min(limit / targets.len() as u32);
        let raced = timeout(limit, race(attempts.collect(), delay))
            .await
            .unwrap_or(Err(None));
        // An address counts as unreachable if its connection attempt started before the successful
        // one and has still not completed.
        let lost = raced.as_ref().map_or(targets.len(), |(winner, _)| *winner);
        for nth in (0..lost).filter(|nth| under_way[*nth].get()) {
            self.count_unreachable(&targets[nth]);
        }
        raced
            .map(|(winner, stream)| (stream, targets[winner].clone()))
            .map_err(|error| error.unwrap_or(ConnectError::Timeout(limit)))
    }

    fn count_unreachable(&self, target: &Arc<TargetAddress>) {
        self.shared.addresses.refused(target);
        self.shared.count_failure(target);
    }

    /// Counts a new backend connection towards this core's connection limit. If the limit is
    /// reached, first tries to make room by closing an idle connection or aborting the request of a
    /// stalled client.
    async fn count(&self) -> Result<Counted, ConnectError> {
        if let Some(counted) = self.connections.count(&self.of_backend) {
            return Ok(counted);
        }
        if self.connections.make_room(self) {
            closed().await;
        }
        let counted = self.connections.count(&self.of_backend);
        counted.ok_or(ConnectError::Limit)
    }

    fn evict_one(&self) -> bool {
        let this = |pool: &Self| std::ptr::eq(pool, self);
        self.connections
            .evict_one(&self.search, Wanted::Connection, this)
    }

    /// Logs `error` if it is a TLS error. Each connection pool logs at most once per `LOG_EVERY`,
    /// so that a failing endpoint does not flood the log.
    fn log_tls_error(&self, error: &DialError) {
        let due = |logged: Instant| logged.elapsed() >= LOG_EVERY;
        if let DialError::Tls(why) = error
            && self.tls_logged.get().is_none_or(due)
        {
            self.tls_logged.set(Some(Instant::now()));
            tracing::warn!(endpoint = %self.endpoint(), %why, "TLS connection to an endpoint failed");
        }
    }
}

/// Creates an HTTP/1 connection builder whose buffers fit any response headers within the limits.
/// The exact limits (`Connections::header_limits`) are checked separately.
pub(crate) fn http1_builder(limits: &UpstreamLimits) -> http1::Builder {
    let mut builder = http1::Builder::new();
    let header = response_buffer_bytes(limits);
    builder
        .max_header_size(header)
        .max_buf_size(header.max(MAX_BUFFER_BYTES));
    if let Some(count) = crate::limits::custom_header_count(limits.max_headers) {
        builder.max_headers(count);
    }
    builder
}

fn handshake_failed(error: hyper::Error) -> ConnectError {
    ConnectError::Handshake(Rc::new(error))
}

async fn within<T>(
    limit: Duration,
    work: impl Future<Output = Result<T, ConnectError>>,
) -> Result<T, ConnectError> {
    let done = timeout(limit, work).await;
    done.unwrap_or(Err(ConnectError::Timeout(limit)))
}
