//! Decides whose `baggage` may set a request's priority, and which endpoints get that priority. Both
//! must have an address in the service's `priority.trusted_callers`.
//!
//! A team chooses those ranges for its own services, so they never apply to another owner's service.
//! Only the ranges that an admin has set apply to the whole fleet.

use std::rc::Rc;

use agent_core::chain::{Hop, baggage};
use fleet_config::{
    AddressRange,
    model::{Fleet, RouteEntry, Service},
};
use http::{Request, request::Parts};

use crate::{
    backend::{pool::Pool, upload::Upload},
    request::{client_request, context::Context, trip::Trip},
};

/// The trusted addresses of a route, in a fleet where at least one service has any.
#[derive(Debug)]
pub(crate) struct Trust {
    of_service: Box<[AddressRange]>,
    of_admins: Rc<[AddressRange]>,
    /// Whether the route belongs to a team, and splits or mirrors to a service of another owner.
    leaves_team: bool,
}

impl Trust {
    /// Returns the ranges that no team can change, which are those of the defaults and of the services
    /// without an owner. Returns `None` if no service has trusted callers.
    pub(super) fn of_admins(fleet: &Fleet) -> Option<Rc<[AddressRange]>> {
        let services = || fleet.services.values();
        let of_admins = services().filter(|one| one.owner.is_none());
        let mut all = Vec::new();
        for service in of_admins.chain([&fleet.defaults]) {
            for range in &service.priority.trusted_callers {
                if !all.contains(range) {
                    all.push(*range);
                }
            }
        }
        let is_used = services().any(|one| !one.priority.trusted_callers.is_empty());
        is_used.then(|| all.into())
    }

    /// Returns the trusted addresses for the requests that the route `entry` sends to `service`.
    pub(super) fn new(
        fleet: &Fleet,
        entry: RouteEntry<'_>,
        service: &Service,
        of_admins: Rc<[AddressRange]>,
    ) -> Self {
        let owner = &entry.service.owner;
        let mut targets = entry.route.split.iter().chain(&entry.route.mirror);
        Self {
            of_service: service.priority.trusted_callers.as_slice().into(),
            of_admins,
            leaves_team: owner.is_some()
                && targets.any(|(name, _)| fleet.service(name.as_str()).owner != *owner),
        }
    }
}

/// Takes Rampmeter's member out of a request's baggage, before any filter can copy it. This happens on
/// every route, because any service may pass its clients' baggage on from a trusted address.
///
/// Agents verify no signature, so only a trusted caller's signature keeps its baggage unchanged.
#[inline]
pub(super) fn receive(context: &mut Context, parts: &mut Parts) {
    let Some(trust) = &context.destination.trust else {
        return;
    };
    let headers = &mut parts.headers;
    let has_baggage = headers.contains_key("baggage");
    let is_from =
        |ranges| has_baggage && client_request::is_within(ranges, &context.client, headers);
    let is_of_fleet = is_from(&trust.of_admins);
    let is_caller = (is_of_fleet || !trust.leaves_team) && is_from(&trust.of_service);
    let is_inside = is_of_fleet || is_caller;
    let inherited = baggage::read(headers).filter(|_| is_caller);
    context.has_signed_baggage = is_inside && baggage::is_signed(headers, &parts.uri);
    if !context.has_signed_baggage {
        baggage::remove(headers);
    }
    if !trust.of_service.is_empty() {
        if has_baggage && !is_inside {
            baggage::remove_disruptive(headers);
        }
        context.hop = Some(Hop::begin(
            context.service(),
            context.core.gate.core(),
            inherited,
        ));
    }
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
        let hop = trip.hop.as_ref();
        let member = hop.map(|hop| hop.send(&trip.info, &trip.core.gate));
        if !trip.has_signed_baggage {
            baggage::replace(request.headers_mut(), member.filter(|_| is_trusted));
        }
    }
}
