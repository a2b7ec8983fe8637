//! Decides whether a response body that is cut off while it is silent counts as a failure.
//!
//! The body counts if [such bodies normally end quickly](agent_core::admit::latency::bodies),
//! whether a timeout or the client cuts it off. Only the time in which the agent waits for the
//! backend counts, so a client that reads slowly makes no body look silent.

use std::{
    task::{Context, Waker},
    time::Duration,
};

use agent_core::admit::latency::overdue::NOTICED;
use fleet_rules::shed::ShedKey;
use http::{HeaderMap, header::CONTENT_TYPE};

use super::{Relay, Source, streamed::Streamed};
use crate::backend::deliver::poll_first;

/// The declared length up to which a body is expected to end quickly without any history. A backend
/// that knows the length of a small body normally has that body ready.
const SMALL: u64 = 1 << 20;

/// What is needed to judge the silence of one body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Silence {
    /// The hash of the request's URL. Unless the body is small, it includes the media type.
    kind: u64,
    is_small: bool,
    /// The wait for body data from which the body is no longer quick.
    long_from: Duration,
}

impl Silence {
    /// Describes a body with the declared `length`. `total` is the timeout that ends it, if any.
    pub(crate) fn of(
        url: u64,
        headers: &HeaderMap,
        length: Option<u64>,
        total: Option<Duration>,
    ) -> Self {
        let is_small = length.is_some_and(|length| length <= SMALL);
        let media_type = || {
            let value = headers.get(CONTENT_TYPE);
            let value = value.and_then(|value| value.as_bytes().split(|b| *b == b';').next());
            ShedKey::of(value.unwrap_or_default()).bits()
        };
        Self {
            kind: if is_small { url } else { !url ^ media_type() },
            is_small,
            long_from: total.map_or(NOTICED, |total| NOTICED.min(total / 2)),
        }
    }
}

impl Relay {
    /// Learns from a body that has just delivered a frame or, if `has_ended`, its end.
    pub(super) fn learn_pace(&mut self, has_ended: bool) {
        let Some((silence, exchange)) = self.patience.silence.zip(self.exchange.as_ref()) else {
            return;
        };
        let bodies = exchange.shared().streams().bodies();
        if self.patience.watchdog.waited() >= silence.long_from {
            bodies.took_long(silence.kind);
            self.patience.silence = None;
        } else if has_ended {
            bodies.ended_quickly(silence.kind, !silence.is_small);
        }
    }

    /// Judges a body that is being cut off, and returns whether the backend has stalled.
    pub(super) fn has_stalled(&mut self) -> bool {
        let (Some(silence), Some(exchange), Source::Backend(body)) =
            (self.patience.silence.take(), &self.exchange, &mut self.body)
        else {
            return false;
        };
        // A stream that still awaits its first byte counts as overdue instead.
        let is_silent = self.patience.watchdog.silent_for() >= silence.long_from
            && self.first.is_none()
            && !self.streamed.as_ref().is_some_and(Streamed::is_awaited)
            && poll_first(body, &mut Context::from_waker(Waker::noop())).is_pending();
        if !is_silent {
            return false;
        }
        let bodies = exchange.shared().streams().bodies();
        let are_quick = bodies.are_quick(silence.kind);
        bodies.stalled(silence.kind);
        are_quick.unwrap_or(silence.is_small)
    }
}
