//! Encodes and decodes a service's committed record: its failover plan, region drains and drill.

use fleet_rules::{
    Plan, Steering, Version,
    ids::RegionName,
    plan::{OriginPlan, RegionOrder, RegionStatistics},
    steering::{Drain, Drill},
};
use prost::Message;
use rampmeter_api::{convert::steering as wire, store as stored};

use super::{Decoded, Entry, Field, finite, parse, range};

/// Encodes a service's record (its failover plan, region drains and drill) for the store. The
/// record's version is left out because the store keeps it separately.
pub(in crate::store) fn encode_steering(steering: &Steering) -> Vec<u8> {
    mirror!(@write steering, stored::ServiceRecord { plan, proposed, drains, drill, mix, learned })
        .encode_to_vec()
}

/// Decodes a service's record and gives it the `version` that the store keeps alongside it.
pub(in crate::store) fn decode_steering(bytes: &[u8], version: Version) -> Decoded<Steering> {
    let record: stored::ServiceRecord = parse("service record", bytes)?;
    let mut steering = mirror!(@read record, Steering { plan, proposed, drains, drill, mix, learned } { version, });
    // Shares above 1 are capped rather than rejected, so that a rounding error cannot make the whole record unreadable.
    for plan in steering.plan.iter_mut().chain(&mut steering.proposed) {
        let origins = plan
            .origins
            .values_mut()
            .flat_map(|to| to.shares.iter_mut().chain(&mut to.headrooms));
        for share in origins.chain(
            plan.regions
                .values_mut()
                .map(|region| &mut region.admission),
        ) {
            *share = share.min(1.0);
        }
    }
    Ok(steering)
}

mirror! { Plan, stored::Plan { origins, regions, created = created_ms, shed = shed_rps } }
mirror! {
    region: RegionName => RegionStatistics, stored::RegionFigures {
        capacity = capacity_rps, configured, admission, drained, planned = planned_rps
    }
}
mirror! {
    region: RegionName => Drain, stored::Drain { actor, reason, created = created_ms, expires = expires_ms, break_glass }
}

impl Entry<RegionOrder, stored::OriginPlan> for OriginPlan {
    fn write(&self, order: &RegionOrder) -> stored::OriginPlan {
        mirror! {
            @write self, stored::OriginPlan { shares, headrooms, demand = demand_rps, mix }
            { order: order.write(), home: self.home as u32, }
        }
    }

    fn read(stored: stored::OriginPlan) -> Decoded<(RegionOrder, Self)> {
        let order = RegionOrder::read("order", stored.order)?;
        let mut counts = [stored.shares.len(), stored.headrooms.len()].into_iter();
        if let Some(count) = counts.find(|count| *count != order.len()) {
            return Err(range("the number of a POP group's shares", count));
        }
        let home = (stored.home as usize).min(order.len().saturating_sub(1));
        Ok((
            order,
            mirror!(@read stored, Self { shares, headrooms, demand = demand_rps, mix } { home, }),
        ))
    }
}

impl Entry<RegionName, stored::LearnedCapacity> for f64 {
    fn write(&self, region: &RegionName) -> stored::LearnedCapacity {
        stored::LearnedCapacity {
            region: region.write(),
            capacity_rps: *self,
        }
    }

    fn read(stored: stored::LearnedCapacity) -> Decoded<(RegionName, Self)> {
        Ok((
            RegionName::new(&stored.region)?,
            finite("a learned capacity", stored.capacity_rps)?,
        ))
    }
}

fields! {
    Drill as stored::Drill:
        |drill| stored::Drill { drill: wire::drill(drill).encode_to_vec(), success_rate: drill.success_rate },
        |_, stored| Ok(Drill {
            success_rate: finite("a drill's success rate", stored.success_rate)?.min(1.0),
            ..wire::from_drill(&parse("drill", &stored.drill)?)?
        });
}
