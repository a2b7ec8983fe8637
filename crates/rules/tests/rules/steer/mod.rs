//! Helpers for writing regions, region orders and failover plans concisely in tests.

pub(crate) mod any;
pub(crate) mod service;

use std::collections::BTreeMap;

use fleet_rules::{
    ByPriority, Plan, Priority, Timestamp,
    ids::RegionName,
    plan::{PlanInput, RegionInput, RegionOrder},
};

pub(crate) fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(1_000_000 + millis)
}

pub(crate) fn region(name: &str) -> RegionName {
    RegionName::new(name).expect("a valid name")
}

/// Parses a space-separated region order such as "a b c".
pub(crate) fn order(names: &str) -> RegionOrder {
    names.split_whitespace().map(region).collect()
}

/// A healthy region with this configured capacity.
pub(crate) fn takes(capacity: f64) -> RegionInput {
    RegionInput {
        capacity: Some(capacity),
        configured: true,
        ..unknown()
    }
}

/// A healthy region of unknown capacity.
pub(crate) fn unknown() -> RegionInput {
    RegionInput {
        admission: 1.0,
        calm: true,
        ..RegionInput::default()
    }
}

pub(crate) fn admits(admission: f64, region: RegionInput) -> RegionInput {
    RegionInput {
        admission,
        ..region
    }
}

/// Builds a plan input with all demand at NORMAL priority, a target utilization of 0.8, and a
/// failback rate of 10 % per second.
pub(crate) fn input(regions: &[(&str, RegionInput)], origins: &[(&str, f64)]) -> PlanInput {
    let origins: Vec<_> = origins.iter().map(|(o, d)| (*o, normal(*d).0)).collect();
    mixed(regions, &origins)
}

/// Builds a plan input from demand that is given per priority.
pub(crate) fn mixed(regions: &[(&str, RegionInput)], origins: &[(&str, [f64; 4])]) -> PlanInput {
    PlanInput {
        regions: map(regions),
        origins: origins
            .iter()
            .map(|(o, rates)| (order(o), ByPriority(*rates)))
            .collect(),
        target_utilization: 0.8,
        failback_per_second: 0.1,
    }
}

/// Formats each POP group's shares, for example "a b: 0.800 0.000, shed 0.200".
pub(crate) fn shares(plan: &Plan) -> Vec<String> {
    let figures = |values: &[f64]| {
        let values = values.iter().map(|value| format!("{value:.3}"));
        values.collect::<Vec<_>>().join(" ")
    };
    let line = |(order, origin): (&RegionOrder, &fleet_rules::plan::OriginPlan)| {
        let names: Vec<&str> = order.iter().map(|name| name.as_str()).collect();
        let shed = 1.0 - origin.shares.iter().sum::<f64>();
        let shed = if shed > 1e-6 {
            format!(", shed {shed:.3}")
        } else {
            String::new()
        };
        format!("{}: {}{shed}", names.join(" "), figures(&origin.shares))
    };
    plan.origins.iter().map(line).collect()
}

/// Returns the share of demand that the POP group with region order `names` sends to region `name`.
pub(crate) fn share_of(plan: &Plan, names: &str, name: &str) -> f64 {
    let order = order(names);
    let position = order.iter().position(|n| n.as_str() == name);
    let origin = plan.origins.get(&order);
    let share = origin.zip(position).and_then(|(o, at)| o.shares.get(at));
    *share.expect("a region of that origin")
}

/// Returns a demand of `rate` requests per second, all at NORMAL priority.
pub(crate) fn normal(rate: f64) -> ByPriority {
    let mut demand = ByPriority::default();
    demand[Priority::Normal] = rate;
    demand
}

pub(crate) fn map<V: Clone>(entries: &[(&str, V)]) -> BTreeMap<RegionName, V> {
    entries
        .iter()
        .map(|(n, v)| (region(n), v.clone()))
        .collect()
}
