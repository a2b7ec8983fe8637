//! Describes failover plans, drains and drills in sentences for operators.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    ids::RegionName,
    plan::{Plan, RegionStatistics},
    steering::{Drain, Drill, DrillState, Fault, SteeringEvent},
    text::whole,
};

/// The share of admitted requests at which a region is treated as admitting everything. A failover
/// plan's description mentions only lower shares, because higher ones would be shown as 100 %.
const FULL: f64 = 0.995;

/// Describes an event in a service's traffic routing: a change to its failover plan, its drained
/// regions or its failure drill.
pub fn steered(service: &str, happening: &SteeringEvent) -> String {
    match happening {
        SteeringEvent::PlanChanged { plan: new, .. } => plan(service, new),
        SteeringEvent::PlanProposed(new) => {
            format!("failover plan awaiting approval: {}", plan(service, new))
        }
        SteeringEvent::WritesProposed(new) => {
            let homes = homes(new);
            let regions = Vec::from_iter(homes.keys().map(|region| region.as_str()));
            let regions = regions.join(" and ");
            format!("failover plan awaiting approval: the writes of {service} go to {regions}")
        }
        SteeringEvent::PlanApproved(new) => {
            format!("failover plan approved: {}", plan(service, new))
        }
        SteeringEvent::ShedStarted { shed, demand } => format!(
            "{service} is shedding {} of {} requests/s, lowest priority first: no region has \
             spare capacity",
            whole(*shed),
            whole(*demand)
        ),
        SteeringEvent::ShedEnded => {
            format!("{service} stopped shedding requests: its regions have enough capacity again")
        }
        SteeringEvent::DrainSet(region, drain) => format!(
            "{} drained region {region} of {service} for {}: {}{}",
            by(&drain.actor),
            seconds(drain.expires.since(drain.created)),
            drain.reason,
            broken_glass(drain)
        ),
        SteeringEvent::DrainEnded(region, drain, expired) => {
            let how = if *expired { "expired" } else { "was ended" };
            let actor = by(&drain.actor);
            format!("the drain of region {region} of {service}, started by {actor}, {how}")
        }
        SteeringEvent::DrillStarted(drill) => format!(
            "{} started a drill: {} for {}: {}",
            by(&drill.actor),
            rehearsed(drill),
            seconds(drill.ends.since(drill.started)),
            drill.reason
        ),
        SteeringEvent::DrillEnded(drill) => drill.report.summary.clone(),
    }
}

/// Describes where a failover plan sends a service's traffic, and which regions are drained or only
/// partly admitted.
pub fn plan(service: &str, plan: &Plan) -> String {
    let mut parts: Vec<String> = plan
        .regions
        .iter()
        .filter_map(|(name, figures)| reduced(name, figures))
        .collect();
    let away = moves(plan);
    if away.is_empty() {
        parts.push(at_home(plan, !parts.is_empty()));
    } else {
        parts.extend(away);
    }
    format!("{service}: {}", parts.join("; "))
}

/// Describes a failover plan in which all traffic goes to its preferred region. `reduced` is true
/// if some regions are drained or admit only part of their requests. The text then also names the
/// regions in use.
fn at_home(plan: &Plan, reduced: bool) -> String {
    let demand = whole(plan.demand());
    if demand == "0" {
        return "there is almost no traffic".to_owned();
    }
    let mut text = format!("all {demand} requests/s go to their preferred region");
    let homes = homes(plan).into_iter();
    let used = homes.filter(|(_, home)| home.demand >= 0.5);
    let used: Vec<&str> = used.map(|(name, _)| name.as_str()).collect();
    // Name the regions in use only if there are any. The list omits regions with under 0.5 requests
    // per second, so it can be empty when traffic is spread thinly.
    if reduced && !used.is_empty() {
        text = format!("{text}, {}", used.join(" or "));
    }
    text
}

fn reduced(name: &RegionName, figures: &RegionStatistics) -> Option<String> {
    if figures.drained {
        return Some(format!("{name} is drained"));
    }
    match figures.admission {
        admission if admission <= 0.0 => Some(format!("{name} admits no requests")),
        admission if admission < FULL => Some(format!(
            "{name} admits {:.0} % of requests",
            admission * 100.0
        )),
        _ => None,
    }
}

/// Describes the traffic that a failover plan moves from or to one region. Returns `None` if there
/// is none.
pub fn region(plan: &Plan, revision: u64, region: &RegionName) -> Option<String> {
    let homes = homes(plan);
    let mut parts = Vec::new();
    if let Some(home) = homes.get(region).filter(|home| home.left() >= 0.5) {
        // Compute the percentage of traffic that stays in the region. Clamp it at 0, so that a
        // floating-point error is not shown as "-0 %".
        let stays = (1.0 - home.left() / home.demand).max(0.0) * 100.0;
        let demand = whole(home.demand);
        parts.push(format!("gets {stays:.0} % of its {demand} requests/s"));
        let sent = home.to.iter().filter(|(_, rate)| **rate >= 0.5);
        parts.extend(sent.map(|(to, rate)| format!("{to} takes over {}/s", whole(*rate))));
        if home.shed >= 0.5 {
            parts.push(format!("{}/s are shed", whole(home.shed)));
        }
    }
    for (name, home) in &homes {
        let from = home.to.get(region).copied().unwrap_or_default();
        if from >= 0.5 {
            parts.push(format!("takes over {} requests/s from {name}", whole(from)));
        }
    }
    let text = parts.join(", ");
    (!parts.is_empty()).then(|| format!("by plan r.{revision}, {region} {text}"))
}

