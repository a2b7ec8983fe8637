//! Predicts the effect of losing one region on a service, and sums such predictions over many
//! services. It runs the real failover planner, so that predictions match what would happen, and
//! does no I/O.

use std::collections::BTreeMap;

use fleet_rules::{
    ByPriority, Plan, Priority, Timestamp,
    backpressure::Capacity,
    ids::RegionName,
    plan::{PlanInput, plan, whole},
};
use rampmeter_api::v1::{self, Fate, Survival};

use super::writes::Writes;
use crate::decisions::concurrency_limits::measurement;

/// A predicted change in traffic is ignored as a rounding error if it is smaller than this fraction
/// of the demand.
const NOTHING: f64 = 0.005;

/// Predicts the effect of losing `region` by planning with and without it. `obstacle` is the
/// reason, if any, why the service's traffic would not fail over. A `measured` capacity applies where
/// none is configured. If the region gets `writes`, the prediction is for the time after they have
/// been moved.
pub(super) fn predict(
    mut input: PlanInput,
    measured: &BTreeMap<&RegionName, Capacity>,
    writes: Option<&Writes>,
    region: &str,
    obstacle: Option<Fate>,
) -> v1::Prediction {
    let mut sources = BTreeMap::new();
    for (name, figures) in input.regions.iter_mut().filter(|(_, one)| !one.configured) {
        if let Some(capacity) = measured.get(name) {
            // The real plan does not know this capacity, so it leaves no part of it unused.
            figures.capacity = Some(capacity.rate / input.target_utilization);
            figures.configured = true;
            sources.insert(name.to_string(), capacity);
        }
    }
    let before = writes.map(|writes| writes.regions.clone());
    let after = writes.map(|writes| writes.moved_from(region, &input));
    let [with, without] = [(1.0, before), (0.0, after)].map(|(admission, writes)| {
        input
            .regions
            .get_mut(region)
            .into_iter()
            .for_each(|lost| lost.admission = admission);
        match writes {
            Some(writes) => whole::plan(&input, &writes, Timestamp::default()),
            None => plan(&input, None, Timestamp::default()),
        }
    });
    let writes = writes.filter(|writes| writes.go_to(region));
    let wanted = input
        .origins
        .values()
        .fold(ByPriority::default(), |sum, rates| sum + *rates);
    // Consider only the POPs that have demand. If no POP has any, consider all of them, because any
    // POP may get the next request.
    let origins = with
        .origins
        .iter()
        .filter(|(_, origin)| origin.demand > 0.0 || wanted.total() <= 0.0);
    let mut affected = origins.filter(|(order, origin)| {
        order
            .iter()
            .zip(&origin.shares)
            .any(|(name, share)| name.as_str() == region && *share > 0.0)
    });

    let mut prediction = v1::Prediction::default();
    let mut unserved = shed(&without);
    prediction.destinations = destinations(&with, &without);
    for to in &mut prediction.destinations {
        if let Some(capacity) = sources.get(&to.region) {
            to.capacity_per_second = Some(capacity.rate);
            to.capacity_measured = measurement(capacity);
        }
    }
    let fate = match obstacle {
        _ if affected.clone().next().is_none() => match writes {
            Some(_) => obstacle.unwrap_or(Fate::Moved),
            None => Fate::Unaffected,
        },
        _ if affected.all(|(order, _)| order.iter().all(|name| !without.regions[name].takes())) => {
            Fate::Nowhere
        }
        Some(fate) => {
            let share = with.regions[region].planned / wanted.total().max(f64::MIN_POSITIVE);
            unserved = ByPriority(wanted.0.map(|rate| rate * share));
            prediction.destinations = Vec::new();
            fate
        }
        None if without.sheds() => Fate::Shed,
        None if prediction.destinations.iter().any(is_unknown) => Fate::Unknown,
        None => Fate::Moved,
    };
    prediction.set_fate(fate);
    prediction.demand_per_second = wanted.total();
    prediction.unserved = Some(unserved.into());
    prediction.summary = summary(&prediction, wanted, unserved);
    if let Some(writes) = writes.filter(|_| !matches!(fate, Fate::Nowhere | Fate::Stays)) {
        prediction.writes_wait = writes.wait();
        prediction.summary = if prediction.destinations.is_empty() && fate == Fate::Moved {
            writes.in_words()
        } else {
            format!("{}; {}", writes.in_words(), prediction.summary)
        };
    }
    prediction
}

