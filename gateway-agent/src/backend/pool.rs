//! One core's connections to one endpoint, without locks. The last used is taken first, so that
//! unneeded ones age and are closed.

use std::{
    cell::{Cell, RefCell},
    collections::VecDeque,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use fleet_client::{addresses::TargetAddress, admit::backend::SharedState};
use fleet_config::Endpoint;
use http::HeaderValue;
use tokio::time::{Instant, timeout};

use crate::backend::{
    connection::{Connection, IdleHttp1, Multiplexed},
    connections::Connections,
    header_timeout::Alarm,
    pinned::{Owner, Tie},
    stalled::{Clients, Search},
};

mod connecting;
mod load;
mod record;
mod recovery;

use connecting::Connecting;
pub(crate) use connecting::{ConnectError, Open, Switched, http1_builder};
pub(crate) use load::Load;
use record::Record;
pub(crate) use record::Siblings;
use recovery::Recovery;
pub(crate) use recovery::wait_for_turn;

/// Time for a request to finish after its response, before its connection is dropped.
const READY_AGAIN: Duration = Duration::from_secs(1);

/// The protocol of an endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Protocol {
    /// HTTP/1.1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
}

/// One address of an endpoint and one core's connections to it.
#[derive(Debug)]
pub(crate) struct Pool {
    target: Arc<TargetAddress>,
    shared: Arc<SharedState>,
    /// Its own host, for requests that name none.
    pub(crate) authority: HeaderValue,
    pub(crate) connections: Rc<Connections>,
    /// Connections of all of its backend's pools on this core.
    of_backend: Rc<Cell<u32>>,
    record: Record,
    siblings: Rc<Siblings>,
    /// When it was last logged that TLS fails.
    tls_logged: Cell<Option<Instant>>,
    open: Cell<u32>,
    in_flight: Cell<u32>,
    /// Its endpoint left the configuration, so connections are not kept.
    retired: Cell<bool>,
    idle: RefCell<VecDeque<Idle>>,
    /// Its requests whose clients may stall.
    pub(crate) standing: Clients,
    pub(crate) search: Search,
    multiplexed: RefCell<Vec<Multiplexed>>,
    /// The HTTP/2 connection being made, shared by all requests that wait for it.
    connecting: RefCell<Option<Connecting>>,
    pub(crate) recovery: Recovery,
}

#[derive(Debug)]
struct Idle {
    line: IdleHttp1,
    until: Instant,
    alarm: Alarm,
    owner: Owner,
}

impl Pool {
    /// A pool without connections.
    pub(crate) fn new(
        target: Arc<TargetAddress>,
        shared: Arc<SharedState>,
        (connections, of_backend): (Rc<Connections>, Rc<Cell<u32>>),
        siblings: Rc<Siblings>,
    ) -> Rc<Self> {
        let authority = HeaderValue::try_from(target.endpoint.authority());
        let pool = Rc::new(Self {
            authority: authority.unwrap_or(HeaderValue::from_static("upstream.invalid")),
            target,
            shared,
            connections,
            of_backend,
            record: Record::default(),
            siblings,
            tls_logged: Cell::new(None),
            open: Cell::new(0),
            in_flight: Cell::new(0),
            retired: Cell::new(false),
            idle: RefCell::default(),
            standing: Clients::default(),
            search: Search::default(),
            multiplexed: RefCell::default(),
            connecting: RefCell::default(),
            recovery: Recovery::default(),
        });
        pool.connections.add(&pool);
        pool
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.target.endpoint
    }

    pub(crate) fn target(&self) -> &TargetAddress {
        &self.target
    }

    /// Whether it belongs to this address.
    pub(crate) fn is_of(&self, target: &Arc<TargetAddress>) -> bool {
        Arc::ptr_eq(&self.target, target)
    }

    /// Whether it belongs to this backend.
    pub(crate) fn is_of_backend(&self, shared: &Arc<SharedState>) -> bool {
        Arc::ptr_eq(&self.shared, shared)
    }

    /// Whether both belong to one backend.
    pub(crate) fn is_sibling_of(&self, other: &Self) -> bool {
        self.is_of_backend(&other.shared)
    }

