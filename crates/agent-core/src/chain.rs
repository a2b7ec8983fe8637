//! Follows a request through a chain of services that call each other through agents.
//!
//! An agent writes a request's priority and shed key into its [`baggage`], and the service copies that
//! header to the calls that it makes. The baggage also names the service, so the next agent can count
//! who waits for whom (`calls`).

pub mod baggage;
pub(crate) mod calls;
pub(crate) mod groups;

use std::{
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Instant,
};

use fleet_rules::OutcomeClass;
use http::Response;
use rampmeter_api::convert::attempts::service_tag;

use self::baggage::Member;
use crate::{
    admit::{
        gate::CoreGate,
        service::{RequestInfo, Service, ServiceShard},
    },
    classify, clock,
};

/// One request to a service that has `priority.trusted_callers`. A request that is dropped before its
/// response counts as failed, because its client has given up.
#[derive(Debug)]
pub struct Hop {
    inherited: Option<Member>,
    service: u32,
    shard: Arc<ServiceShard>,
    began: Instant,
    sent: OnceLock<Instant>,
    has_ended: AtomicBool,
}

impl Hop {
    /// Starts following a request. `inherited` must come from a trusted caller.
    pub fn begin(service: &Service, core: usize, inherited: Option<Member>) -> Arc<Self> {
        Arc::new(Self {
            inherited,
            service: service_tag(service.name.as_str()),
            shard: service.shards[core].clone(),
            began: clock::instant(),
            sent: OnceLock::new(),
            has_ended: AtomicBool::new(false),
        })
    }

    /// Returns what the calling service passed on.
    pub const fn inherited(&self) -> Option<Member> {
        self.inherited
    }

    /// Records that the request is being sent to a backend, and returns the member for its baggage.
    pub fn send(&self, info: &RequestInfo, gate: &CoreGate) -> Member {
        self.sent.get_or_init(clock::instant);
        let inherited = self.inherited.and_then(|member| member.group);
        // An inherited group is not hashed again, so that a user has one group on every path.
        let inherited = inherited.filter(|group| Some(group.key()) == info.key);
        Member {
            priority: info.priority,
            group: inherited.or_else(|| info.key.map(|key| gate.group_of(key))),
            service: self.service,
        }
    }

    /// Counts the request when its response begins.
    pub fn responded<B>(&self, grpc: bool, response: &Response<B>) {
        let verdict = classify::at_header(grpc, response.status(), response.headers());
        self.end(verdict.is_some_and(|verdict| verdict.class != OutcomeClass::Success));
    }

    /// Counts the request as one that got no response.
    pub fn failed(&self) {
        self.end(true);
    }

    fn end(&self, has_failed: bool) {
        if !self.has_ended.swap(true, Relaxed) {
            let caller = self.inherited.map_or(0, |member| member.service);
            let at_backend = self.sent.get().map(|sent| clock::elapsed(*sent));
            let waited = clock::elapsed(self.began);
            let calls = self.shard.calls.get_or_init(Box::default);
            calls.add(caller, waited, at_backend, has_failed);
        }
    }
}

impl Drop for Hop {
    fn drop(&mut self) {
        self.failed();
    }
}
