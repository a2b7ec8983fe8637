//! Tracks what a client connection is doing: idle, receiving headers, handling a request, or
//! blocked because the client is not reading.
//!
//! Reads and writes only update this state. One timer per connection checks the timeouts, so
//! requests never have to set timers.

use std::{
    cell::{Cell, OnceCell, RefCell},
    rc::Rc,
    sync::Arc,
    task::Waker,
    time::Duration,
};

use agent_core::dice::unit;
use fleet_config::HostLimits;
use http::Method;
use tokio::time::Instant;

use crate::{
    config::host::Host,
    serve::{idle::LAST_REQUEST, interim::Interim, refused::Refused, tunnel::Tunnel},
};

/// The method of the placeholder request that hyper receives instead of a rejected one. The
/// placeholder makes hyper send the error in order, after the responses to earlier requests.
pub(crate) const REFUSED: &str = "REFUSED";

/// The assumed minimum size of an HTTP/2 DATA frame, in bytes. It is used to estimate how many
/// frames a large response chunk is split into, because the flood protection must allow the client
/// two window updates per frame. The real size varies: h2 splits data at 16 KiB, or earlier if the
/// client's flow-control window is smaller.
const FRAME_BYTES: usize = 4 << 10;

/// The minimum number of bytes that a connection must send or receive within the body timeout. A
/// slower connection counts as stalled.
pub(crate) const LEAST_PROGRESS: usize = 1 << 10;

/// The minimum idle time after which an HTTP/1 connection frees its request buffers. A random delay
/// of up to the same length is added.
pub(crate) const REST_AFTER: Duration = Duration::from_secs(2);

// During a shutdown, an idle connection is closed after `LAST_REQUEST`. That must not be later than
// `REST_AFTER`, when the connection frees its buffers, because this module stops checking the
// connection's timeouts at that point.
const _: () = assert!(LAST_REQUEST.as_millis() <= REST_AFTER.as_millis());

/// The lower bound on the interval between routine timeout checks, so that a very short configured
/// timeout does not make every connection wake up constantly.
const CHECK_AT_LEAST_EVERY: Duration = Duration::from_secs(1);

/// The current state of a client connection, and the time when that state began.
#[derive(Debug)]
pub(crate) struct Activity {
    http2: bool,
    host: Arc<Host>,
    crowd: RequestLimit,
    requests: Cell<u32>,
    /// The number of requests whose response is complete.
    answered: Cell<u64>,
    /// The task to wake when the next response on this connection is complete, so that input held
    /// back behind that response can be processed.
    behind: RefCell<Option<Waker>>,
    /// Whether an HTTP/1 connection is still waiting for the headers of its first request.
    in_header: Cell<bool>,
    /// Whether a request's headers have been partly received.
    half_a_header: Cell<bool>,
    /// Whether a request's headers are complete, but are not passed to hyper yet because the agent
    /// is waiting for the request's small body to arrive too.
    small_body: Cell<bool>,
    /// Whether a request body is still being received.
    in_body: Cell<bool>,
    /// Whether hyper may be buffering body data that the backend has not read yet.
    holds_body: Cell<bool>,
    /// Whether the socket should check that the client is still connected. This is set while a
    /// request that had to wait has not been fully forwarded, so that the request is cancelled if
    /// its client has disconnected.
    pub(super) wants_close_check: Cell<bool>,
    since: Cell<Instant>,
    rest_after: Duration,
    writing: Writing,
    /// The result of the last poll of a response body: whether the body had data for the client.
    /// `None` if no body was polled.
    turn: Cell<Option<bool>>,
    /// The number of response frames sent since the last call to `take_progress`.
    progress: Cell<u32>,
    /// The sender of interim (1xx) responses. Only HTTP/2 connections have one.
    pub(crate) interim: Option<Rc<Interim>>,
    ending: Ending,
    /// The backend connection to tunnel to once the 101 response has been sent.
    tunnel: RefCell<Option<Box<Tunnel>>>,
}