    /// Closes idle connections, now and later. Needed because their tasks and the pool keep
    /// each other alive.
    pub(crate) fn retire(&self) {
        self.retired.set(true);
        self.idle.borrow_mut().clear();
        self.multiplexed.borrow_mut().clear();
    }

    /// Closes connections that have idled for too long.
    pub(crate) fn sweep(&self, now: Instant) {
        let left = |owner: &Owner| {
            owner
                .as_ref()
                .is_some_and(|owner| owner.strong_count() == 0)
        };
        let fresh =
            |idle: &Idle| idle.until > now && !idle.line.sender.is_closed() && !left(&idle.owner);
        self.idle.borrow_mut().retain(fresh);
        self.standing.sweep();
        let wanted = |shared: &Multiplexed| !shared.is_closed() && !shared.is_stale(now);
        self.multiplexed.borrow_mut().retain(wanted);
    }

    /// When the first of its idle connections is closed.
    pub(crate) fn idles_until(&self) -> Option<Instant> {
        let idle = self.idle.borrow().front().map(|idle| idle.until);
        let all = self.multiplexed.borrow();
        let all = all.iter().filter_map(Multiplexed::idles_until);
        all.chain(idle).min()
    }

    /// Closes that one.
    pub(crate) fn close_idle(&self) {
        let Some(first) = self.idles_until() else {
            return;
        };
        let mut idle = self.idle.borrow_mut();
        if idle.front().is_some_and(|idle| idle.until == first) {
            idle.pop_front();
            return;
        }
        let other = |shared: &Multiplexed| shared.idles_until() != Some(first);
        self.multiplexed.borrow_mut().retain(other);
    }

    /// An existing connection, if one is free.
    pub(crate) fn take(
        self: &Rc<Self>,
        protocol: Protocol,
        now: Instant,
        tie: Option<Tie<'_>>,
    ) -> Option<Connection> {
        match protocol {
            Protocol::Http1 => self.take_idle(now, tie),
            Protocol::Http2 => self.join_shared(),
        }
    }

    /// Keeps a connection for later, as soon as its request has ended.
    pub(crate) fn keep(
        self: Rc<Self>,
        line: IdleHttp1,
        idle: Duration,
        alarm: Alarm,
        owner: Owner,
    ) {
        let mut kept = Idle {
            line,
            until: Instant::now() + idle,
            alarm,
            owner,
        };
        if self.retired.get() {
            return;
        }
        if kept.line.sender.is_ready() {
            self.idle.borrow_mut().push_back(kept);
        } else if !kept.line.sender.is_closed() {
            tokio::task::spawn_local(async move {
                let ready = timeout(READY_AGAIN, kept.line.sender.ready()).await;
                if matches!(ready, Ok(Ok(()))) && !self.retired.get() {
                    self.idle.borrow_mut().push_back(kept);
                }
            });
        }
    }

    /// This client's own connection, or one that belongs to no client.
    fn take_idle(self: &Rc<Self>, now: Instant, tie: Option<Tie<'_>>) -> Option<Connection> {
        let mut idle = self.idle.borrow_mut();
        loop {
            let own = tie.and_then(|tie| idle.iter().rposition(|idle| tie.is(&idle.owner)));
            let nobodys = || idle.iter().rposition(|idle| idle.owner.is_none());
            let at = own.or_else(nobodys)?;
            let Idle {
                line,
                until,
                alarm,
                owner,
            } = idle.remove(at)?;
            if until > now && line.sender.is_ready() {
                let mut connection = Connection::http1(line, self.clone(), true, alarm);
                connection.owner = owner;
                return Some(connection);
            }
        }
    }

    /// It keeps a connection that is this client's own.
    pub(crate) fn has_own(&self, tie: Tie<'_>) -> bool {
        self.idle.borrow().iter().any(|idle| tie.is(&idle.owner))
    }

    /// There are HTTP/2 connections.
    fn has_shared(&self) -> bool {
        let all = self.multiplexed.borrow();
        all.iter().any(|connection| !connection.is_closed())
    }

    fn join_shared(&self) -> Option<Connection> {
        let mut all = self.multiplexed.borrow_mut();
        all.retain(|connection| !connection.is_closed());
        Some(all.iter().find(|connection| connection.has_room())?.lend())
    }
}
