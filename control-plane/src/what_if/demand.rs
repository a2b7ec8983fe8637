//! A service's demand over about ten seconds, and its peak of the last day, which the journal keeps.

use std::{collections::BTreeMap, time::Duration};

use breaker_core::{
    ByPriority, Timestamp,
    ids::{RegionName, ServiceName},
    plan::RegionOrder,
};
use rampmeter_api::store::{Peak, PeakOrigin};

use crate::{journal::Record, plane::Plane};

/// Requests a second by origin.
pub(super) type Demand = BTreeMap<RegionOrder, ByPriority>;

/// The weight that the mean keeps at each look.
const KEPT: f64 = 0.9;

/// Fewer requests a second are none.
const NONE: f64 = 1e-4;

/// A service has one peak for each stretch of so many milliseconds.
const STRETCH_MS: u64 = 3 * 3_600_000;

/// A peak is stored again once it is so many times as high.
const HIGHER: f64 = 1.05;

pub(super) fn total(demand: &Demand) -> f64 {
    demand.values().map(ByPriority::total).sum()
}

#[derive(Debug, Default)]
pub(super) struct MeanDemand {
    sums: Demand,
    weight: f64,
}

impl MeanDemand {
    fn add(&mut self, demand: &Demand) {
        self.sums.retain(|_, sum| {
            sum.0 = sum.0.map(|rate| rate * KEPT);
            sum.total() > NONE
        });
        for (order, rates) in demand {
            *self.sums.entry(order.clone()).or_default() += *rates;
        }
        self.weight = self.weight * KEPT + 1.0;
    }

    pub(super) fn get(&self) -> Demand {
        self.sums
            .iter()
            .map(|(order, sum)| {
                (
                    order.clone(),
                    ByPriority(sum.0.map(|rate| rate / self.weight)),
                )
            })
            .collect()
    }
}

/// Takes in one look at a service.
pub(super) fn observe(plane: &Plane, name: &ServiceName) {
    let Some(seen) = plane.board.services.get(name.as_str()) else {
        return;
    };
    let mut state = plane.what_if.lock();
    if seen.figures.origins.is_empty() && !state.demand.contains_key(name) {
        return;
    }
    let mean = state.demand.entry(name.clone()).or_default();
    mean.add(&seen.figures.origins);
    let mut peak = Peak::default();
    (peak.service, peak.time_ms) = (name.to_string(), plane.clock.now().as_millis());
    for (order, sum) in &mean.sums {
        let mut origin = PeakOrigin::default();
        // With the full weight: a first second is no peak.
        (origin.regions, origin.demand) = (
            order.iter().map(RegionName::to_string).collect(),
            sum.0.map(|rate| rate * (1.0 - KEPT)).into(),
        );
        peak.origins.push(origin);
    }
    drop(state);
    let peaks = &mut plane.journal.lock().peaks;
    if height(&peak) > HIGHER * peaks.get(&peak.key()).map_or(NONE, height) {
        peaks.put(peak);
    }
}

/// The highest demand of the last day; empty without any.
pub(super) fn peak(plane: &Plane, name: &ServiceName) -> Demand {
    let peaks = &plane.journal.lock().peaks;
    let highest = peaks
        .of(name.as_str())
        .max_by(|a, b| height(a).total_cmp(&height(b)));
    let origins = highest
        .iter()
        .flat_map(|peak| &peak.origins)
        .filter_map(|origin| {
            let order = origin
                .regions
                .iter()
                .map(|region| RegionName::new(region).ok());
            Some((
                order.collect::<Option<_>>()?,
                ByPriority(origin.demand[..].try_into().ok()?),
            ))
        });
    origins.collect()
}

fn height(peak: &Peak) -> f64 {
    peak.origins.iter().flat_map(|origin| &origin.demand).sum()
}

impl Record for Peak {
    const KIND: &'static str = "peak";
    const IS_DECISION: bool = false;
    const MOST: usize = 30_000;
    /// A stretch's peak also stands for the lower ones after it.
    const KEPT_FOR: Duration = Duration::from_millis(24 * 3_600_000 + STRETCH_MS);

    fn key(&self) -> String {
        format!("{}@{}", self.service, self.time_ms / STRETCH_MS)
    }

    fn time(&self) -> Timestamp {
        Timestamp::from_millis(self.time_ms)
    }

    fn merge_copy(&mut self, other: Self) {
        if (height(&other), other.time_ms) > (height(self), self.time_ms) {
            *self = other;
        }
    }
}
