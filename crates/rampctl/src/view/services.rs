//! Renders the table of services, and the details of a single service.

use rampmeter_api::v1::{
    Backend, Drain, GetServiceResponse, QuotaStatus, Service, ServiceTraffic, WriteRegionStatus,
};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::{Eye, backends, drills, plans, write_regions},
    words,
};

/// Renders a table with one row for each service.
pub(crate) fn list(services: &[Service], backends: &[Backend], eye: Eye) -> String {
    let mut table = Table::new(&["SERVICE", "REQ/S", "REJECTED/S", "REGIONS", "ROUTES"]);
    for service in services {
        let own = |backend: &&Backend| service.backends.contains(&backend.name);
        let own: Vec<_> = backends.iter().filter(own).collect();
        let served: f64 = own
            .iter()
            .filter_map(|b| Some(b.traffic?.requests_per_second))
            .sum();
        let traffic = service.traffic.as_ref();
        let refused = traffic.map_or(0.0, |t| t.refused_per_second + t.over_quota_per_second);
        table.row([
            Word::plain(&service.name),
            words::rate(served).into(),
            if refused > 0.0 {
                Word::new(words::rate(refused), Tone::Warn)
            } else {
                words::rate(refused).into()
            },
            regions(&own),
            Word::plain(service.routes.join(" | ")),
        ]);
    }
    table.render(eye.colour)
}

/// Returns a line for each service that rejects requests before choosing a backend, because of its
/// quota or a lack of capacity. These requests are listed separately because no backend's
/// statistics include them.
pub(crate) fn refused_before(services: &[Service]) -> String {
    let mut text = String::new();
    for service in services {
        let traffic = service.traffic.unwrap_or_default();
        let mut parts = Vec::new();
        if traffic.shed_per_second > 0.0 {
            let rate = words::rate(traffic.shed_per_second);
            parts.push(format!("{rate}/s because no region has spare capacity"));
        }
        if traffic.over_quota_per_second > 0.0 {
            let rate = words::rate(traffic.over_quota_per_second);
            parts.push(format!("{rate}/s because of its quota"));
        }
        if !parts.is_empty() {
            let parts = parts.join("; ");
            text += &format!("{} is also rejecting {parts}\n", service.name);
        }
    }
    text
}

/// Lists the state of each of a service's regions, as in `us-east CLOSED, us-west OPEN`.
fn regions(backends: &[&Backend]) -> Word {
    let all_pass = backends
        .iter()
        .all(|backend| backend.admission() >= 1.0 && backend.drain.is_none());
    let state = |backend: &Backend| match backend.drain {
        Some(_) => "drained",
        None => backend.state().word(),
    };
    let regions: Vec<_> = backends
        .iter()
        .map(|backend| format!("{} {}", region(backend), state(backend)))
        .collect();
    let tone = if all_pass { Tone::Good } else { Tone::Warn };
    Word::new(regions.join(", "), tone)
}

fn region(backend: &Backend) -> &str {
    backend
        .name
        .split_once('/')
        .map_or("", |(_, region)| region)
}

/// Renders the details of one service, including where its traffic goes and why.
pub(crate) fn render(
    answer: &GetServiceResponse,
    writes: Option<&WriteRegionStatus>,
    eye: Eye,
) -> String {
    let mut out = String::new();
    if !answer.summary.is_empty() {
        Word::plain(&answer.summary).write(&mut out, 0, eye.colour);
        out += "\n\n";
    }
    facts(answer, writes).write(&mut out, "", eye.colour);
    out += "\nRegions\n";
    states(answer, eye).write(&mut out, "  ", eye.colour);
    if let Some(plan) = &answer.plan {
        out += "\nFailover plan\n";
        plans::origins(&plan.origins).write(&mut out, "  ", eye.colour);
    }
    if !answer.drains.is_empty() {
        out += "\nDrains\n";
        drains(&answer.drains, eye).write(&mut out, "  ", eye.colour);
    }
    if !answer.quotas.is_empty() {
        out += "\nQuotas\n";
        quotas(&answer.quotas).write(&mut out, "  ", eye.colour);
    }
    if let Some(drill) = &answer.drill {
        out += "\nDrill\n";
        drills::table([drill]).write(&mut out, "  ", eye.colour);
    }
    out
}