/// The limit on the number of concurrent requests on one core.
#[derive(Debug, Default)]
pub(crate) struct RequestLimit {
    running: Rc<Cell<u32>>,
    /// The maximum number of concurrent requests. A new request is already included in the count
    /// that is compared with this limit.
    most: u32,
}

impl RequestLimit {
    pub(crate) fn new(running: Rc<Cell<u32>>, most: u32) -> Self {
        Self { running, most }
    }
}

/// Tracks how long writes have been blocked, to detect a client that does not read its response.
#[derive(Debug, Default)]
struct Writing {
    /// The time when writes became blocked, or `None` if they are not blocked.
    stuck_since: Cell<Option<Instant>>,
    /// The total time for which writes to the client were blocked, not counting the current blocked
    /// period. It counts against the write timeout, and is reset each time the client has read
    /// another [`LEAST_PROGRESS`] bytes.
    stuck_for: Cell<Duration>,
    taken: Cell<usize>,
    /// Whether a TLS flush is currently blocked.
    in_flush: Cell<bool>,
}

/// Flags that record why a client connection accepts no more requests, such as a rejected request
/// or a protocol switch.
#[derive(Debug, Default)]
struct Ending {
    refused: OnceCell<Box<Refused>>,
    ended: Cell<bool>,
    close_after_answer: Cell<bool>,
    switched: Cell<bool>,
    dead: Cell<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Health {
    /// No timeout has expired. Check again at the given time.
    Fine(Instant),
    /// The connection has been idle long enough to free its buffers. Its keep-alive timeout expires
    /// at the given time.
    Resting(Instant),
    /// The keep-alive timeout expired without a new request.
    Idle,
    /// The client took too long to send the headers of an HTTP/1 request, or to send a small body
    /// that the agent waits for before handling the request.
    Late,
    /// The client stopped reading the response, or stalled while sending a body.
    Dead,
}

impl Activity {
    /// Creates the state of a connection that was accepted at `accepted`. For HTTP/1, the header
    /// timeout starts immediately. An HTTP/2 client may connect in advance, so its connection
    /// starts as idle.
    pub(crate) fn new(
        http2: bool,
        accepted: Instant,
        host: Arc<Host>,
        crowd: RequestLimit,
    ) -> Self {
        Self {
            http2,
            host,
            crowd,
            requests: Cell::new(0),
            answered: Cell::new(0),
            behind: RefCell::default(),
            in_header: Cell::new(!http2),
            half_a_header: Cell::new(false),
            small_body: Cell::new(false),
            in_body: Cell::new(false),
            holds_body: Cell::new(false),
            wants_close_check: Cell::new(false),
            since: Cell::new(accepted),
            rest_after: REST_AFTER,
            writing: Writing::default(),
            turn: Cell::new(None),
            progress: Cell::new(0),
            interim: http2.then(Rc::default),
            ending: Ending::default(),
            tunnel: RefCell::new(None),
        }
    }

    /// Recreates the activity state of an idle HTTP/1 connection that had freed its buffers.
    /// `since` is the time when the connection became idle.
    pub(crate) fn resumed(since: Instant, host: Arc<Host>, crowd: RequestLimit) -> Self {
        let activity = Self::new(false, since, host, crowd);
        activity.in_header.set(false);
        activity
    }

    /// Randomises how long this connection must be idle before it frees its buffers, because the
    /// allocator returns little memory to the system if thousands of connections free their buffers
    /// at once.
    pub(crate) fn rests_at_random(mut self, dice: u64) -> Self {
        self.rest_after = REST_AFTER.mul_f64(1.0 + unit(dice));
        self
    }