fn shed(plan: &Plan) -> ByPriority {
    let of = |priority: Priority| {
        let origins = plan.origins.values();
        origins
            .map(|origin| {
                origin.demand
                    * origin.mix.shares()[priority]
                    * (1.0 - origin.mix.admitted(priority, origin.shares.iter().sum()))
            })
            .sum()
    };
    ByPriority(Priority::ALL.map(of))
}

fn destinations(with: &Plan, without: &Plan) -> Vec<v1::Destination> {
    let fuller = without.regions.iter().filter(|(name, figures)| {
        figures.planned > with.regions[*name].planned + NOTHING * with.demand()
    });
    let destinations = fuller.map(|(name, figures)| v1::Destination {
        region: name.to_string(),
        requests_per_second: figures.planned,
        capacity_per_second: figures.capacity,
        capacity_learned: figures.capacity.is_some() && !figures.configured,
        ..Default::default()
    });
    destinations.collect()
}

/// Returns true if there is no way to tell whether a region could handle its predicted traffic. A
/// capacity that was learned rather than configured is only a lower bound, because it reflects what
/// the region has served so far.
fn is_unknown(to: &v1::Destination) -> bool {
    to.capacity_per_second
        .is_none_or(|capacity| to.capacity_learned && to.requests_per_second > capacity)
}

fn summary(prediction: &v1::Prediction, wanted: ByPriority, unserved: ByPriority) -> String {
    let mut parts = Vec::from_iter(prediction.destinations.iter().map(|to| {
        let capacity = match to.capacity_per_second.map(rate) {
            None => "capacity unknown".to_owned(),
            Some(known) if is_unknown(to) => format!("capacity unknown beyond {known}"),
            Some(known) if to.capacity_learned => format!("learned capacity {known}"),
            Some(known) if to.capacity_measured.is_empty() => format!("capacity {known}"),
            Some(known) => format!("capacity {known} as measured {}", to.capacity_measured),
        };
        format!(
            "{} gets {}/s, {capacity}",
            to.region,
            rate(to.requests_per_second)
        )
    }));
    let lost = rate(unserved.total());
    parts.extend(match prediction.fate() {
        Fate::Unaffected => Some("no requests go to this region".to_owned()),
        Fate::Nowhere => Some(format!("{lost}/s have nowhere to go")),
        Fate::NeedsApproval => Some(format!(
            "{lost}/s are rejected until a failover plan is approved"
        )),
        Fate::Stays => Some(format!(
            "{lost}/s stay in this region, because the service's mode is not ENFORCE"
        )),
        Fate::Shed => {
            let shed = Priority::ALL
                .into_iter()
                .rev()
                .filter(|priority| unserved[*priority] > NOTHING * wanted[*priority]);
            let shed = shed.map(|priority| {
                format!(
                    "{:.0} % of {}",
                    100.0 * unserved[priority] / wanted[priority],
                    priority.as_str()
                )
            });
            Some(format!(
                "sheds {lost}/s: {}",
                Vec::from_iter(shed).join(", ")
            ))
        }
        _ => parts.is_empty().then(|| "no requests".to_owned()),
    });
    parts.join("; ")
}

fn unserved(prediction: &v1::Prediction) -> f64 {
    prediction.unserved.map_or(0.0, |rates| {
        rates.critical + rates.high + rates.normal + rates.low
    })
}

/// Combines the services' predictions for the loss of a region into one response, with the
/// worst-affected service first. The totals count only services that have had requests.
pub(super) fn sum_up(mut services: Vec<v1::ServiceLoss>) -> v1::PredictLossResponse {
    let badness =
        |at: &Option<v1::Prediction>| at.as_ref().map(|at| ((1e3 * unserved(at)) as u64, at.fate));
    services.sort_by_key(|loss| std::cmp::Reverse((badness(&loss.now), badness(&loss.peak))));
    let used = services.iter().filter(|loss| {
        loss.peak
            .as_ref()
            .is_some_and(|peak| peak.demand_per_second > 0.0)
    });

    v1::PredictLossResponse {
        now: Some(total(used.clone().flat_map(|loss| &loss.now))),
        peak: Some(total(used.flat_map(|loss| &loss.peak))),
        services,
        ..Default::default()
    }
}

