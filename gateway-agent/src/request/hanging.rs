//! Moves a repeatable request that is still waiting for its response, when its endpoint seems to be
//! at fault or the circuit breaker of its region opens. The request keeps waiting where it is until
//! it has somewhere else to go.

use std::{rc::Rc, time::Duration};

use agent_core::{
    addresses::Work,
    admit::{
        backend::BackendIndex,
        counts::{diversion::DiversionReason, responses::Delivery},
        latency::overdue::NOTICED,
        permit::Permit,
    },
    clock,
};
use fleet_rules::{
    Timestamp,
    rules::{Exception, Mechanism},
};

use crate::{
    backend::{endpoints::Endpoints, forward::CHECK_INTERVAL, pool::Pool},
    request::trip::Trip,
};

/// How long a region's breaker must have been open before requests that hang there are moved to
/// another region. The delay avoids pointless moves: if the other regions lack capacity, the fleet
/// closes the breaker again within this time.
const SHUT_FOR: Duration = Duration::from_secs(1);

/// How many times faster than a hanging request another endpoint must have served a newer one, to
/// show that the wait is the fault of the request's own endpoint.
const QUICKER: u32 = 3;

/// Tracks how long a region's breaker has been open while a request waits for a response from that
/// region, in order to decide when to move the request elsewhere.
#[derive(Debug, Default)]
pub(crate) enum ShutWatch {
    #[default]
    Admitting,
    ShutSince(Timestamp),
    /// The request tried to move, but no other region had spare capacity, so it stays where it is.
    /// It gets only one try, because repeated tries would let more requests into those regions than
    /// they are meant to admit.
    Stays,
}

impl ShutWatch {
    /// Returns whether the breaker of the region that issued `permit` has been open long enough for
    /// the request to move to another region.
    pub(crate) fn has_lasted(&mut self, permit: &Permit, now: Timestamp) -> bool {
        let shared = &permit.shard.shared;
        // A region without a healthy endpoint is treated like one whose breaker is open.
        let is_dead = || shared.avoid.holds(DiversionReason::Unhealthy, now);
        let is_shut = shared.stance.load().is_shut() || is_dead();
        match *self {
            _ if !is_shut => *self = Self::Admitting,
            Self::Admitting => *self = Self::ShutSince(now),
            Self::ShutSince(since) => return now.since(since) >= SHUT_FOR,
            Self::Stays => {}
        }
        false
    }
}

impl Trip<'_> {
    /// Returns an endpoint that this request should test, if `accepts` agrees. Requests that could leave
    /// such an endpoint again are preferred.
    pub(crate) fn pick_test(
        &self,
        endpoints: &Endpoints,
        accepts: impl Fn(&Pool) -> bool,
    ) -> Option<Rc<Pool>> {
        let may_leave = self.is_repeatable && self.work == Work::Requests;
        let probe = || {
            self.info
                .is_read()
                .then(|| endpoints.pick_probe(&accepts))?
        };
        endpoints.pick_trial(may_leave, &accepts).or_else(probe)
    }

    /// Picks another endpoint of the same backend for a request that has waited for `owed` at
    /// `pool`, or returns `None` if the request should stay. The move is charged to the retry budget.
    pub(crate) fn leave_endpoint(
        &self,
        permit: &Permit,
        pool: &Rc<Pool>,
        owed: Duration,
    ) -> Option<Rc<Pool>> {
        let addresses = &permit.shard.shared.addresses;
        let is_ejected = |pool: &Pool| addresses.is_ejected(pool.target(), clock::instant());
        let sent = pool.now().saturating_sub(owed);
        let is_out = !addresses.is_healthy(pool.target()) || (owed >= NOTICED && is_ejected(pool));
        if !is_out && !self.may_be_let_down(permit, pool, sent, owed) {
            return None;
        }
        let upstream = self.table.upstream(permit.backend())?;
        let is_in = |other: &Pool| addresses.is_healthy(other.target()) && !is_ejected(other);
        let responds = |other: &Pool| {
            let latency = other.balance().served_since(sent);
            is_in(other) && latency.is_some_and(|latency| latency * QUICKER < owed)
        };
        let pick = |accepts: &dyn Fn(&Pool) -> bool| {
            let (roll, tried) = (self.core.dice.roll(), std::slice::from_ref(pool));
            upstream
                .endpoints
                .pick_accepted(Work::Requests, roll, tried, accepts)
        };
        let other = pick(&responds).or_else(|| is_out.then(|| pick(&is_in))?)?;
        if !is_out && !pool.balance().hangs_twice(CHECK_INTERVAL) {
            addresses.ask_for_probe(pool.target(), sent, pool.now());
            return None;
        }
        if !is_out && (owed < NOTICED || addresses.may_serve_after(owed, pool.now())) {
            return None;
        }
        let mechanism = if is_out {
            Mechanism::LeaveEjected
        } else {
            Mechanism::LeaveSilent
        };
        let moves = self.core.gate.may_go_on(self.service(), permit)
            && mechanism.decides()
            && upstream.retries.as_ref()?.take(self.core.second());
        moves.then_some(other)
    }

    /// Returns whether a request that was `sent` to `pool` may have to leave it for a sibling that
    /// responds, although the endpoint is still in use.
    ///
    /// A move repeats the request's work, so this is strict. Requests of this kind must be known to
    /// be quick, and the endpoint must have served no newer request. A request may still be slow by
    /// its nature, so only its first attempt moves. A write never does, because its original may
    /// still take effect.
    fn may_be_let_down(
        &self,
        permit: &Permit,
        pool: &Pool,
        sent: Duration,
        owed: Duration,
    ) -> bool {
        self.info.is_read()
            && !self.is_pinned()
            && self.delivery.get() != Delivery::Retried
            && pool.balance().served_since(sent).is_none()
            && permit.hangs(owed) == Some(true)
            && !(permit.shard.shared.has_learned_limit() && Exception::StaysUnderLimit.decides())
    }

    /// Tries to get a permit from another region for a request that is hanging in the region of
    /// `permit`. Skips the regions in `refused`. Also skips regions whose breaker is open, because
    /// they could accept the request only as a trial to test their recovery.
    pub(crate) fn leave(
        &self,
        permit: &Permit,
        refused: &[BackendIndex],
        watch: &mut ShutWatch,
    ) -> Option<Permit> {
        let regions = self.service().regions.iter();
        let out = regions.filter(|b| {
            b.index == permit.backend()
                || refused.contains(&b.index)
                || b.shared.stance.load().is_shut()
        });
        let out: Vec<_> = out.map(|backend| backend.index).collect();
        if !self.has_standby()
            || out.len() == self.service().regions.len()
            || !Mechanism::LeaveRegion.decides()
        {
            return None;
        }
        *watch = ShutWatch::Stays;
        let gate = &self.core.gate;
        gate.readmit(self.service(), &self.info, (permit.backend(), false), &out)
    }

    /// Tries to get a permit from another region for a hanging request, as `leave` does. The move
    /// is charged to the retry budget, because the first backend may still be working on the
    /// request.
    pub(crate) fn leave_paid(
        &self,
        permit: &Permit,
        refused: &[BackendIndex],
        watch: &mut ShutWatch,
    ) -> Option<Permit> {
        let retries = self.table.upstream(permit.backend())?.retries.as_ref()?;
        let second = self.core.second();
        if !retries.take(second) {
            return None;
        }
        let other = self.leave(permit, refused, watch);
        if other.is_none() {
            retries.give_back(second);
        }
        other
    }
}