/// Returns sentences that tell operators where a failover plan moves traffic. There is one sentence
/// for each region that cannot serve all of the traffic that prefers it.
fn moves(plan: &Plan) -> Vec<String> {
    let sentence = |(name, home): (&RegionName, Home<'_>)| {
        let sent = home.to.into_iter().filter(|(_, rate)| *rate >= 0.5);
        let mut parts: Vec<String> = sent
            .map(|(to, rate)| format!("{} go to {to}", whole(rate)))
            .collect();
        if home.shed >= 0.5 {
            parts.push(format!(
                "{} are shed, lowest priority first",
                whole(home.shed)
            ));
        }
        let demand = whole(home.demand);
        let what = parts.join(", ");
        (!parts.is_empty()).then(|| format!("of the {demand} requests/s for {name}, {what}"))
    };
    homes(plan).into_iter().filter_map(sentence).collect()
}

/// How a failover plan distributes the traffic whose first choice is one particular region. Holds
/// the total, the part that is rejected, and the part sent to each other region, all in requests
/// per second.
#[derive(Default)]
struct Home<'a> {
    demand: f64,
    shed: f64,
    to: BTreeMap<&'a RegionName, f64>,
}

impl Home<'_> {
    /// Returns the requests per second that their preferred region does not serve, because they are
    /// sent to other regions or rejected.
    fn left(&self) -> f64 {
        self.shed + self.to.values().sum::<f64>()
    }
}

fn homes(plan: &Plan) -> BTreeMap<&RegionName, Home<'_>> {
    let mut homes: BTreeMap<&RegionName, Home<'_>> = BTreeMap::new();
    for (order, origin) in &plan.origins {
        let Some(first) = order.get(origin.home) else {
            continue;
        };
        let home = homes.entry(first).or_default();
        home.demand += origin.demand;
        home.shed += origin.demand * (1.0 - origin.shares.iter().sum::<f64>()).max(0.0);
        for (name, share) in order
            .iter()
            .zip(&origin.shares)
            .filter(|(name, _)| *name != first)
        {
            *home.to.entry(name).or_default() += origin.demand * share;
        }
    }
    homes
}

/// Describes the result of a drill, which is a failover rehearsal with an injected fault. `why` is
/// the reason that the drill ended, and may be empty.
pub fn drill(drill: &Drill, why: &str) -> String {
    let report = &drill.report;
    let how = match drill.state {
        DrillState::Running => "is running",
        DrillState::Passed => "passed",
        DrillState::Failed => "failed",
        DrillState::GuardTripped => "was aborted by its safety limit",
        DrillState::Stopped => "was stopped",
    };
    let mut text = format!("the drill ({}) {how}", rehearsed(drill));
    if !why.is_empty() {
        text = format!("{text}: {why}");
    }
    let after = |what: &str, time: Option<Duration>| match time {
        Some(time) => format!("{what} after {}", seconds(time)),
        None => format!("not {what}"),
    };
    text = format!(
        "{text}; fault {}, traffic {}; of {} requests, {} were served, {} failed, {} were rejected",
        after("detected", report.detected_after),
        after("moved", report.moved_after),
        whole(report.requests as f64),
        whole(report.succeeded as f64),
        whole(report.failed as f64),
        whole(report.shed as f64),
    );
    match report.worst_latency_p99 {
        Some(p99) => format!("{text}; worst p99 latency {} ms", p99.as_millis()),
        None => text,
    }
}

/// Describes the fault that a drill injects, the share of requests affected, and the POPs involved.
fn rehearsed(drill: &Drill) -> String {
    let share = match drill.share {
        share if share >= 1.0 => "all".to_owned(),
        share => format!("{:.0} % of", share * 100.0),
    };
    let fault = match drill.fault {
        Fault::Error => "failing with 503".to_owned(),
        Fault::Delay(by) => format!("delayed by {} ms", by.as_millis()),
        Fault::Dead => "failing to connect".to_owned(),
    };
    let pops: Vec<&str> = drill.pops.iter().map(|pop| pop.as_str()).collect();
    let location = if pops.is_empty() {
        String::new()
    } else {
        format!(" at {}", pops.join(", "))
    };
    format!("{share} requests to {}{location} {fault}", drill.backend)
}

fn by(actor: &str) -> &str {
    match actor {
        "" => "somebody",
        actor => actor,
    }
}

const fn broken_glass(drain: &Drain) -> &'static str {
    if drain.break_glass {
        " (break-glass: this is the last available region)"
    } else {
        ""
    }
}

fn seconds(time: Duration) -> String {
    match time.as_secs_f64() {
        short if short < 10.0 => format!("{short:.1} s"),
        long => format!("{long:.0} s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::OriginPlan;

    #[test]
    fn regions_with_next_to_no_requests_are_not_named() {
        let name = |name: &str| RegionName::new(name).expect("a valid name");
        let at_home = |region: &str| {
            let origin = OriginPlan {
                demand: 0.4,
                shares: vec![1.0],
                ..OriginPlan::default()
            };
            ([name(region)].into_iter().collect(), origin)
        };
        let plan = Plan {
            origins: ["a", "b", "c"].map(at_home).into(),
            regions: [(name("d"), RegionStatistics::default())].into(),
            ..Plan::default()
        };
        let expected = "pay: d admits no requests; all 1 requests/s go to their preferred region";
        assert_eq!(super::plan("pay", &plan), expected);
    }
}
