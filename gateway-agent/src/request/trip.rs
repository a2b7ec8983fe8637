//! What all attempts of one request share.

use std::{cell::Cell, fmt, rc::Rc, slice};

use fleet_config::HostLimits;

use crate::{
    admit::{
        backend::BackendIndex,
        permit::Permit,
        service::{RequestInfo, Service},
    },
    backend::{connection::Connection, forward::Call, pinned::Tie, pool::Pool},
    core::{Core, Retries, Table, Upstream},
    request::deadline::Deadline,
};

/// Context of all attempts of a request.
pub(crate) struct Trip<'a> {
    pub(crate) core: &'a Core,
    pub(crate) table: &'a Table,
    pub(crate) service: &'a Service,
    pub(crate) info: RequestInfo,
    pub(crate) grpc: bool,
    /// Limits of the client's connection.
    pub(crate) limits: &'a HostLimits,
    /// When a gRPC caller gives it up.
    pub(crate) deadline: Option<&'a Deadline>,
    /// Its client's connection, for NTLM and Negotiate.
    pub(crate) tie: Option<Tie<'a>>,
    /// For the next attempt: another region's permit, which it got while it hung.
    pub(crate) moved: Cell<Option<Permit>>,
    /// For the next attempt: the connection that it has waited for.
    pub(crate) connected: Cell<Option<Box<Connection>>>,
}

impl Trip<'_> {
    /// The context of an attempt at `pool` after `nth` retries.
    pub(crate) fn call<'a>(
        &'a self,
        (upstream, pool): (&Upstream, &Rc<Pool>),
        retries: Option<&'a Retries>,
        nth: u32,
        refused: &'a [BackendIndex],
    ) -> Call<'a> {
        let left = retries.filter(|retries| retries.may_resend(nth));
        let has_sibling = || upstream.endpoints.has_other(slice::from_ref(pool), false);
        Call {
            grpc: self.grpc,
            retry: retries.and_then(|retries| retries.settings(nth)),
            may_move: left.is_some_and(|retries| retries.regions || has_sibling()),
            may_resend: left.is_some(),
            refused,
            trip: self,
        }
    }

    /// Whether the attempt was ended for another region.
    pub(crate) fn has_moved(&self) -> bool {
        let permit = self.moved.take();
        let has = permit.is_some();
        self.moved.set(permit);
        has
    }
}

impl fmt::Debug for Trip<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("Trip");
        shown.field("wish", &self.info).finish_non_exhaustive()
    }
}
