//! Keeps a request's body while it is sent, for a retry: the bytes themselves, without copies,
//! up to [`MAX_KEPT_BYTES`], or on a route with `repeatable` up to [`MAX_LARGE_BYTES`].
//!
//! One attempt reads it at a time. The connection of a failed attempt may live a moment longer,
//! so attempts are numbered and only the newest gets data.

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

/// Most of a request's body that is kept.
const MAX_KEPT_BYTES: usize = 64 << 10;

/// Most of a large one, such as the prompt of a language model.
const MAX_LARGE_BYTES: usize = 1 << 20;

/// The budget of one core, for what large bodies have beyond [`MAX_KEPT_BYTES`] and for bodies that the fleet file
/// does not ask to keep.
const BUDGET_BYTES: usize = 32 << 20;

/// A piece counts as at least so many bytes, as each has overhead however small it is.
const PIECE_BYTES: usize = 256;

thread_local! {
    /// The part of [`BUDGET_BYTES`] that is in use.
    static CHARGED_BYTES: Cell<usize> = const { Cell::new(0) };
}

/// Why a body is kept, which decides how much memory it may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Retention {
    /// An HTTP/2 server may leave the request unprocessed.
    Http2,
    /// The service has `retry:`.
    Retry,
    /// The route has `repeatable`.
    RepeatableRoute,
}

impl Retention {
    /// The bytes that a body of this size takes from the core's budget, of which other bodies have `others`; `None`: the
    /// body cannot be kept. Bodies that the fleet file does not ask to keep leave half of the budget to large ones.
    fn charge(self, size: usize, others: usize) -> Option<usize> {
        let (uncharged, largest, budget) = match self {
            Self::Http2 => (0, MAX_KEPT_BYTES, BUDGET_BYTES / 2),
            Self::Retry => (MAX_KEPT_BYTES, MAX_KEPT_BYTES, 0),
            Self::RepeatableRoute => (MAX_KEPT_BYTES, MAX_LARGE_BYTES, BUDGET_BYTES),
        };
        let charge = size.saturating_sub(uncharged);
        (size <= largest && charge <= budget.saturating_sub(others)).then_some(charge)
    }
}

/// A body that several attempts read one after the other.
#[derive(Debug)]
pub(crate) struct ReplayBody(RefCell<Inner>);

#[derive(Debug)]
struct Inner {
    /// The rest of the client's body; `None` at its end.
    rest: Option<ClientBody>,
    /// Bytes that the client may send in all.
    max_bytes: u64,
    bytes: Vec<Bytes>,
    size: usize,
    retention: Retention,
    /// Its part of `CHARGED_BYTES`.
    charged: usize,
    trailers: Option<HeaderMap>,
    /// It exceeds the limit and cannot be sent again.
    lost: bool,
    /// Number of the attempt that reads it.
    attempt: u32,
}

/// One attempt's position in a kept body.
#[derive(Debug)]
pub(crate) struct Cursor {
    kept: Rc<ReplayBody>,
    attempt: u32,
    /// How many of the kept pieces it has.
    pieces: u32,
    /// Bytes in the pieces that it has.
    read: u32,
    has_trailers: bool,
}

impl Cursor {
    /// Starts with an unread body.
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

    /// The cursor for another attempt, which begins with [`Self::restart`].
    pub(crate) fn another(&self) -> Self {
        Self::at_start(self.kept.clone(), self.attempt + 1)
    }

    /// Bytes that the client may send in all.
    pub(crate) fn max_bytes(&self) -> u64 {
        self.kept.0.borrow().max_bytes
    }

    /// Takes over from the attempt before.
    pub(crate) fn restart(&self) {
        self.kept.0.borrow_mut().attempt = self.attempt;
    }

    /// Everything that was sent is still there.
    pub(crate) fn is_whole(&self) -> bool {
        !self.kept.0.borrow().lost
    }

    /// The next piece: one that was kept, else one from the client.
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
                // Pieces need not be kept when no other attempt can follow.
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

    /// Nothing more will come.
    pub(crate) fn is_end(&self) -> bool {
        let inner = self.kept.0.borrow();
        let replayed = self.pieces as usize == inner.bytes.len();
        let trailers_replayed = self.has_trailers || inner.trailers.is_none();
        let ended = inner.rest.as_ref().is_none_or(ClientBody::is_end_stream);
        replayed && trailers_replayed && ended
    }

    /// The size of the rest.
    pub(crate) fn size_hint(&self) -> SizeHint {
        let inner = self.kept.0.borrow();
        let kept = (inner.size as u64).saturating_sub(u64::from(self.read));
        match &inner.rest {
            // Trailers do not go with a length.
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
            (Retention::Http2, MAX_KEPT_BYTES, 0, Some(MAX_KEPT_BYTES)),
            (Retention::Http2, MAX_KEPT_BYTES + 1, 0, None),
            (Retention::Http2, 300, half - 300, Some(300)),
            (Retention::Http2, 300, half - 299, None),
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
