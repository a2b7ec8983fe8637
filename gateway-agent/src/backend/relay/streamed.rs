//! Measures a streamed response without delaying it: how long its first body byte takes, and for
//! how long it then keeps the backend busy. Both count only for kinds of stream that are
//! [known to be work](agent_core::admit::latency::streams).
//!
//! The timers run in a task of their own, because a client that does not read also stops the body
//! from being polled, and must not make the backend look slow. A quick response whose first byte
//! arrives with its headers needs no task.

use std::{
    cell::RefCell,
    future::poll_fn,
    rc::{Rc, Weak},
    task::{Context, Poll, Waker, ready},
    time::Duration,
};

use agent_core::admit::{
    backpressure::StreamSlot,
    latency::{overdue::NOTICED, streams::StreamKind},
};
use http::HeaderMap;
use tokio::{
    task::{JoinHandle, spawn_local},
    time::{Instant, sleep, timeout_at},
};

use super::{Relay, SharedRelay, Source};
use crate::backend::{
    deliver::{Measure, NextFrame, poll_first},
    header_timeout::{GRACE, LATE},
};

/// The age at which a stream counts as a subscription, whatever its kind.
const LONGEST_WORK: Duration = Duration::from_secs(60);

/// A pause that is too short to mean anything, such as the gap between two writes of a server.
const MOMENT: Duration = Duration::from_millis(100);

/// How often a stream that occupies a concurrency slot must show progress to keep the slot.
const PROGRESS_EVERY: Duration = Duration::from_secs(2);

/// The measurements of one streamed response.
#[derive(Debug)]
pub(super) struct Streamed {
    relay: Weak<RefCell<Relay>>,
    kind: StreamKind,
    phase: Phase,
    times_first_byte: bool,
    header_at: Instant,
    /// How long the request waited for the response headers.
    header_wait: Duration,
    /// How long the request waited for the first body byte, once that has arrived.
    first_byte: Option<Duration>,
    /// The part of the wait for the body that preceded its first byte.
    silence: Duration,
    slot: Option<StreamSlot>,
    task: Option<Task>,
}

#[derive(Debug)]
enum Phase {
    /// The request still counts as waiting for the backend. The task reads the first frame, and
    /// then wakes the client's side of the relay.
    Awaited(Option<Waker>),
    /// The stream was silent and may be a subscription, so its latency is unknown.
    Silent,
    Begun,
}

/// A task that is cancelled when this handle is dropped.
#[derive(Debug)]
struct Task(JoinHandle<()>);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// Starts to measure a response whose `headers` have just arrived, after `header_wait`.
pub(crate) fn measure(
    relay: &SharedRelay,
    measure: Measure,
    headers: &HeaderMap,
    header_wait: Duration,
) {
    let this = &mut *relay.borrow_mut();
    let Some(permit) = this.exchange.as_mut().and_then(|e| e.permit()) else {
        return;
    };
    let kind = permit.stream_kind(headers);
    let times_first_byte = measure == Measure::FirstByte;
    let is_work = times_first_byte && permit.shard.shared.streams().is_work(kind);
    let header_at = Instant::now();
    this.streamed = Some(Streamed {
        relay: Rc::downgrade(relay),
        kind,
        phase: if times_first_byte {
            Phase::Awaited(None)
        } else {
            Phase::Begun
        },
        times_first_byte,
        header_at,
        header_wait,
        first_byte: None,
        silence: Duration::ZERO,
        slot: None,
        task: None,
    });
    let mut cx = Context::from_waker(Waker::noop());
    if times_first_byte
        && this.read_first(&mut cx).is_pending()
        && let Some(streamed) = &mut this.streamed
    {
        let watch = await_first_byte(Rc::downgrade(relay), header_at, is_work);
        streamed.task = Some(Task(spawn_local(watch)));
    }
}

/// Reads the first frame of a body, and reports the request as overdue if that takes too long.
async fn await_first_byte(relay: Weak<RefCell<Relay>>, header_at: Instant, is_work: bool) {
    let mut next = Some(header_at + MOMENT);
    while let Some(due) = next {
        let first = poll_fn(|cx| {
            let Some(relay) = relay.upgrade() else {
                return Poll::Ready(());
            };
            let mut relay = relay.borrow_mut();
            if due.elapsed() >= LATE
                && let Some(permit) = relay.exchange.as_mut().and_then(|e| e.permit())
            {
                permit.untimed();
            }
            relay.read_first(cx)
        });
        next = match timeout_at(due, first).await {
            Ok(()) => None,
            // The agent was suspended, so the first byte may have arrived without being read.
            Err(_) if is_work && due.elapsed() >= LATE => Some(Instant::now() + GRACE),
            Err(_) => relay
                .upgrade()
                .and_then(|relay| relay.borrow_mut().check_silence(is_work)),
        };
    }
}

/// Releases a stream's concurrency slot once the stream is idle or old, or waits for its client.
async fn watch_progress(relay: Weak<RefCell<Relay>>, mut waited: Duration) {
    loop {
        sleep(PROGRESS_EVERY).await;
        let Some(relay) = relay.upgrade() else { return };
        let relay = &mut *relay.borrow_mut();
        let Some(streamed) = &mut relay.streamed else {
            return;
        };
        // This total grows only when data arrives that the agent had to wait for.
        let before = std::mem::replace(&mut waited, relay.patience.watchdog.waited());
        if waited < before + MOMENT || streamed.header_at.elapsed() >= LONGEST_WORK {
            streamed.slot = None;
            return;
        }
    }
}

