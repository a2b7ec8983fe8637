//! Copies a response into the cache while it streams to the client. The response is stored only
//! when complete. The copy is discarded if the backend aborts or the client disconnects.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use response_cache::{
    flight::Leading,
    kept::ServiceCache,
    key::Key,
    store::{Charge, Charged, Generation, Head, Stored},
};

use crate::{backend::relay::Broken, request::body::Body};

/// A response that is being copied while it streams to the client, so that it can be stored in the
/// cache once it is complete.
#[derive(Debug)]
pub(crate) struct Fill {
    kept: Arc<ServiceCache>,
    key: Key,
    asked: Generation,
    head: Head,
    charge: Charge,
    /// A copy of the response body received so far. The bytes are copied because holding the
    /// original chunks would keep their whole read buffers alive, and the cache could not account
    /// for that memory.
    body: Charged,
    /// The number of further body bytes allowed before the response is too large to cache.
    left: usize,
    /// A handle that makes concurrent requests for the same URL wait for this response. Dropping
    /// the handle lets them continue.
    leading: Option<Leading>,
}

impl Fill {
    /// Starts collecting a response for the cache. `promised` is the body's declared length, if
    /// known. Returns `None` if the response is too large or the cache has no space.
    pub(crate) fn new(
        kept: &Arc<ServiceCache>,
        key: Key,
        asked: Generation,
        head: Head,
        promised: Option<u64>,
        leading: Option<Leading>,
    ) -> Option<Self> {
        let weight = head.weight();
        let left = usize::try_from(kept.max_bytes()).unwrap_or(usize::MAX);
        let left = left.checked_sub(weight)?;
        let promised = usize::try_from(promised.unwrap_or(0)).ok()?;
        if promised > left {
            return None;
        }
        let charge = Charge::of(&kept.store, weight)?;
        let body = Charged {
            charge: Charge::of(&kept.store, promised)?,
            bytes: Vec::with_capacity(promised),
        };
        Some(Self {
            kept: kept.clone(),
            key,
            asked,
            head,
            charge,
            body,
            left,
            leading,
        })
    }

    /// Appends `data` to the copy of the response body that is being collected for the cache.
    /// Returns `false` if the response no longer fits in the cache.
    fn add(&mut self, data: &[u8]) -> bool {
        let Some(left) = self.left.checked_sub(data.len()) else {
            return false;
        };
        let Charged { bytes, charge } = &mut self.body;
        let free = bytes.capacity() - bytes.len();
        if let Some(missing) = data.len().checked_sub(free).filter(|missing| *missing > 0) {
            let more = missing.max(bytes.capacity()).min(left + data.len());
            if !charge.grow(more) {
                return false;
            }
            bytes.reserve_exact(free + more);
        }
        bytes.extend_from_slice(data);
        self.left = left;
        true
    }

    /// Stores the completed response in the cache.
    fn keep(mut self) {
        let Charged { bytes, charge } = &mut self.body;
        let spare = bytes.capacity() - bytes.len();
        bytes.shrink_to_fit();
        charge.shrink(spare);
        let stored = Stored {
            head: self.head,
            body: if self.body.bytes.is_empty() {
                Bytes::new()
            } else {
                Bytes::from_owner(self.body)
            },
            kept: self.kept.clone(),
            _charge: self.charge,
        };
        if self
            .kept
            .store
            .insert(self.key, Arc::new(stored), self.asked)
        {
            self.kept.counts.stored();
        }
        drop(self.leading);
    }
}

/// A response body that is copied into the cache as it streams to the client.
#[derive(Debug)]
pub(crate) struct Tee {
    body: Body,
    fill: Option<Fill>,
}

impl Tee {
    /// Wraps a response `body` so that it is copied into `fill` as it streams to the client, and is
    /// stored in the cache once complete.
    pub(crate) fn body(body: Body, fill: Fill) -> Body {
        if body.is_end_stream() {
            fill.keep();
            return body;
        }
        let fill = Some(fill);
        Body::Tee(Box::new(Self { body, fill }))
    }

    pub(crate) fn poll_frame(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Broken>>> {
        let next = ready!(Pin::new(&mut self.body).poll_frame(cx));
        let mut fill = self.fill.take();
        match &next {
            None => {}
            // Discard the copy of the body if this frame holds trailers, because responses with
            // trailers are not cached.
            Some(Ok(frame)) => {
                let data = frame.data_ref();
                fill = fill.filter(|_| data.is_some());
                fill = fill.and_then(|mut fill| fill.add(data?).then_some(fill));
            }
            Some(Err(_)) => fill = None,
        }
        match fill {
            Some(fill) if next.is_none() || self.body.is_end_stream() => fill.keep(),
            other => self.fill = other,
        }
        Poll::Ready(next)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for Tee {
    /// Stores the response in the cache if its whole declared length was read. This must happen on
    /// drop, because hyper stops polling at that length and so never reaches the end of the body.
    fn drop(&mut self) {
        if self.body.size_hint().exact() == Some(0)
            && let Some(fill) = self.fill.take()
        {
            fill.keep();
        }
    }
}
