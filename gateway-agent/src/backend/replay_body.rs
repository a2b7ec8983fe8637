//! Buffers a request body while it is being sent, so that a retry can replay it. The chunks are
//! retained without copying, up to [`MAX_KEPT_BYTES`], or up to [`MAX_LARGE_BYTES`] on a route with
//! `repeatable`.
//!
//! Only one attempt reads the body at a time. The connection of a failed attempt may linger
//! briefly, so attempts are numbered and only the newest receives data.

use std::{
    cell::{Cell, RefCell},
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};

use crate::{backend::upload::UploadFault, serve::client_body::ClientBody};

/// The maximum number of bytes of a request body that are buffered for a retry.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// The maximum number of bytes buffered on a route with `repeatable`, whose bodies may be large,
/// such as prompts for a language model.
const MAX_LARGE_BYTES: usize = 1 << 20;

/// One core's memory budget for buffering request bodies for retries, in bytes. If the fleet file
/// enables retries for a request, only the part of its body beyond [`MAX_KEPT_BYTES`] counts
/// against the budget. A body counts in full if it is buffered by default.
const BUDGET_BYTES: usize = 32 << 20;

/// The minimum number of bytes that each buffered chunk of a request body counts towards the buffer
/// limits, because even a tiny chunk has memory overhead.
const PIECE_BYTES: usize = 256;

thread_local! {
    /// The number of bytes of the [`BUDGET_BYTES`] budget that this core is using.
    static CHARGED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// The reason for buffering a request body, which determines how much memory the body may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// The body is buffered without any setting, because the request may move or an HTTP/2
    /// backend may report that it did not process it.
    Default,
    /// The body is buffered because the service has a `retry:` section in the fleet file.
    Retry,
    /// The body is buffered because the route's `repeatable` setting declares that its requests are
    /// safe to send twice.
    RepeatableRoute,
}

impl Retention {
    /// Returns how many bytes a body of `size` bytes takes from the core's buffering budget, or
    /// `None` if the body cannot be buffered. `others` is the number of bytes that other bodies
    /// have taken.
    ///
    /// A body that is buffered by default must fit within the first half
    /// of the budget. The other half stays available for the large bodies of `repeatable` routes.
    fn charge(self, size: usize, others: usize) -> Option<usize> {
        let (uncharged, largest, budget) = match self {
            Self::Default => (0, MAX_KEPT_BYTES, BUDGET_BYTES / 2),
            Self::Retry => (MAX_KEPT_BYTES, MAX_KEPT_BYTES, 0),
            Self::RepeatableRoute => (MAX_KEPT_BYTES, MAX_LARGE_BYTES, BUDGET_BYTES),
        };
        let charge = size.saturating_sub(uncharged);
        (size <= largest && charge <= budget.saturating_sub(others)).then_some(charge)
    }
}

/// A request body that successive attempts can each read from the start.
#[derive(Debug)]
pub(crate) struct ReplayBody(RefCell<Inner>);

#[derive(Debug)]
struct Inner {
    /// The unread part of the client's body, or `None` once it has ended.
    rest: Option<ClientBody>,
    /// The largest request body that the client is allowed to send, in bytes.
    max_bytes: u64,
    bytes: Vec<Bytes>,
    size: usize,
    retention: Retention,
    /// The number of bytes that this body takes from the core's buffering budget. They are included
    /// in `CHARGED_BYTES`.
    charged: usize,
    trailers: Option<HeaderMap>,
    /// Whether the body can no longer be replayed, for example because it exceeded the buffer
    /// limit.
    lost: bool,
    /// The number of the newest attempt to send the request. Only that attempt may read the body,
    /// because a failed attempt's connection may linger.
    attempt: u32,
}

/// A read position in a buffered request body. Each attempt to send the request has its own, so
/// that a retry can read the body from the start.
#[derive(Debug)]
pub(crate) struct Cursor {
    kept: Rc<ReplayBody>,
    attempt: u32,
    /// The number of buffered chunks that this attempt has read.
    pieces: u32,
    /// The number of buffered bytes that this attempt has read.
    read: u32,
    has_trailers: bool,
}

impl Cursor {
    /// Starts buffering a request body that has not been read yet, and returns the cursor from
    /// which the first attempt to send the request reads it.
    pub(crate) fn new(body: ClientBody, max_bytes: u64, retention: Retention) -> Self {
        let inner = Inner {
            rest: Some(body),
            max_bytes,
            bytes: Vec::new(),
            size: 0,
            retention,
            charged: 0,
            trailers: None,
            lost: false,
            attempt: 0,
        };
        Self::at_start(Rc::new(ReplayBody(RefCell::new(inner))), 0)
    }

    fn at_start(kept: Rc<ReplayBody>, attempt: u32) -> Self {
        Self {
            kept,
            attempt,
            pieces: 0,
            read: 0,
            has_trailers: false,
        }
    }

    /// Creates a cursor at the start of the buffered request body, for a retry. Call
    /// [`Self::restart`] on the new cursor before reading.
    pub(crate) fn another(&self) -> Self {
        Self::at_start(self.kept.clone(), self.attempt + 1)
    }