fn total<'a>(predictions: impl Iterator<Item = &'a v1::Prediction> + Clone) -> v1::LossTotal {
    let mut total = v1::LossTotal::default();
    for prediction in predictions.clone() {
        total.demand_per_second += prediction.demand_per_second;
        total.unserved_per_second += unserved(prediction);
        total.services_with_waiting_writes += u32::from(prediction.writes_wait);
    }
    let fates = predictions.map(v1::Prediction::fate);
    let counts = in_words(fates.clone(), false);
    let (yes, counts) = match total.services_with_waiting_writes {
        0 => ("yes", counts),
        some => (
            "not at once",
            format!("{counts}, but the writes of {some} would wait to be moved"),
        ),
    };
    let (survival, summary) = match fates.max() {
        None => (
            Survival::Unknown,
            "unknown: no requests were seen".to_owned(),
        ),
        Some(Fate::Unaffected) => (
            Survival::Yes,
            "yes: no requests go to this region".to_owned(),
        ),
        Some(Fate::Moved) => (Survival::Yes, format!("{yes}: {counts}")),
        Some(Fate::Unknown) => (Survival::Unknown, format!("unknown: {counts}")),
        Some(_) => (
            Survival::No,
            format!(
                "no: {counts}; {} of {} requests/s not served",
                rate(total.unserved_per_second),
                rate(total.demand_per_second)
            ),
        ),
    };
    total.set_survival(survival);
    total.summary = summary;
    total
}

/// Summarises what the loss of a region does to many services, such as "31 services moved, 2 shed,
/// 2 have nowhere to go". If `has_happened` is false, the text is worded as a prediction ("would
/// move").
pub(crate) fn in_words(fates: impl Iterator<Item = Fate> + Clone, has_happened: bool) -> String {
    let mut parts = Vec::new();
    for (fate, would, of_one, of_many) in [
        (Fate::Moved, "would move", "moved", "moved"),
        (
            Fate::Unknown,
            "would move to a region of unknown capacity",
            "moved",
            "moved",
        ),
        (Fate::Shed, "would shed", "shed", "shed"),
        (
            Fate::NeedsApproval,
            "would wait for approval",
            "waits for approval",
            "wait for approval",
        ),
        (Fate::Stays, "would stay there", "stays there", "stay there"),
        (
            Fate::Nowhere,
            "would have nowhere to go",
            "has nowhere to go",
            "have nowhere to go",
        ),
    ] {
        let count = fates.clone().filter(|one| *one == fate).count();
        let (noun, verb) = if count == 1 {
            ("service ", of_one)
        } else {
            ("services ", of_many)
        };
        if count > 0 {
            parts.push(format!(
                "{count} {}{}",
                if parts.is_empty() { noun } else { "" },
                if has_happened { verb } else { would }
            ));
        }
    }
    parts.join(", ")
}

fn rate(per_second: f64) -> String {
    let decimals = [9.95, 0.095]
        .iter()
        .filter(|below| (1e-9..**below).contains(&per_second))
        .count();
    format!("{:.decimals$}", per_second.abs())
}

#[cfg(test)]
mod tests {
    use fleet_rules::{moves::Interchangeable, plan::RegionInput};

    use super::*;
    use crate::reporting::what_if::writes::Mover;

    const WELL: RegionInput = RegionInput {
        capacity: None,
        configured: false,
        admission: 1.0,
        drained: false,
        calm: true,
    };

    /// Predicts the loss of `region` for a service with 10 CRITICAL and 30 LOW requests per second
    /// that prefer east.
    fn lose(region: &str, west: RegionInput, obstacle: Option<Fate>) -> v1::Prediction {
        predict(input(west), &BTreeMap::new(), None, region, obstacle)
    }

    fn input(west: RegionInput) -> PlanInput {
        let order = ["east", "west"].map(|name| RegionName::new(name).unwrap());
        PlanInput {
            regions: order.clone().into_iter().zip([WELL, west]).collect(),
            origins: [(order.into(), ByPriority([10.0, 0.0, 0.0, 30.0]))].into(),
            target_utilization: 0.8,
            failback_per_second: f64::INFINITY,
        }
    }

    #[test]
    fn a_measured_capacity_applies_with_its_source_unless_one_is_configured() {
        let (name, mut capacity) = (RegionName::new("west").unwrap(), Capacity::default());
        (capacity.rate, capacity.in_drill) = (42.0, true);
        capacity.time = Timestamp::from_millis(90_000_000);
        let measured = BTreeMap::from([(&name, capacity)]);
        let configured = RegionInput {
            capacity: Some(50.0),
            configured: true,
            ..WELL
        };
        let summaries = [WELL, configured]
            .map(|west| predict(input(west), &measured, None, "east", None).summary);
        assert_eq!(
            summaries,
            [
                "west gets 40/s, capacity 42 as measured in a drill on 1970-01-02 at 01:00 UTC",
                "west gets 40/s, capacity 50"
            ]
        );
    }