fn facts(answer: &GetServiceResponse, writes: Option<&WriteRegionStatus>) -> Table {
    let mut table = Table::plain();
    let mut fact = |name: &str, value: Word| table.row([Word::new(name, Tone::Faint), value]);
    if let Some(service) = &answer.service {
        fact("service", Word::plain(&service.name));
        fact("routes", Word::plain(service.routes.join(" | ")));
    }
    if let Some(writes) = writes {
        fact("writes", write_regions::brief(writes));
    }
    if let Some(traffic) = &answer.traffic {
        let demand = traffic.demand.unwrap_or_default();
        let mix = match words::by_priority(&demand) {
            none if none.is_empty() => none,
            some => format!(" ({some})"),
        };
        let total = words::rate(words::total(&demand));
        fact("demand", format!("{total}/s{mix}").into());
        fact("outcomes", callers(traffic));
    }
    if let Some(plan) = &answer.plan {
        let version = words::version(plan.version);
        fact("plan", format!("{version}: {}", plan.summary).into());
    }
    if let Some(plan) = &answer.proposed_plan {
        let version = words::version(plan.version);
        let text = format!("{version} is waiting for approval: {}", plan.summary);
        fact("", Word::new(text, Tone::Warn));
    }
    table
}

pub(crate) fn callers(traffic: &ServiceTraffic) -> Word {
    let ServiceTraffic {
        succeeded_per_second,
        failed_per_second,
        refused_per_second,
        shed_per_second,
        shadowed_per_second,
        over_quota_per_second,
        ..
    } = *traffic;
    let mut text = format!(
        "{}/s served, {}/s failed, {}/s rejected",
        words::rate(succeeded_per_second),
        words::rate(failed_per_second),
        words::rate(refused_per_second)
    );
    if shed_per_second > 0.0 {
        text += &format!(", {}/s of them shed", words::rate(shed_per_second));
    }
    if over_quota_per_second > 0.0 {
        let rate = words::rate(over_quota_per_second);
        text += &format!(", {rate}/s over the quota");
    }
    if shadowed_per_second > 0.0 {
        let rate = words::rate(shadowed_per_second);
        text += &format!("; ENFORCE mode would have moved or rejected {rate}/s");
    }
    let refused = refused_per_second + over_quota_per_second;
    let tone = match (shed_per_second > 0.0, refused > 0.0) {
        (true, _) => Tone::Bad,
        (false, true) => Tone::Warn,
        (false, false) => Tone::Plain,
    };
    Word::new(text, tone)
}

fn states(answer: &GetServiceResponse, eye: Eye) -> Table {
    let mut table = Table::new(&[
        "REGION",
        "STATE",
        "ADMISSION",
        "REQ/S",
        "PLANNED/S",
        "CAPACITY/S",
        "NOTE",
    ]);
    let planned = answer.plan.iter().flat_map(|plan| &plan.regions);
    let planned: Vec<_> = planned.collect();
    for backend in &answer.backends {
        let region = region(backend);
        let figures = planned.iter().find(|figures| figures.region == region);
        let traffic = backend.traffic.unwrap_or_default();
        let rate = figures.map(|figures| words::rate(figures.planned_per_second));
        // The plan does not know a capacity that an overload has shown.
        let capacity = match (figures, backend.capacity_per_second) {
            (Some(figures), Some(rate)) if !figures.capacity_configured => plans::learned(rate),
            (Some(figures), _) => plans::capacity(figures),
            (None, _) => "-".to_owned(),
        };
        table.row([
            Word::plain(region),
            words::state(backend.state()),
            backends::admission(backend),
            words::rate(traffic.requests_per_second).into(),
            rate.unwrap_or("-".to_owned()).into(),
            capacity.into(),
            backends::note(backend, eye).into(),
        ]);
    }
    table
}

fn drains(drains: &[Drain], eye: Eye) -> Table {
    let mut table = Table::new(&["REGION", "BY", "EXPIRES", "REASON"]);
    for drain in drains {
        let reason = if drain.break_glass {
            format!("{} (break glass)", drain.reason)
        } else {
            drain.reason.clone()
        };
        let ends = words::until(drain.expire_time, eye.now);
        table.row([
            Word::new(&drain.region, Tone::Warn),
            Word::plain(&drain.actor),
            ends.unwrap_or("-".to_owned()).into(),
            reason.into(),
        ]);
    }
    table
}

fn quotas(quotas: &[QuotaStatus]) -> Table {
    let mut table = Table::new(&["KEY", "RATE/S", "DEMAND/S", "ADMITTED/S", "AGENTS"]);
    for quota in quotas {
        let over = quota.wanted_per_second > quota.admitted_per_second;
        let tone = if over { Tone::Warn } else { Tone::Plain };
        let key = match quota.key.as_str() {
            "" => "(all)",
            key => key,
        };
        table.row([
            Word::plain(key),
            words::rate(quota.rate).into(),
            Word::new(words::rate(quota.wanted_per_second), tone),
            words::rate(quota.admitted_per_second).into(),
            quota.agents.into(),
        ]);
    }
    table
}