impl Streamed {
    /// Returns whether the task is reading the body. If so, `cx` is woken when the task stops.
    pub(super) fn is_watched(&mut self, cx: &Context<'_>) -> bool {
        let Phase::Awaited(waker) = &mut self.phase else {
            return false;
        };
        *waker = Some(cx.waker().clone());
        true
    }

    /// Returns whether the request still counts as waiting for the backend.
    pub(super) fn is_awaited(&self) -> bool {
        matches!(self.phase, Phase::Awaited(_))
    }

    /// Returns whether the stream sent nothing for a while after its headers.
    pub(super) fn was_silent(&self) -> bool {
        matches!(self.phase, Phase::Silent)
    }

    fn enter(&mut self, phase: Phase) {
        if let Phase::Awaited(Some(waker)) = std::mem::replace(&mut self.phase, phase) {
            waker.wake();
        }
    }

    fn waited(&self) -> Duration {
        self.header_wait + self.header_at.elapsed()
    }
}

impl Relay {
    /// Reads the first frame ahead of the client, which ends the request's wait for the backend.
    fn read_first(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if let (Source::Backend(body), Some(streamed), Some(exchange)) =
            (&mut self.body, &mut self.streamed, &mut self.exchange)
        {
            let first = ready!(poll_first(body, cx));
            if !matches!(first, Some(Err(_))) {
                exchange.began(streamed.waited(), Instant::now());
            } else if let Some(permit) = exchange.permit() {
                permit.waited_for(streamed.waited());
            }
            self.first = Some(first);
            streamed.enter(Phase::Begun);
        }
        Poll::Ready(())
    }

    /// Checks a stream that has sent no body yet. Returns the time of the next check, or `None` if
    /// the request has stopped counting as waiting for the backend.
    fn check_silence(&mut self, is_work: bool) -> Option<Instant> {
        let streamed = self.streamed.as_mut()?;
        let exchange = self.exchange.as_mut()?;
        let permit = exchange.permit()?;
        if is_work {
            let now = Instant::now();
            let end = streamed.header_at + LONGEST_WORK;
            if now < end {
                let waited = streamed.waited();
                let next = if waited < NOTICED {
                    Some(NOTICED)
                } else {
                    permit.owed_for(waited)
                };
                return Some(next.map_or(end, |next| end.min(now + next.saturating_sub(waited))));
            }
            permit.shard.shared.streams().stayed_silent(streamed.kind);
        }
        permit.give_back_slot();
        exchange.began(streamed.header_wait, streamed.header_at);
        streamed.enter(Phase::Silent);
        None
    }

    /// Notes the first body byte, from which a long piece of work occupies a concurrency slot.
    pub(super) fn note_frame(&mut self, next: &NextFrame) {
        if let Some(streamed) = self.streamed.as_mut().filter(|s| s.first_byte.is_none())
            && matches!(next, Some(Ok(frame)) if frame.is_data())
            && let Some(permit) = self.exchange.as_mut().and_then(|e| e.permit())
        {
            streamed.first_byte = Some(streamed.waited());
            streamed.silence = self.patience.watchdog.waited();
            // The wait for a first byte already shows the backend's queue. Counting such a stream to
            // its end as well makes the limit too high, and first bytes later.
            let streams = permit.shard.shared.streams();
            if !streamed.times_first_byte
                && !permit.is_long_poll()
                && streams.is_long_work(streamed.kind)
            {
                streamed.slot = Some(permit.stream_slot());
                let watch = watch_progress(streamed.relay.clone(), streamed.silence);
                streamed.task = Some(Task(spawn_local(watch)));
            }
        }
    }

    /// Learns from a stream that the backend has finished.
    pub(super) fn note_end(&mut self) {
        let permit = self.exchange.as_mut().and_then(|e| e.permit());
        let Some((streamed, permit)) = self.streamed.take().zip(permit) else {
            return;
        };
        let streams = permit.shard.shared.streams();
        let is_silent = streamed.was_silent();
        if streamed.first_byte.is_none() {
            streams.stayed_silent(streamed.kind);
        } else if streamed.header_at.elapsed() < LONGEST_WORK {
            let time = self
                .patience
                .watchdog
                .waited()
                .saturating_sub(streamed.silence);
            streams.finished(streamed.kind, time, streamed.times_first_byte);
        }
        // The latency of early headers must not enter the baseline. Once the kind is measured to its
        // first byte, all of its requests would look slow in comparison.
        if is_silent {
            match streamed
                .first_byte
                .filter(|_| streams.is_work(streamed.kind))
            {
                Some(latency) => permit.waited_for(latency),
                None => permit.untimed(),
            }
        }
    }

    /// Learns from a stream that its client has left.
    pub(super) fn note_drop(&self) {
        if let Some((streamed, exchange)) = self.streamed.as_ref().zip(self.exchange.as_ref())
&& matches!(streamed.phase, Phase::Silent) && streamed.first_byte.is_none()
// Clients that leave a kind of work show that the backend is overloaded instead.
&& !exchange.shared().streams().is_work(streamed.kind)
        {
            exchange.shared().streams().stayed_silent(streamed.kind);
        }
    }
}
