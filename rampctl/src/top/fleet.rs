//! The fleet as last heard of. Pure: news and the time go in.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime},
};

use rampmeter_api::v1::{Backend, Event, GetFleetResponse, Graph, ListAgentsResponse, Service};

use super::{condition::Condition, report::Topic};
use crate::view::{agents::Hosts, events, outages::Ongoing};

/// How far back the figures of each backend go.
pub(super) const PAST: Duration = Duration::from_mins(15);

/// Of looks within this time, the highest figures are kept.
const STEP: Duration = Duration::from_secs(5);

/// Events that are kept, the newest.
pub(super) const EVENTS: usize = 2000;

/// What a control plane said, or that none does.
#[derive(Debug)]
pub(super) enum News {
    /// All of them, with new figures.
    Backends(Vec<Backend>),
    /// One changed.
    Backend(Box<Backend>),
    /// It exists no more.
    Removed(String),
    Fleet(GetFleetResponse, ListAgentsResponse),
    Services(Vec<Service>),
    Hosts(Hosts),
    Outages(Ongoing),
    /// Figures from before the first look.
    Graphs(Vec<Graph>),
    Event(Box<Event>),
    /// What the command for a topic prints, or why it fails.
    Printed(Topic, String),
    /// No control plane answers, and why.
    Silent(String),
    /// It answers, but not what is asked for, and why.
    Refused(String),
}

/// What is known of the fleet.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    pub(super) all: GetFleetResponse,
    pub(super) backends: BTreeMap<String, Backend>,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) agents: ListAgentsResponse,
    pub(super) hosts: Hosts,
    pub(super) outages: Ongoing,
    /// Newest first.
    pub(super) events: VecDeque<Event>,
    /// The last topic that was asked for, and what its command printed.
    pub(super) printed: Option<(Topic, String)>,
    /// The last answer.
    pub(super) heard: Option<SystemTime>,
    /// Why there is none now.
    pub(super) silent: Option<String>,
    /// There is one, but it refuses.
    pub(super) refused: bool,
    past: BTreeMap<String, VecDeque<Figures>>,
}

/// Of a backend at one time.
#[derive(Debug, Clone, Copy)]
struct Figures {
    at: SystemTime,
    requests: f64,
    failing: f64,
}

/// The highest figures of a part of the past; `None`: nobody looked.
pub(super) type Highest = Option<(f64, f64)>;

impl Fleet {
    pub(super) fn hear(&mut self, news: News, now: SystemTime) {
        self.refused = matches!(news, News::Refused(_));
        if let News::Silent(why) | News::Refused(why) = news {
            self.silent = Some(why);
            return;
        }
        self.heard = Some(now);
        self.silent = None;
        match news {
            News::Backends(all) => self.look(all, now),
            News::Backend(one) => {
                self.backends.insert(one.name.clone(), *one);
            }
            News::Removed(name) => {
                self.backends.remove(&name);
            }
            News::Fleet(all, agents) => (self.all, self.agents) = (all, agents),
            News::Services(all) => {
                let named = all.into_iter().map(|one| (one.name.clone(), one));
                self.services = named.collect();
            }
            News::Hosts(hosts) => self.hosts = hosts,
            News::Outages(outages) => self.outages = outages,
            News::Graphs(graphs) => graphs.into_iter().for_each(|graph| self.recall(graph)),
            News::Event(event) => self.add(Event {
                evidence: None,
                plan: None,
                ..*event
            }),
            News::Printed(topic, text) => self.printed = Some((topic, text)),
            News::Silent(_) | News::Refused(_) => {}
        }
    }

    fn look(&mut self, all: Vec<Backend>, now: SystemTime) {
        for backend in &all {
            let traffic = backend.traffic.unwrap_or_default();
            let figures = self.past.entry(backend.name.clone()).or_default();
            let (requests, failing) = (
                traffic.requests_per_second,
                traffic.failure_rate.unwrap_or_default(),
            );
            let age = |figures: &Figures| now.duration_since(figures.at).unwrap_or_default();
            match figures.back_mut().filter(|last| age(last) < STEP) {
                Some(last) => {
                    (last.requests, last.failing) =
                        (last.requests.max(requests), last.failing.max(failing));
                }
                None => figures.push_back(Figures {
                    at: now,
                    requests,
                    failing,
                }),
            }
            while figures.pop_front_if(|first| age(first) > PAST).is_some() {}
        }
        // The list took a while: a change that came meanwhile is newer.
        let version = |one: &Backend| one.version.map(|version| (version.epoch, version.revision));
        let mut known = std::mem::take(&mut self.backends);
        let newest = all.into_iter().map(|one| match known.remove(&one.name) {
            Some(known)
                if version(&known)
                    .zip(version(&one))
                    .is_some_and(|(a, b)| a > b) =>
            {
                known
            }
            _ => one,
        });
        self.backends = newest.map(|one| (one.name.clone(), one)).collect();
        self.past.retain(|name, _| self.backends.contains_key(name));
    }

