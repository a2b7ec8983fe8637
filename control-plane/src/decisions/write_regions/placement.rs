//! Computes placements, which say where each POP's writes go. The code is pure.

use std::collections::BTreeSet;

use fleet_config::model::Service;
use fleet_rules::{
    Steering, Timestamp, ids::RegionName, moves::Interchangeable, plan::RegionOrder,
};
use rampmeter_api::v1::{MovedWrites, WritePlacement};

/// The orders in which POPs prefer one service's regions. None is empty.
pub(super) type Orders = BTreeSet<RegionOrder>;

/// Returns the placement that gives all POPs `region`, or each its first region.
pub(super) fn at(region: Option<&RegionName>) -> WritePlacement {
    WritePlacement {
        region: region.map(RegionName::to_string).unwrap_or_default(),
        ..WritePlacement::default()
    }
}

/// Returns a service's first placement, which is where its writes go at that time.
pub(super) fn first(
    service: &Service,
    orders: &Orders,
    steering: &Steering,
    now: Timestamp,
) -> WritePlacement {
    let mut placement = at(service.primary.as_ref());
    let is_whole =
        service.moves_only_by_approval() || service.interchangeable == Interchangeable::Never;
    for order in orders.iter().filter(|_| service.primary.is_none()) {
        let names = Vec::from_iter(order.iter().map(RegionName::as_str));
        let at = steering.serving_region(&names, is_whole, now);
        if at > 0 {
            set(&mut placement, names[0], names[at]);
        }
    }
    note_drain(&mut placement, &at(service.primary.as_ref()), orders);
    (placement.returns).retain(|entry| steering.is_drained(&entry.region, now));
    placement
}

/// Returns the regions that get writes.
pub(super) fn regions<'a>(placement: &'a WritePlacement, orders: &'a Orders) -> BTreeSet<&'a str> {
    orders.iter().map(|order| of(placement, order)).collect()
}

pub(super) fn of<'a>(placement: &'a WritePlacement, order: &'a RegionOrder) -> &'a str {
    placement.region_of(order[0].as_str())
}

/// Returns whether both placements give every POP the same write region.
pub(super) fn are_same(a: &WritePlacement, b: &WritePlacement, orders: &Orders) -> bool {
    orders.iter().all(|order| of(a, order) == of(b, order))
}

/// Moves the writes out of the regions that `leaves` selects. Each group of POPs goes to the region
/// that `can_serve` and that most of them list. Returns `None` if nothing can move.
pub(super) fn away(
    from: &WritePlacement,
    orders: &Orders,
    leaves: impl Fn(&str) -> bool,
    can_serve: impl Fn(&RegionName) -> bool,
) -> Option<WritePlacement> {
    let mut placement = from.clone();
    for order in orders.iter().filter(|order| leaves(of(from, order))) {
        let group = orders
            .iter()
            .filter(|other| key(from, other) == key(from, order));
        let lacking = |region: &&RegionName| group.clone().filter(|o| !o.contains(region)).count();
        let candidates = group.clone().flatten();
        let candidates = candidates.filter(|region| !leaves(region.as_str()) && can_serve(region));
        if let Some(region) = candidates.min_by_key(lacking) {
            set(&mut placement, key(from, order), region.as_str());
        }
    }
    (!are_same(from, &placement, orders)).then_some(placement)
}

/// Notes in `to` which writes a drain has moved, so that its end can return them.
pub(super) fn note_drain(to: &mut WritePlacement, from: &WritePlacement, orders: &Orders) {
    let moved = orders.iter().filter(|o| of(from, o) != of(to, o));
    let moved = BTreeSet::from_iter(moved.map(|order| (key(from, order), of(from, order))));
    for (first, region) in moved {
        let entry = MovedWrites {
            first_region: first.to_owned(),
            region: region.to_owned(),
        };
        to.returns.retain(|earlier| *earlier != entry);
        to.returns.push(entry);
    }
}

/// Returns the writes that a drain of `region` has moved, or `None` if there are none. Later drains
/// of those writes are forgotten, so that ending them moves nothing.
pub(super) fn returned(from: &WritePlacement, region: &str) -> Option<WritePlacement> {
    let mut placement = from.clone();
    let mut back = BTreeSet::new();
    placement.returns.retain(|entry| {
        if entry.region == region {
            back.insert(entry.first_region.clone());
        }
        !back.contains(&entry.first_region)
    });
    for first in &back {
        set(&mut placement, first, region);
    }
    (!back.is_empty()).then_some(placement)
}

/// Returns the name of the group of POPs that has `order`: their first region, or nothing if all
/// POPs have one write region.
fn key<'a>(placement: &WritePlacement, order: &'a RegionOrder) -> &'a str {
    if placement.region.is_empty() {
        order[0].as_str()
    } else {
        ""
    }
}

fn set(placement: &mut WritePlacement, key: &str, region: &str) {
    if key.is_empty() {
        return region.clone_into(&mut placement.region);
    }
    placement.moves.retain(|moved| moved.first_region != key);
    if key != region {
        placement.moves.push(MovedWrites {
            first_region: key.to_owned(),
            region: region.to_owned(),
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn orders(lists: &[&str]) -> Orders {
        let order = |list: &&str| list.split(' ').flat_map(RegionName::new).collect();
        lists.iter().map(order).collect()
    }

    fn all(placement: &WritePlacement, orders: &Orders) -> String {
        Vec::from_iter(orders.iter().map(|order| of(placement, order))).join(" ")
    }

    fn drained(from: &WritePlacement, orders: &Orders, out: &[&str]) -> WritePlacement {
        let mut to = away(from, orders, |region| out.contains(&region), |_| true).unwrap();
        note_drain(&mut to, from, orders);
        to
    }

    #[test]
    fn only_the_writes_of_the_region_that_is_left_move() {
        let orders = orders(&["ap west", "east west", "west east"]);
        let moved = drained(&at(None), &orders, &["east"]);
        assert_eq!(all(&moved, &orders), "ap west west");
        let back = returned(&moved, "east").unwrap();
        assert_eq!(back, at(None));
        assert_eq!(returned(&moved, "west"), None);
    }

    #[test]
    fn pops_with_one_write_region_move_together_to_the_region_that_most_list() {
        let orders = orders(&["east ap west", "east west"]);
        assert_eq!(
            all(&drained(&at(None), &orders, &["east"]), &orders),
            "west west"
        );
        let none_serves = away(&at(None), &orders, |region| region == "east", |_| false);
        assert_eq!(none_serves, None);
    }

    #[test]
    fn ending_a_later_drain_does_not_take_writes_from_where_they_have_returned() {
        let orders = orders(&["east west ap"]);
        let start = at(RegionName::new("east").ok().as_ref());
        let once = drained(&start, &orders, &["east"]);
        let twice = drained(&once, &orders, &["east", "west"]);
        assert_eq!(twice.region, "ap");
        assert_eq!(returned(&twice, "west"), Some(once));
        assert_eq!(returned(&twice, "east"), Some(start));
    }
}
