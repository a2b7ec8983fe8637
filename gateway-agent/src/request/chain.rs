//! Decides whose `baggage` may set a request's priority, and which endpoints get that priority. Both
//! must have an address in the service's `priority.trusted_callers`.

use std::{rc::Rc, sync::Arc};

use fleet_client::chain::{Hop, baggage};
use fleet_config::{
    AddressRange,
    model::{Fleet, Service},
};
use http::{Request, request::Parts};

use crate::{
    backend::{pool::Pool, upload::Upload},
    request::{client_address, context::Context, trip::Trip},
};

/// The trusted addresses of a route, in a fleet where at least one service has any.
#[derive(Debug)]
pub(crate) struct Trust {
    of_service: Box<[AddressRange]>,
    of_fleet: Rc<[AddressRange]>,
}

impl Trust {
    /// Returns the ranges that any service trusts.
    pub(super) fn of_fleet(fleet: &Fleet) -> Rc<[AddressRange]> {
        let mut all = Vec::new();
        for range in fleet.services.values().flat_map(|one| &one.trusted_callers) {
            if !all.contains(range) {
                all.push(*range);
            }
        }
        all.into()
    }

    pub(super) fn new(service: &Service, of_fleet: &Rc<[AddressRange]>) -> Option<Self> {
        (!of_fleet.is_empty()).then(|| Self {
            of_service: service.trusted_callers.as_slice().into(),
            of_fleet: of_fleet.clone(),
        })
    }
}

/// Takes Rampmeter's member out of a request's baggage, before any filter can copy it. This happens on
/// every route, because any service may pass its clients' baggage on from a trusted address.
pub(super) fn receive(context: &Context, parts: &mut Parts) -> Option<Arc<Hop>> {
    let trust = context.destination.trust.as_ref()?;
    let headers = &parts.headers;
    let is_from = |ranges| client_address::is_within(ranges, &context.client, headers);
    let inherited = baggage::read(headers).filter(|_| is_from(&trust.of_service));
    if !(baggage::is_signed(headers, &parts.uri) && is_from(&trust.of_fleet)) {
        baggage::remove(&mut parts.headers);
    }
    let core = context.core.gate.core();
    (!trust.of_service.is_empty()).then(|| Hop::begin(context.service(), core, inherited))
}

/// Writes the request's priority into its baggage if the endpoint is trusted. Otherwise, this removes
/// what an earlier attempt wrote.
#[inline]
pub(super) fn pass_on(trip: &Trip<'_>, pool: &Pool, request: &mut Request<Upload>) {
    if let Some(trust) = &trip.destination.trust {
        let is_trusted = pool.target().address.is_some_and(|address| {
            let mut ranges = trust.of_service.iter();
            ranges.any(|range| range.contains(address.ip()))
        });
        let member = trip.hop.as_ref().map(|hop| hop.send(&trip.info));
        let member = member.filter(|_| is_trusted);
        let uri = request.uri().clone();
        baggage::replace(request.headers_mut(), &uri, member);
    }
}
