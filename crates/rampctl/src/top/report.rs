//! Builds the secondary pages of `rampctl top`, each of which is scrollable text about one topic.
//! This module does no I/O.

use rampmeter_api::v1::{Agent, Event};

use super::fleet::{EVENTS, Fleet, matches};
use crate::{
    style::{Tone, Word},
    table::Table,
    view::{Eye, access, agents, events},
    words,
};

/// The maximum number of agents listed on the Agents page. The others can be found by searching.
const AGENTS: usize = 500;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Topic {
    /// The page that explains why the named backend is in its current state.
    Backend(String),
    /// The page that shows how the named service's traffic is distributed across regions.
    Service(String),
    Endpoints,
    Routes,
    Agents,
    Events,
    /// The page that lists the operators' manual actions: overrides, drains and drills.
    ByHand,
}

impl Topic {
    /// Returns the pages that the Tab key cycles through, including a page for `service` if one is
    /// given. A `None` entry stands for the main page.
    pub(super) fn tabs(service: Option<&str>) -> Vec<Option<Self>> {
        let service = service.map(|name| Self::Service(name.to_owned()));
        let others = [
            Self::Endpoints,
            Self::Routes,
            Self::Agents,
            Self::Events,
            Self::ByHand,
        ];
        let topics = service.into_iter().chain(others).map(Some);
        [None].into_iter().chain(topics).collect()
    }

    pub(super) fn title(&self) -> &str {
        match self {
            Self::Backend(name) | Self::Service(name) => name,
            Self::Endpoints => "Endpoints",
            Self::Routes => "Routes",
            Self::Agents => "Agents",
            Self::Events => "Events",
            Self::ByHand => "Manual actions",
        }
    }

    pub(super) fn has_search(&self) -> bool {
        !matches!(self, Self::Backend(_) | Self::Service(_) | Self::ByHand)
    }
}

/// A page, and the search that the control plane applies to its rows.
pub(super) type Query = (Topic, String);

#[derive(Debug)]
pub(super) struct Report {
    pub(super) topic: Topic,
    /// The scroll position, as the number of lines hidden above the screen.
    pub(super) top: usize,
    pub(super) search: String,
}

impl Report {
    pub(super) fn new(topic: Topic) -> Self {
        Self {
            topic,
            top: 0,
            search: String::new(),
        }
    }

    /// Returns what to fetch for this page. Endpoints and routes are searched at the control plane,
    /// because only the worst of them are fetched.
    pub(super) fn query(&self) -> Query {
        let is_remote = matches!(self.topic, Topic::Endpoints | Topic::Routes);
        let search = is_remote.then(|| self.search.clone());
        (self.topic.clone(), search.unwrap_or_default())
    }

    /// Returns all lines of the page, wrapped to `width` columns.
    pub(super) fn lines(&self, fleet: &Fleet, width: usize, mut eye: Eye) -> Vec<Vec<Word>> {
        eye.width = Some(width);
        let printed = match &fleet.printed {
            Some((topic, text)) if *topic == self.topic => text,
            _ => "Waiting for the control plane…",
        };
        let text = match self.topic {
            Topic::Backend(_) | Topic::Service(_) | Topic::Endpoints | Topic::Routes => {
                printed.to_owned()
            }
            Topic::Agents => list_agents(fleet, &self.search, eye),
            Topic::Events => list_events(fleet, &self.search, eye),
            Topic::ByHand => format!("{}\n{printed}", overrides_and_drains(fleet, eye)),
        };
        crate::wrap::page(&text, width)
    }
}

/// Renders the Agents page. Rejected agents come first, then agents with problems, then the rest.
fn list_agents(fleet: &Fleet, search: &str, eye: Eye) -> String {
    let is_wanted = |one: &&Agent| {
        let host = fleet.hosts.get(&one.name).map_or("", |host| &host.name);
        let text = format!(
            "{} {} {} {} {host}",
            one.name, one.pop, one.version, one.address
        );
        matches(search, &text)
    };
    let mut found: Vec<_> = fleet.agents.agents.iter().filter(is_wanted).collect();
    found.sort_by_key(|one| {
        let is_well = one.config_error.is_empty() && one.suspect_for.is_empty();
        (!one.lost, one.in_sync, is_well)
    });
    let more = found.len().saturating_sub(AGENTS);
    found.truncate(AGENTS);
    let mut text = access::refused(&fleet.agents.refused, eye) + "\n";
    text += &if found.is_empty() {
        "No agents.".to_owned()
    } else {
        agents::brief(&found, &fleet.hosts, eye)
    };
    if more > 0 {
        text += &format!("{more} more agents: press / to search.");
    }
    text.trim_start().to_owned()
}

fn list_events(fleet: &Fleet, search: &str, eye: Eye) -> String {
    let plain = Eye {
        colour: false,
        width: None,
        ..eye
    };
    let is_wanted = |one: &&Event| matches(search, &events::line(one, plain));
    let folded = fleet.folded_events();
    let found: Vec<_> = folded.iter().filter(is_wanted).collect();
    let mut text = if found.is_empty() {
        "No events.\n".to_owned()
    } else {
        events::table(found.into_iter(), "", eye)
    };
    if fleet.events.len() == EVENTS {
        text +=
            &format!("Showing the newest {EVENTS} events. Run `rampctl events` for older ones.");
    }
    text
}

fn overrides_and_drains(fleet: &Fleet, eye: Eye) -> String {
    let mut rows = Vec::new();
    for backend in fleet.backends.values() {
        let mut add = |what: &str, actor: &str, ends, reason: &str| {
            rows.push([
                Word::plain(&backend.name),
                Word::new(what, Tone::Warn),
                Word::plain(actor),
                words::until(ends, eye.now).unwrap_or_default().into(),
                Word::plain(reason),
            ]);
        };
        if let Some(over) = &backend.r#override {
            let mode = words::mode(over.mode());
            add(mode, &over.actor, over.expire_time, &over.reason);
        }
        if let Some(drain) = &backend.drain {
            add("drained", &drain.actor, drain.expire_time, &drain.reason);
        }
    }
    if rows.is_empty() {
        return "No overrides or drains.\n".to_owned();
    }
    let mut table = Table::new(&["BACKEND", "ACTION", "BY", "EXPIRES", "REASON"]);
    rows.into_iter().for_each(|row| table.row(row));
    table.render(eye.colour)
}