    pub(crate) fn check(&self, now: Instant) -> Health {
        let limits = &self.host.limits;
        let resting = self.requests.get() == 0;
        let (limit, over) = if self.small_body.get() {
            (limits.body_idle_timeout, Health::Late)
        } else if self.in_header.get() || self.half_a_header.get() {
            (limits.header_read_timeout, Health::Late)
        } else if (self.in_body.get() && !self.http2) || self.holds_body.get() {
            (limits.body_idle_timeout, Health::Dead)
        } else {
            (limits.keep_alive_timeout, Health::Idle)
        };
        let unread = self.writing.due(limits.body_idle_timeout);
        // While the client has not read all of a response, the write timeout applies instead of the
        // keep-alive timeout.
        let rests = resting && !(over == Health::Idle && unread.is_some());
        let due = rests.then(|| self.since.get() + limit);
        if unread.is_some_and(|due| due <= now) {
            self.ending.dead.set(true);
            return Health::Dead;
        }
        if due.is_some_and(|due| due <= now) {
            return over;
        }
        let idles = !self.http2 && over == Health::Idle && unread.is_none();
        let due = match (due, self.since.get() + self.rest_after) {
            (Some(due), rests_at) if idles => {
                if rests_at <= now {
                    return Health::Resting(due);
                } else {
                    Some(due.min(rests_at))
                }
            }
            (due, _) => due,
        };
        // A timeout that starts after this check cannot expire sooner than the shortest configured
        // timeout, so the next check can wait that long.
        let shortest = limits.header_read_timeout.min(limits.keep_alive_timeout);
        let shortest = shortest.min(limits.body_idle_timeout).min(REST_AFTER);
        let later = now + shortest.max(CHECK_AT_LEAST_EVERY);
        let next = [unread, due].into_iter().flatten().min();
        Health::Fine(next.map_or(later, |due| due.min(later)))
    }

    /// Returns whether the client's grace period for sending one last request has run out, during a
    /// graceful shutdown that began at `drain`. Over HTTP/1, the grace period starts only once the
    /// previous response has been written.
    pub(crate) fn last_request_is_late(&self, drain: Instant, now: Instant) -> bool {
        let is_written = self.rests() && self.writing.stuck_since.get().is_none();
        let is_idle = is_written && self.since.get() + LAST_REQUEST <= now;
        drain + LAST_REQUEST <= now && (self.http2 || is_idle)
    }

    /// Returns whether a new request would exceed the core's limit on concurrent requests.
    pub(crate) fn is_crowded(&self) -> bool {
        self.crowd.running.get() > self.crowd.most
    }

    pub(crate) fn is_http2(&self) -> bool {
        self.http2
    }

    /// Returns the time when the connection entered its current state.
    pub(crate) fn since(&self) -> Instant {
        self.since.get()
    }

    /// Returns whether the connection has no request in progress.
    pub(crate) fn rests(&self) -> bool {
        self.requests.get() == 0
    }

    /// Returns whether the most recently polled response body had data for the client, and clears
    /// that result. Returns `None` if no body was polled after the previous call.
    pub(crate) fn take_turn(&self) -> Option<bool> {
        self.turn.take()
    }

    /// Takes the backend connection to tunnel to, if the last request switched protocols.
    pub(crate) fn take_tunnel(&self) -> Option<Box<Tunnel>> {
        self.tunnel.take()
    }

    /// Returns the limits from the host file that apply to this connection.
    pub(crate) fn limits(&self) -> &HostLimits {
        &self.host.limits
    }

    /// Returns the number of response frames sent on this connection since the last call. The
    /// HTTP/2 flood protection uses this number to decide how many frames the client may send in
    /// return.
    pub(crate) fn take_progress(&self) -> u32 {
        self.progress.take()
    }

    /// Returns the number of requests whose response is complete.
    pub(crate) fn answered(&self) -> u64 {
        self.answered.get()
    }

    /// Registers `waker` to be woken when the next response on this connection is complete.
    pub(crate) fn wait_behind(&self, waker: &Waker) {
        *self.behind.borrow_mut() = Some(waker.clone());
    }