    /// Takes the control plane's figures as a backend's past.
    fn recall(&mut self, graph: Graph) {
        let figures = graph.points.iter().filter_map(|point| {
            let requests = f64::from(point.requests_per_second);
            Some(Figures {
                at: point.time?.try_into().ok()?,
                requests,
                failing: f64::from(point.failed_per_second) / requests.max(f64::MIN_POSITIVE),
            })
        });
        self.past.insert(graph.backend, figures.collect());
    }

    /// The events with their repeats folded, newest first.
    pub(super) fn folded_events(&self) -> Vec<Event> {
        let mut folded = events::folded(self.events.iter().rev().cloned());
        folded.reverse();
        folded
    }

    /// A backend's condition, which says so if a drill causes it.
    pub(super) fn condition(&self, backend: &Backend) -> Condition {
        match self.outages.get(&backend.name) {
            Some(outage) if !outage.drill_id.is_empty() => Condition::DRILL,
            _ => Condition::of(backend),
        }
    }

    /// Ids are sorted by time. After an interruption, events come again.
    fn add(&mut self, event: Event) {
        let at = self.events.partition_point(|known| known.id > event.id);
        if self.events.get(at).is_none_or(|known| known.id != event.id) {
            self.events.insert(at, event);
            self.events.truncate(EVENTS);
        }
    }

    /// The last minutes of a backend in so many parts, oldest first.
    pub(super) fn past(&self, backend: &str, parts: usize, now: SystemTime) -> Vec<Highest> {
        let mut past = vec![None; parts];
        for figures in self.past.get(backend).into_iter().flatten() {
            let age = now.duration_since(figures.at).unwrap_or_default();
            let part = (age.as_secs_f64() / PAST.as_secs_f64() * parts as f64) as usize;
            if part < parts {
                let highest: &mut Highest = &mut past[parts - 1 - part];
                let (requests, failing) = highest.unwrap_or_default();
                *highest = Some((requests.max(figures.requests), failing.max(figures.failing)));
            }
        }
        past
    }

    /// Backends that the filter lets through; first the services whose outages hurt most callers, then those with the most
    /// urgent backend, and each service's backends by urgency.
    pub(super) fn rows(&self, filter: &str) -> Vec<(&Backend, Condition)> {
        let mut urgency: BTreeMap<&str, u8> = BTreeMap::new();
        let mut rows = Vec::with_capacity(self.backends.len());
        for backend in self.backends.values() {
            let condition = self.condition(backend);
            let of_service = urgency.entry(service_of(&backend.name)).or_insert(u8::MAX);
            *of_service = condition.rank.min(*of_service);
            if matches(filter, &format!("{} {}", backend.name, condition.word)) {
                rows.push((backend, condition));
            }
        }
        // In steps, or rows would change places all the time.
        let pain = BTreeMap::from_iter(self.outages.keys().map(|backend| {
            let traffic = self
                .services
                .get(service_of(backend))
                .and_then(|one| one.traffic)
                .unwrap_or_default();
            (
                service_of(backend),
                (1.0 + traffic.failed_per_second + traffic.refused_per_second)
                    .log2()
                    .ceil() as u8,
            )
        }));
        rows.sort_by_key(|(backend, condition)| {
            let service = service_of(&backend.name);
            (
                std::cmp::Reverse(pain.get(service).copied().unwrap_or_default()),
                urgency[service],
                service,
                condition.rank,
                &backend.name,
            )
        });
        rows
    }
}

/// Whether `text` has all words of a search, in any case.
pub(super) fn matches(search: &str, text: &str) -> bool {
    let (search, text) = (search.to_lowercase(), text.to_lowercase());
    search.split_whitespace().all(|word| text.contains(word))
}

/// `payments` of `payments/us-east`.
pub(super) fn service_of(backend: &str) -> &str {
    backend.split('/').next().unwrap_or_default()
}

/// `us-east` of `payments/us-east`.
pub(super) fn region_of(backend: &str) -> &str {
    backend.split_once('/').map_or("", |(_, region)| region)
}
