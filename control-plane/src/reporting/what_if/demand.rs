//! Tracks each service's average demand over about ten seconds, and its peak over the last day.
//! Peaks are kept in the journal so that they survive restarts.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::{
    ByPriority,
    ids::{RegionName, ServiceName},
    plan::RegionOrder,
};
use rampmeter_api::store::{Peak, PeakOrigin};

use crate::{
    reporting::ReportingContext,
    state::journal::{Record, Table, records::height},
};

/// A service's requests per second. POPs that prefer the regions in the same order share one entry.
pub(super) type Demand = BTreeMap<RegionOrder, ByPriority>;

/// The factor by which the moving average of demand scales down its earlier samples each time a new
/// sample is added.
const KEPT: f64 = 0.9;

/// The rate, in requests per second, below which demand is treated as zero.
const NONE: f64 = 1e-4;

/// The factor by which demand must exceed the stored peak for a new peak to be stored.
const HIGHER: f64 = 1.05;

/// A service's peak is stored at most once in this time, because a rising average sets one with each sample.
const STORED_EVERY: Duration = Duration::from_secs(30);

pub(super) fn total(demand: &Demand) -> f64 {
    demand.values().map(ByPriority::total).sum()
}

#[derive(Debug, Default)]
pub(super) struct MeanDemand {
    sums: Demand,
    weight: f64,
    /// The highest average since the stored peak was last compared.
    unstored: Option<Peak>,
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

    /// Stores `peak`, or a higher one that had to wait, if it clearly exceeds the stored peak.
    fn store_if_higher(&mut self, peak: Peak, peaks: &mut Table<Peak>) {
        let now = peak.time();
        let earlier = self.unstored.take();
        let earlier = earlier.filter(|earlier| height(earlier) > height(&peak));
        let peak = earlier.unwrap_or(peak);
        let stored = peaks.get(&peak.key());
        if height(&peak) <= HIGHER * stored.map_or(NONE, height) {
            return;
        }
        if stored.is_some_and(|stored| now.since(stored.time()) < STORED_EVERY) {
            self.unstored = Some(peak);
        } else {
            peaks.put(peak);
        }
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

/// Adds a service's current demand to its moving average, and stores the average as the new peak if
/// it clearly exceeds the stored peak.
pub(super) fn observe(ctx: &ReportingContext, name: &ServiceName) {
    let Some(seen) = ctx.snapshots.services.get(name.as_str()) else {
        return;
    };
    let mut state = ctx.what_if.0.lock();
    if seen.figures.origins.is_empty() && !state.demand.contains_key(name) {
        return;
    }
    let mean = state.demand.entry(name.clone()).or_default();
    mean.add(&seen.figures.origins);
    let mut peak = Peak {
        service: name.to_string(),
        time_ms: ctx.clock.now().as_millis(),
        ..Default::default()
    };
    for (order, sum) in &mean.sums {
        let origin = PeakOrigin {
            // Convert the decaying sum of demand samples to an average, as if the sum already covered a
            // full history of samples. This underestimates demand at first, so that the first few
            // samples alone cannot set a peak.
            regions: order.iter().map(RegionName::to_string).collect(),
            demand: sum.0.map(|rate| rate * (1.0 - KEPT)).into(),
        };
        peak.origins.push(origin);
    }
    mean.store_if_higher(peak, &mut ctx.journal.lock().peaks);
}

/// Returns a service's highest demand in the last day, or an empty map if it had none.
pub(super) fn peak(ctx: &ReportingContext, name: &ServiceName) -> Demand {
    let unstored = ctx
        .what_if
        .0
        .lock()
        .demand
        .get(name)
        .and_then(|mean| mean.unstored.clone());
    let peaks = &ctx.journal.lock().peaks;
    let highest = peaks.of(name.as_str()).chain(&unstored);
    let highest = highest.max_by(|a, b| height(a).total_cmp(&height(b)));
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peak_that_follows_another_is_stored_later_and_is_not_lost() {
        let (mut mean, mut peaks) = (MeanDemand::default(), Table::default());
        let samples = [
            (1, 10.0),
            (2, 20.0),
            (3, 90.0),
            (30, 5.0),
            (31, 5.0),
            (70, 92.0),
        ];
        let stored = samples.map(|(second, rate)| {
            let peak = Peak {
                service: "pay".to_owned(),
                time_ms: 1000 * second,
                origins: vec![PeakOrigin {
                    regions: vec!["east".to_owned()],
                    demand: vec![rate],
                }],
            };
            mean.store_if_higher(peak, &mut peaks);
            peaks.of("pay").map(height).sum::<f64>()
        });
        assert_eq!(stored, [10.0, 10.0, 10.0, 10.0, 90.0, 90.0]);
    }
}