    /// Returns the size of the largest request body that the client is allowed to send, in bytes.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.kept.0.borrow().max_bytes
    }

    /// Makes this cursor the only one that may read the request body, so that the previous attempt
    /// to send the request receives no more data.
    pub(crate) fn restart(&self) {
        self.kept.0.borrow_mut().attempt = self.attempt;
    }

    /// Returns whether everything read from the client so far is still buffered, so that the body
    /// can be replayed.
    pub(crate) fn is_whole(&self) -> bool {
        !self.kept.0.borrow().lost
    }

    /// Polls for the next frame, replaying buffered chunks before reading more from the client.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UploadFault>>> {
        let mut inner = self.kept.0.borrow_mut();
        if inner.attempt != self.attempt {
            return Poll::Ready(Some(Err(UploadFault::Superseded)));
        }
        if let Some(bytes) = inner.bytes.get(self.pieces as usize) {
            self.pieces += 1;
            self.read += bytes.len() as u32;
            return Poll::Ready(Some(Ok(Frame::data(bytes.clone()))));
        }
        let Some(rest) = &mut inner.rest else {
            let trailers = inner.trailers.clone().filter(|_| !self.has_trailers);
            self.has_trailers = true;
            return Poll::Ready(trailers.map(|trailers| Ok(Frame::trailers(trailers))));
        };
        let next = ready!(Pin::new(&mut *rest).poll_frame(cx));
        let ended = rest.is_end_stream();
        Poll::Ready(match next {
            None => {
                inner.rest = None;
                self.has_trailers = true;
                None
            }
            Some(Err(error)) => {
                inner.lost = true;
                Some(Err(UploadFault::of(&error)))
            }
            Some(Ok(frame)) => {
                // Stop buffering if no other cursor refers to this request body, because a retry
                // would need a cursor of its own.
                match Rc::strong_count(&self.kept) {
                    1 => inner.lose(),
                    _ => inner.keep(&frame),
                }
                self.pieces = inner.bytes.len() as u32;
                self.read = inner.size as u32;
                self.has_trailers = frame.is_trailers();
                if ended {
                    inner.rest = None;
                }
                Some(Ok(frame))
            }
        })
    }

    /// Returns whether this cursor has reached the end of the body, including any trailers.
    pub(crate) fn is_end(&self) -> bool {
        let inner = self.kept.0.borrow();
        let replayed = self.pieces as usize == inner.bytes.len();
        let trailers_replayed = self.has_trailers || inner.trailers.is_none();
        let ended = inner.rest.as_ref().is_none_or(ClientBody::is_end_stream);
        replayed && trailers_replayed && ended
    }

    /// Returns the size of the part of the body that this cursor has not read yet.
    pub(crate) fn size_hint(&self) -> SizeHint {
        let inner = self.kept.0.borrow();
        let kept = (inner.size as u64).saturating_sub(u64::from(self.read));
        match &inner.rest {
            // Report an unknown size, because a body with a `Content-Length` cannot carry trailers.
            None if inner.trailers.is_some() => SizeHint::default(),
            None => SizeHint::with_exact(kept),
            Some(rest) => {
                let hint = rest.size_hint();
                let mut sum = SizeHint::default();
                if let Some(upper) = hint.upper() {
                    sum.set_upper(upper + kept);
                }
                sum.set_lower(hint.lower() + kept);
                sum
            }
        }
    }
}

impl Inner {
    fn keep(&mut self, frame: &Frame<Bytes>) {
        if self.lost {
            return;
        }
        if let Some(bytes) = frame.data_ref() {
            self.size += bytes.len();
            self.bytes.push(bytes.clone());
        }
        self.trailers = frame.trailers_ref().cloned();
        let weight = self.size.max(self.bytes.len() * PIECE_BYTES);
        match self
            .retention
            .charge(weight, CHARGED_BYTES.get() - self.charged)
        {
            Some(bytes) => self.set_charged(bytes),
            None => self.lose(),
        }
    }

    fn lose(&mut self) {
        self.lost = true;
        self.size = 0;
        self.bytes = Vec::new();
        self.set_charged(0);
    }

    fn set_charged(&mut self, bytes: usize) {
        CHARGED_BYTES.set(CHARGED_BYTES.get() - self.charged + bytes);
        self.charged = bytes;
    }
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.set_charged(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_body_is_kept_within_its_own_limit_and_the_budget_of_its_core() {
        let half = BUDGET_BYTES / 2;
        for (retention, size, others, expected) in [
            (Retention::Default, MAX_KEPT_BYTES, 0, Some(MAX_KEPT_BYTES)),
            (Retention::Default, MAX_KEPT_BYTES + 1, 0, None),
            (Retention::Default, 300, half - 300, Some(300)),
            (Retention::Default, 300, half - 299, None),
            (Retention::Retry, MAX_KEPT_BYTES, BUDGET_BYTES, Some(0)),
            (Retention::Retry, MAX_KEPT_BYTES + 1, 0, None),
            (
                Retention::RepeatableRoute,
                MAX_KEPT_BYTES,
                BUDGET_BYTES,
                Some(0),
            ),
            (
                Retention::RepeatableRoute,
                MAX_KEPT_BYTES + 1,
                half,
                Some(1),
            ),
            (
                Retention::RepeatableRoute,
                MAX_KEPT_BYTES + 1,
                BUDGET_BYTES,
                None,
            ),
            (Retention::RepeatableRoute, MAX_LARGE_BYTES + 1, 0, None),
        ] {
            assert_eq!(
                retention.charge(size, others),
                expected,
                "{retention:?} {size} {others}"
            );
        }
    }
}