    /// Records whether a request's headers have been partly received.
    pub(crate) fn in_half_a_header(&self, half: bool) {
        let begins = !self.half_a_header.replace(half) && half;
        // Start the header timeout, except for the first HTTP/1 request, whose timeout started when
        // the connection was accepted.
        if begins && self.rests() && !self.in_header.get() {
            self.since.set(Instant::now());
        }
    }

    /// Records whether a request body is still incomplete. Called after data has been received.
    pub(crate) fn in_body(&self, body: bool) {
        self.in_body.set(body);
        if body && self.rests() {
            self.since.set(Instant::now());
        }
    }

    /// Records whether hyper may be buffering request body data.
    pub(crate) fn holds_body(&self, holds: bool) {
        self.holds_body.set(holds);
    }

    pub(crate) fn is_in_body(&self) -> bool {
        self.in_body.get()
    }

    /// Records whether the agent has a request's complete headers, but is waiting for its small
    /// body before passing the request to hyper.
    pub(crate) fn in_small_body(&self, small: bool) {
        self.small_body.set(small);
    }

    pub(crate) fn is_in_small_body(&self) -> bool {
        self.small_body.get()
    }

    /// Returns whether the connection is waiting for the rest of a request's headers or of a small
    /// body.
    pub(crate) fn waits_for_more(&self) -> bool {
        self.half_a_header.get() || self.small_body.get()
    }

    /// Records a write of `count` bytes to the client, or a blocked write if `count` is `None`.
    pub(crate) fn wrote(&self, count: Option<usize>) {
        let rest = count.is_some() && self.writing.stuck_since.get().is_some();
        if rest && self.rests() && !self.in_header.get() && !self.half_a_header.get() {
            // The client has now read the part of the last response that was blocked, so the
            // connection's idle time starts here.
            self.since.set(Instant::now());
        }
        self.writing.wrote(count);
    }

    /// Records a flush of the client's socket, so that time spent in a blocked flush counts against
    /// the write timeout. `stuck` says whether the flush was blocked.
    pub(crate) fn flushed(&self, stuck: bool) {
        self.writing.flushed(stuck);
    }

    /// Records why the next request on this connection is rejected before parsing. No input that
    /// follows the rejected request is passed to hyper.
    pub(crate) fn refuse(&self, refused: Refused) {
        // Keep only the connection's first rejection, because no input after the rejected request
        // is parsed.
        let _ = self.ending.refused.set(Box::new(refused));
        self.half_a_header.set(false);
    }

    pub(crate) fn has_refused(&self) -> bool {
        self.ending.refused.get().is_some()
    }

    /// Returns why a request was rejected before parsing, or `None` for an ordinary request. The
    /// agent gives hyper a placeholder in place of such a rejected request, and the placeholder is
    /// recognised by its `method`, `REFUSED`.
    pub(crate) fn refusal(&self, method: &Method) -> Option<&Refused> {
        let refused = self.ending.refused.get()?;
        (method.as_str() == REFUSED).then_some(refused)
    }

    /// Records that a request body is malformed, so that no more input is passed to hyper.
    pub(crate) fn end(&self) {
        self.ending.ended.set(true);
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.ending.ended.get()
    }

    /// Closes an HTTP/1 connection after the current request.
    pub(crate) fn close_after_answer(&self) {
        self.ending.close_after_answer.set(true);
    }

    pub(crate) fn closes_after_answer(&self) -> bool {
        !self.http2 && self.ending.close_after_answer.get()
    }

    /// Returns whether the client has been abandoned because it stopped reading.
    pub(crate) fn is_dead(&self) -> bool {
        self.ending.dead.get()
    }

    /// Marks the client connection as dead, because the client has stopped reading from its tunnel
    /// (such as a WebSocket). Does nothing over HTTP/2, where the tunnel is only one stream and the
    /// connection may carry others.
    pub(crate) fn give_up(&self) {
        if !self.http2 {
            self.ending.dead.set(true);
        }
    }

