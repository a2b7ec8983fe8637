//! Renders the table of agents.

use std::collections::BTreeMap;

use rampmeter_api::v1::{Agent, Host};

use crate::{
    style::{Tone, Word},
    table::Table,
    view::Eye,
    words,
};

/// Details about the machine that each agent runs on, keyed by agent name. The map is empty if the
/// control plane is too old to provide these details.
pub(crate) type Hosts = BTreeMap<String, Host>;

pub(crate) fn render(agents: &[Agent], hosts: &Hosts, eye: Eye) -> String {
    let mut table = Table::new(&[
        "AGENT",
        "POP",
        "VERSION",
        "ADDRESS",
        "REPLICA",
        "CONNECTED",
        "LAST SEEN",
        "RTT",
        "CONFIG",
        "SYNC",
        "HOST",
        "PEER",
        "COMMIT",
        "NOTE",
    ]);
    for agent in agents {
        let host = hosts.get(&agent.name);
        table.row([
            Word::plain(&agent.name),
            Word::plain(&agent.pop),
            Word::plain(&agent.version),
            Word::plain(&agent.address),
            Word::plain(&agent.replica),
            words::ago(agent.connect_time, eye.now).into(),
            words::wire_duration(agent.last_heard).into(),
            match agent.round_trip {
                None
                | Some(prost_types::Duration {
                    seconds: 0,
                    nanos: 0,
                }) => Word::plain("-"),
                measured => words::wire_duration(measured).into(),
            },
            Word::plain(agent.config_revision),
            sync(agent),
            known(host.map(|host| &host.name)),
            known(host.map(|host| &host.peer_address)),
            commit(host),
            note(agent, host),
        ]);
    }
    table.render(eye.colour)
}

/// Renders the table of agents with fewer columns, to fit in `rampctl top`.
pub(crate) fn brief(agents: &[&Agent], hosts: &Hosts, eye: Eye) -> String {
    let mut table = Table::new(&[
        "AGENT",
        "POP",
        "SYNC",
        "LAST SEEN",
        "CONFIG",
        "VERSION",
        "HOST",
        "NOTE",
    ]);
    for agent in agents {
        let host = hosts.get(&agent.name);
        table.row([
            Word::plain(&agent.name),
            Word::plain(&agent.pop),
            sync(agent),
            words::wire_duration(agent.last_heard).into(),
            Word::plain(agent.config_revision),
            Word::plain(&agent.version),
            known(host.map(|host| {
                if host.name.is_empty() {
                    &host.peer_address
                } else {
                    &host.name
                }
            })),
            note(agent, host),
        ]);
    }
    table.render(eye.colour)
}

fn known(text: Option<&String>) -> Word {
    Word::plain(
        text.filter(|text| !text.is_empty())
            .map_or("-", String::as_str),
    )
}

fn commit(host: Option<&Host>) -> Word {
    let reported = host.filter(|host| !host.commit.is_empty());
    Word::plain(reported.map_or("unknown", |host| &host.commit))
}

fn sync(agent: &Agent) -> Word {
    match (agent.lost, agent.in_sync) {
        (true, _) => Word::new("LOST", Tone::Bad),
        (false, true) => Word::new("yes", Tone::Good),
        (false, false) => Word::new("no", Tone::Warn),
    }
}

/// Shortens an error message to its first line and at most 120 characters, to fit in a table cell.
/// Users can see the full text with `-o json`.
fn first(error: &str) -> String {
    const SHOWN: usize = 120;
    let line = error.lines().next().unwrap_or_default();
    let short: String = line.chars().take(SHOWN).collect();
    if short.len() < error.len() {
        format!("{short}…")
    } else {
        short
    }
}

fn note(agent: &Agent, host: Option<&Host>) -> Word {
    let mut notes = Vec::new();
    if let Some(host) = host.filter(|host| !host.file_error.is_empty()) {
        notes.push(format!(
            "rejected its host file: {}",
            first(&host.file_error)
        ));
    }
    notes.extend(host.iter().flat_map(|host| host.notes.clone()));
    if !agent.config_error.is_empty() {
        notes.push(format!(
            "rejected the configuration: {}",
            first(&agent.config_error)
        ));
    }
    if !agent.suspect_for.is_empty() {
        notes.push(format!(
            "sees unconfirmed failures of {}",
            agent.suspect_for.join(", ")
        ));
    }
    Word::new(notes.join("; "), Tone::Warn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_a_long_error_a_table_shows_what_fits_on_a_line() {
        let long = "é".repeat(121);
        for (error, shown) in [
            ("unknown key", "unknown key".to_owned()),
            ("first\nsecond", "first…".to_owned()),
            (&*long, format!("{}…", "é".repeat(120))),
        ] {
            assert_eq!(first(error), shown);
        }
    }
}
