//! Converts the request outcomes by route with which a rollout stage is evaluated.

use std::borrow::Borrow;

use fleet_rules::{
    rollout::{GroupEvidence, Outcomes, RequestGroup, RouteEvidence},
    traffic::Method,
};
use prost::Message;

use crate::v1;

impl v1::StageRoutes {
    /// Builds the messages for as many services as fit into `room` bytes. A service that would take
    /// more than half of the remaining room is reported without its groups of paths.
    pub fn within<'a>(
        mut room: usize,
        services: impl Iterator<Item = (&'a str, impl Borrow<RouteEvidence>)>,
    ) -> Vec<Self> {
        let fitting = services.filter_map(|(service, routes)| {
            let mut wire = Self::new(service, routes.borrow());
            if wire.encoded_len() > room / 2 {
                wire = Self::new(service, &routes.borrow().without_paths());
            }
            room = room.checked_sub(wire.encoded_len())?;
            Some(wire)
        });
        fitting.collect()
    }

    fn new(service: &str, routes: &RouteEvidence) -> Self {
        let groups = routes.groups().map(|(group, of)| v1::RequestGroupOutcomes {
            route: group.route,
            method: group.method as u32 + 1,
            part: group.part.into(),
            staged: encode(&of.staged),
            before: encode(&of.before),
            just_before: encode(&of.just_before),
            others: encode(&of.others),
            others_before: encode(&of.others_before),
        });
        Self {
            service: service.to_owned(),
            groups: groups.collect(),
        }
    }

    /// Returns the outcomes, without the groups that cannot be read.
    pub fn evidence(&self) -> RouteEvidence {
        let mut routes = RouteEvidence::default();
        for wire in &self.groups {
            let method = Method::ALL.get(wire.method.wrapping_sub(1) as usize);
            if let (Some(method), Ok(part)) = (method, wire.part.try_into()) {
                let of = GroupEvidence {
                    staged: decode(wire.staged.as_ref()),
                    before: decode(wire.before.as_ref()),
                    just_before: decode(wire.just_before.as_ref()),
                    others: decode(wire.others.as_ref()),
                    others_before: decode(wire.others_before.as_ref()),
                };
                routes.add(RequestGroup::new(wire.route, *method, part), &of);
            }
        }
        routes
    }
}

fn encode(outcomes: &Outcomes) -> Option<v1::RequestOutcomes> {
    let counts = Vec::from_iter(outcomes.numbered().flat_map(<[u32; 2]>::from));
    (!counts.is_empty()).then(|| v1::RequestOutcomes {
        counts,
        served_clients: outcomes.served_clients.into(),
        slowest_ms: outcomes.slowest_ms,
    })
}

fn decode(wire: Option<&v1::RequestOutcomes>) -> Outcomes {
    let mut outcomes = Outcomes::default();
    if let Some(wire) = wire {
        for &[number, count] in wire.counts.as_chunks().0 {
            outcomes.add_numbered(number, count);
        }
        outcomes.served_clients = wire.served_clients as u16;
        outcomes.slowest_ms = wire.slowest_ms;
    }
    outcomes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outcomes_survive_the_wire_and_lose_only_their_paths_if_room_is_short() {
        let mut routes = RouteEvidence::default();
        for part in 0..=RequestGroup::WEBSOCKETS {
            let mut of = GroupEvidence::default();
            of.staged.add_numbered(6 * 16 + 3, 2);
            of.staged.add_numbered(u32::MAX, 1);
            of.others_before.add_numbered(0, 9);
            (of.others_before.served_clients, of.others_before.slowest_ms) = (5, 1500);
            routes.add(RequestGroup::new(7, Method::Post, part), &of);
        }
        let sent = |room| {
            let wire = v1::StageRoutes::within(room, [("pay", &routes)].into_iter());
            wire.first().map(v1::StageRoutes::evidence)
        };
        assert_eq!(sent(10_000), Some(routes.clone()));
        assert_eq!(sent(200), Some(routes.without_paths()));
        assert_eq!(sent(10), None);
    }
}