    #[test]
    fn it_says_where_requests_go_and_who_is_shed_and_calls_an_unknown_capacity_unknown() {
        let taking = |capacity, configured| RegionInput {
            capacity: Some(capacity),
            configured,
            ..WELL
        };
        for (west, fate, summary) in [
            (
                taking(50.0, true),
                Fate::Moved,
                "west gets 40/s, capacity 50",
            ),
            (
                taking(25.0, true),
                Fate::Shed,
                "west gets 20/s, capacity 25; sheds 20/s: 67 % of LOW",
            ),
            (
                taking(45.0, false),
                Fate::Moved,
                "west gets 40/s, learned capacity 45",
            ),
            (
                taking(25.0, false),
                Fate::Unknown,
                "west gets 40/s, capacity unknown beyond 25",
            ),
            (WELL, Fate::Unknown, "west gets 40/s, capacity unknown"),
            (
                RegionInput {
                    drained: true,
                    ..WELL
                },
                Fate::Nowhere,
                "40/s have nowhere to go",
            ),
        ] {
            let prediction = lose("east", west, None);
            assert_eq!(
                (prediction.fate(), prediction.summary.as_str()),
                (fate, summary)
            );
        }
    }

    /// Predicts the loss of `region` for a service whose POPs prefer east, and whose write region is
    /// west.
    fn lose_with_writes(
        region: &str,
        interchangeable: Interchangeable,
        mover: Mover,
    ) -> v1::Prediction {
        let mut input = input(WELL);
        for figures in input.regions.values_mut() {
            (figures.capacity, figures.configured) = (Some(100.0), true);
        }
        let regions = whole::WriteRegions {
            interchangeable,
            of: input
                .origins
                .keys()
                .map(|order| (order.clone(), 1))
                .collect(),
            share: 0.0,
        };
        predict(
            input,
            &BTreeMap::new(),
            Some(&Writes { regions, mover }),
            region,
            None,
        )
    }

    #[test]
    fn it_says_what_the_writes_of_a_lost_region_wait_for() {
        use Interchangeable::{ForRepeatable, Never, WhileDown};
        let then = "east gets 40/s, capacity 100";
        for (setting, mover, wait, summary) in [
            (
                WhileDown,
                Mover::Operator,
                true,
                format!("writes get 503 until an operator moves them; {then}"),
            ),
            (
                Never,
                Mover::RoleCheck,
                true,
                format!(
                    "reads and writes get 503 until another region passes the role check; {then}"
                ),
            ),
            (
                ForRepeatable,
                Mover::Operator,
                true,
                "writes get 503 until an operator moves them".to_owned(),
            ),
            (
                WhileDown,
                Mover::Drain,
                false,
                format!("the drain moves the writes too; {then}"),
            ),
            (
                WhileDown,
                Mover::RoleCheckDuringDrain,
                false,
                format!("reads and writes stay until another region passes the role check; {then}"),
            ),
        ] {
            let found = lose_with_writes("west", setting, mover);
            assert_eq!(
                (found.fate(), found.writes_wait, found.summary),
                (Fate::Moved, wait, summary)
            );
        }
    }

    #[test]
    fn waiting_writes_fail_no_prediction_and_a_standby_that_pops_prefer_is_no_loss() {
        let both = ["east", "west"]
            .map(|region| lose_with_writes(region, Interchangeable::WhileDown, Mover::Operator));
        assert_eq!(
            (both[0].fate(), both[0].writes_wait),
            (Fate::Unaffected, false)
        );
        let total = total(both.iter());
        assert_eq!(total.survival(), Survival::Yes);
        assert_eq!(
            total.summary,
            "not at once: 1 service would move, but the writes of 1 would wait to be moved"
        );
    }

    #[test]
    fn an_unapproved_standby_saves_nobody_and_an_idle_one_is_no_loss() {
        let waits = ["east", "west"].map(|region| lose(region, WELL, Some(Fate::NeedsApproval)));
        assert_eq!(
            total(waits.iter()).summary,
            "no: 1 service would wait for approval; 40 of 80 requests/s not served"
        );
        assert_eq!(total(waits[1..].iter()).survival(), Survival::Yes);
    }
}
