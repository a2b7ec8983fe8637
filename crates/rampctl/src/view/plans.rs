//! Renders failover plans, which say how much of a service's traffic goes to each region.

use rampmeter_api::v1::{GetServiceResponse, OriginPlan, Plan, RegionFigures};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

/// Renders a service's active failover plan, and any plan that is waiting for approval.
pub(crate) fn render(answer: &GetServiceResponse, eye: Eye) -> String {
    let service = answer.service.as_ref().map_or("", |s| s.name.as_str());
    let mut out = match &answer.plan {
        Some(plan) => one("active", plan, eye),
        None => format!("{service} has no active failover plan: each POP uses its home region\n"),
    };
    if let Some(plan) = &answer.proposed_plan {
        out += "\n";
        out += &one("waiting for approval", plan, eye);
        let version = words::version(plan.version);
        out += &format!(
            "\nTo approve, run: rampctl plan approve {service} --version {version} --reason …\n"
        );
    }
    out
}

/// Renders one failover plan, with a heading that starts with `title`.
pub(crate) fn one(title: &str, plan: &Plan, eye: Eye) -> String {
    let version = words::version(plan.version);
    let made = words::clock(plan.create_time);
    let mut out = String::new();
    let heading = format!("{title}: plan {version}, created {made} UTC");
    Word::plain(heading).write(&mut out, 0, eye.colour);
    out += "\n";
    if !plan.summary.is_empty() {
        out += "  ";
        Word::plain(&plan.summary).write(&mut out, 0, eye.colour);
        out += "\n";
    }
    origins(&plan.origins).write(&mut out, "  ", eye.colour);
    regions(&plan.regions).write(&mut out, "  ", eye.colour);
    out
}

/// Builds a table of the regions to which a failover plan sends traffic. POPs that prefer regions
/// in the same order share one row.
pub(crate) fn origins(origins: &[OriginPlan]) -> Table {
    let mut table = Table::new(&["POP REGION ORDER", "DEMAND/S", "SENT TO", "SHED"]);
    for origin in origins {
        let sent: f64 = origin.regions.iter().map(|region| region.share).sum();
        // Traffic that is sent to no region is shed. Ignore a remainder below 0.1 %, because the
        // regions' shares are rounded.
        let shed = match 1.0 - sent {
            none if none < 0.001 => Word::new("-", Tone::Faint),
            some => Word::new(words::percent(some), Tone::Bad),
        };
        table.row([
            origin.region_order.join(", ").into(),
            words::rate(origin.demand_per_second).into(),
            goes_to(origin).into(),
            shed,
        ]);
    }
    table
}

fn goes_to(origin: &OriginPlan) -> String {
    let parts = origin.regions.iter().map(|region| {
        let room = match region.headroom {
            room if room > 0.0 => format!(" (headroom {})", words::percent(room)),
            _ => String::new(),
        };
        format!("{} {}{room}", region.region, words::percent(region.share))
    });
    parts.collect::<Vec<_>>().join(", ")
}

fn regions(regions: &[RegionFigures]) -> Table {
    let mut table = Table::new(&["REGION", "PLANNED/S", "CAPACITY/S", "ADMISSION", "NOTE"]);
    for region in regions {
        let (admission, note) = if region.drained {
            (0.0, Word::new("drained", Tone::Warn))
        } else {
            (region.admission, Word::default())
        };
        table.row([
            Word::plain(&region.region),
            words::rate(region.planned_per_second).into(),
            capacity(region).into(),
            words::admission(admission),
            note,
        ]);
    }
    table
}

/// Formats a region's capacity in requests per second. A capacity that was learned from traffic
/// instead of configured is marked, as in `400 (learned)`.
pub(crate) fn capacity(region: &RegionFigures) -> String {
    match region.capacity_per_second {
        None => "not known".to_owned(),
        Some(rate) if region.capacity_configured => words::rate(rate),
        Some(rate) => learned(rate),
    }
}

pub(crate) fn learned(capacity: f64) -> String {
    format!("{} (learned)", words::rate(capacity))
}
