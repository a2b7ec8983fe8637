//! Describes each response that a client got, for the statistics by route and for rollouts.

use std::time::{Duration, Instant};

use fleet_rules::{
    FailureKind, Timestamp,
    rollout::{Effect, Outcome, RequestGroup, ResponseClass},
    traffic::{Attempt, End, Method},
};

use crate::admit::samples::{Samples, Weighted};

/// One core's buffer. The alignment keeps the buffers of two cores out of one cache line.
#[derive(Debug, Default)]
#[repr(align(128))]
pub(crate) struct FinishedBuffer(pub(crate) Samples<Finished>);

/// What is known about a request when it arrives, apart from its route and its client.
#[derive(Debug, Clone, Copy, Default)]
pub struct Asked {
    /// The request's method.
    pub method: Method,
    /// The hash of the request's method and path, without identifiers.
    pub url: u64,
    /// If the request opens a WebSocket, the status code that accepts it.
    pub websocket_status: Option<u16>,
}

/// Who made a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Responder {
    /// A backend, for this request or earlier for the cache.
    Backend,
    /// The agent, because of the given setting in the fleet file or for another reason.
    Agent(Option<Effect>),
}

/// A request, and the response that its client got.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Finished {
    pub(crate) route: u64,
    pub(crate) client: u64,
    pub(crate) asked: Asked,
    pub(crate) started: Instant,
    /// The wait for the response headers, in microseconds.
    pub(crate) waited_us: u32,
    /// The response's status code, or 0 if the client left before the response.
    pub(crate) status: u16,
    pub(crate) class: ResponseClass,
    pub(crate) responder: Responder,
    pub(crate) weight: u32,
}

impl Weighted for Finished {
    fn weight(&mut self) -> &mut u32 {
        &mut self.weight
    }
}

impl Finished {
    /// Returns the request as the statistics by route count it.
    pub(crate) fn response(&self, began: Timestamp, at: Timestamp) -> Attempt {
        let is_timeout = self.responder == Responder::Agent(Some(Effect::Timeout));
        let end = match self.class {
            _ if self.status == 0 => End::Abandoned,
            ResponseClass::Served => End::Served,
            ResponseClass::Refused => End::Refused,
            ResponseClass::Failed if is_timeout => End::Failed(FailureKind::Timeout),
            ResponseClass::Failed => End::Failed(FailureKind::Http5xx),
            _ => End::ClientError,
        };
        Attempt {
            endpoint: 0,
            route: self.route,
            method: self.asked.method,
            status: self.status,
            end,
            began,
            at,
            latency: (self.responder == Responder::Backend)
                .then(|| Duration::from_micros(self.waited_us.into())),
            slow: false,
            was_overdue: false,
            url: self.asked.url,
            client: self.client,
        }
    }

    /// Returns the request's part of its route and its outcome, as a rollout compares them.
    pub(crate) fn outcome(&self) -> (u8, Outcome) {
        let expected = self.asked.websocket_status;
        let outcome = match (self.responder, self.class) {
            (Responder::Agent(Some(effect)), _) => Outcome::Own(effect),
            (_, ResponseClass::Served) => match self.status {
                300..=303 | 307 | 308 => Outcome::Redirected,
                status if expected.is_some_and(|accepts| status != accepts) => Outcome::ClientError,
                _ => Outcome::Served,
            },
            (_, ResponseClass::Failed) => Outcome::Failed,
            (_, ResponseClass::Refused) => Outcome::Rejected,
            _ => Outcome::ClientError,
        };
        match expected {
            Some(_) => (RequestGroup::WEBSOCKETS, outcome),
            None => (RequestGroup::part_of(self.asked.url), outcome),
        }
    }
}
