//! Renders the fleet summary for `rampctl status`.

use rampmeter_api::v1::{Backend, GetFleetResponse, PopSummary, ProblemKind, Replica};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

/// The maximum number of backends with an open breaker that `rampctl status` lists by name.
pub(crate) const NAMED: u32 = 5;

/// Renders the fleet summary, starting with any regions that are down.
/// `open` holds at most [`NAMED`] backends with an open breaker, which are listed by name.
pub(crate) fn render(fleet: &GetFleetResponse, open: &[Backend], eye: Eye) -> String {
    let mut facts = Table::plain();
    let mut fact = |name: &str, value: Word| facts.row([Word::new(name, Tone::Faint), value]);
    fact("version", Word::plain(&fleet.version));
    fact(
        "config",
        Word::plain(format_args!("revision {}", fleet.config_revision)),
    );
    fact("store", store(fleet));
    fact("backends", backends(fleet));
    if !open.is_empty() {
        fact("open", names(open, fleet.backends_open));
    }
    if let Some(by_hand) = by_hand(fleet) {
        fact("manual", by_hand);
    }
    fact("agents", agents(fleet));
    for replica in &fleet.replicas {
        fact("replica", Word::plain(describe(replica)));
    }
    let problems = fleet.problems_with_subjects();
    let (down, problems): (Vec<_>, Vec<_>) =
        problems.partition(|(_, about)| about.kind() == ProblemKind::RegionOutage);
    let mut out = String::new();
    for (region, _) in down {
        Word::new(region, Tone::Bad).write(&mut out, 0, eye.colour);
        out += "\n\n";
    }
    out += &facts.render(eye.colour);
    if !problems.is_empty() {
        out += "\n";
        for (problem, about) in problems {
            let tone = if about.minor { Tone::Warn } else { Tone::Bad };
            Word::new(problem, tone).write(&mut out, 0, eye.colour);
            out += "\n";
        }
    }
    if !fleet.pops.is_empty() {
        out += "\n";
        out += &pops(&fleet.pops).render(eye.colour);
    }
    out
}

fn store(fleet: &GetFleetResponse) -> Word {
    if fleet.store_available {
        Word::plain(format_args!("{}, available", fleet.store))
    } else {
        Word::new(
            format_args!(
                "{}, NOT available: changes cannot reach the whole fleet",
                fleet.store
            ),
            Tone::Bad,
        )
    }
}

/// Returns the colour for a healthy line of the status output: green if the whole fleet has no
/// problems, and plain if there is a problem elsewhere.
fn well(fleet: &GetFleetResponse) -> Tone {
    if fleet.problems.is_empty() {
        Tone::Good
    } else {
        Tone::Plain
    }
}

fn backends(fleet: &GetFleetResponse) -> Word {
    let open = fleet.backends_open;
    let half_open = fleet.backends_half_open;
    let ramping = fleet.backends_ramping;
    let tone = match (open, half_open + ramping) {
        (0, 0) => well(fleet),
        (0, _) => Tone::Warn,
        _ => Tone::Bad,
    };
    let text = format!(
        "{}: {open} open, {half_open} half-open, {ramping} ramping",
        fleet.backends
    );
    Word::new(text, tone)
}

/// Lists the names of the backends in `some`, and says how many more there are out of the total
/// `all`, as in `payments/us-east, search/eu-west and 3 more`.
fn names(some: &[Backend], all: u32) -> Word {
    let names: Vec<_> = some.iter().map(|backend| backend.name.as_str()).collect();
    let more = match (all as usize).saturating_sub(names.len()) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    Word::new(names.join(", ") + &more, Tone::Bad)
}

/// Summarises the operators' drains, overrides and drills, because breaker states alone do not
/// reveal these actions. Returns `None` if no such action is in effect.
fn by_hand(fleet: &GetFleetResponse) -> Option<Word> {
    let counts = [
        (fleet.backends_drained, "drained"),
        (fleet.backends_overridden, "overridden"),
        (fleet.drills_running, "in a drill"),
    ];
    let some = counts.iter().filter(|(count, _)| *count > 0);
    let words: Vec<_> = some
        .map(|(count, what)| format!("{count} {what}"))
        .collect();
    (!words.is_empty()).then(|| Word::new(words.join(", "), Tone::Warn))
}

fn agents(fleet: &GetFleetResponse) -> Word {
    let behind = fleet.agents.saturating_sub(fleet.agents_in_sync);
    let tone = match (fleet.agents, behind) {
        (0, _) => Tone::Bad,
        (_, 0) => well(fleet),
        _ => Tone::Warn,
    };
    Word::new(
        format_args!("{}: {} in sync", fleet.agents, fleet.agents_in_sync),
        tone,
    )
}

fn describe(replica: &Replica) -> String {
    let last_report = words::wire_duration(replica.last_heard);
    let Replica { name, agents, .. } = replica;
    let plural = if *agents == 1 { "" } else { "s" };
    format!("{name}, {agents} agent{plural}, last seen {last_report} ago")
}

fn pops(pops: &[PopSummary]) -> Table {
    let mut table = Table::new(&["POP", "AGENTS", "REGION ORDER"]);
    for pop in pops {
        let order = pop.region_order.join(", ");
        let agents = match pop.agents {
            0 => Word::new("none", Tone::Bad),
            some => Word::plain(some),
        };
        table.row([Word::plain(&pop.pop), agents, order.into()]);
    }
    table
}