    /// Records that the connection has switched from HTTP to another protocol.
    pub(crate) fn switch(&self) {
        self.ending.switched.set(true);
    }

    pub(crate) fn has_switched(&self) -> bool {
        self.ending.switched.get()
    }
}

impl Writing {
    /// Returns the time when the write timeout `limit` expires, or `None` if writes are not
    /// blocked.
    fn due(&self, limit: Duration) -> Option<Instant> {
        let since = self.stuck_since.get()?;
        Some(since + limit.saturating_sub(self.stuck_for.get()))
    }

    fn wrote(&self, count: Option<usize>) {
        match (count, self.stuck_since.get()) {
            (None, None) => self.stuck_since.set(Some(Instant::now())),
            (None, Some(_)) | (Some(0), _) => {}
            (Some(count), Some(since)) => {
                self.stuck_since.set(None);
                self.stuck_for.update(|all| all + since.elapsed());
                self.take(count);
            }
            (Some(count), None) if !self.stuck_for.get().is_zero() => self.take(count),
            (Some(_), None) => {}
        }
    }

    fn flushed(&self, stuck: bool) {
        let was_stuck = self.in_flush.replace(stuck);
        if stuck {
            self.wrote(None);
        } else if was_stuck && let Some(since) = self.stuck_since.take() {
            self.stuck_for.update(|all| all + since.elapsed());
        }
    }

    fn take(&self, count: usize) {
        self.taken.update(|taken| taken.saturating_add(count));
        if self.taken.get() >= LEAST_PROGRESS {
            self.taken.set(0);
            self.stuck_for.set(Duration::ZERO);
        }
    }
}

/// A guard that counts a request as in progress on its connection until the last byte of its
/// response.
#[derive(Debug)]
pub(crate) struct RunningRequest(Rc<Activity>);

impl RunningRequest {
    pub(crate) fn new(activity: &Rc<Activity>) -> Self {
        activity.requests.update(|n| n + 1);
        activity.crowd.running.update(|n| n + 1);
        activity.in_header.set(false);
        Self(activity.clone())
    }

    /// Returns a second guard, which counts one more request as in progress on the same connection
    /// until it is dropped.
    pub(crate) fn again(&self) -> Self {
        Self::new(&self.0)
    }

    /// Stores the tunnel to the backend (such as a WebSocket) that takes over the client connection
    /// once this request's response has been sent.
    pub(crate) fn ends_in(&self, tunnel: Box<Tunnel>) {
        *self.0.tunnel.borrow_mut() = Some(tunnel);
    }

    /// Returns the state of the request's connection.
    pub(crate) fn activity(&self) -> &Activity {
        &self.0
    }

    /// Adds the response headers, as one frame, to the connection's count of sent frames, which the
    /// HTTP/2 flood protection uses.
    pub(crate) fn answers(&self) {
        self.sends(1);
    }

    /// Adds `frames` to the connection's count of sent response frames. The HTTP/2 flood protection
    /// lets the client send more frames as this count grows.
    pub(crate) fn sends(&self, frames: u32) {
        self.0.progress.update(|n| n.saturating_add(frames));
    }

    /// Records whether a poll of the response body produced data, and counts the estimated number
    /// of frames needed to send that data. `piece` is the number of bytes produced, or `None` if no
    /// data was ready.
    pub(crate) fn polled(&self, piece: Option<usize>) {
        self.0.turn.set(Some(piece.is_some()));
        if let Some(bytes) = piece {
            self.sends(1 + (bytes / FRAME_BYTES) as u32);
        }
    }
}

impl Drop for RunningRequest {
    fn drop(&mut self) {
        self.0.requests.update(|n| n - 1);
        self.0.crowd.running.update(|n| n - 1);
        self.0.answered.update(|n| n + 1);
        self.0.since.set(Instant::now());
        if let Some(waker) = self.0.behind.take() {
            waker.wake();
        }
    }
}

#[cfg(test)]
mod tests;
