//! Holds the last known state of the fleet for `rampctl top`. This module does no I/O: updates and
//! the current time are passed in.

use std::{
    collections::{BTreeMap, VecDeque},
    time::{Duration, SystemTime},
};

use rampmeter_api::v1::{
    Backend, Event, GetFleetResponse, Graph, Incident, ListAgentsResponse, ProblemKind,
    RegionOutage, Service,
};

use super::{condition::Condition, report::Topic};
use crate::view::{agents::Hosts, events, outages::Ongoing};

/// How much history is kept for each backend's graphs.
pub(super) const PAST: Duration = Duration::from_mins(15);

/// The time step of the history behind a backend's graphs. Samples within one step are merged by
/// keeping the highest request rate and failure rate.
const STEP: Duration = Duration::from_secs(5);

/// The maximum number of fleet events that `rampctl top` keeps in memory. The oldest are dropped
/// first.
pub(super) const EVENTS: usize = 2000;

/// An update from the control plane, or a report that fetching one failed.
#[derive(Debug)]
pub(super) enum News {
    /// The complete list of backends, with fresh statistics.
    Backends(Vec<Backend>),
    /// A backend whose state has changed.
    Backend(Box<Backend>),
    /// The name of a backend that was removed from the configuration.
    Removed(String),
    Fleet(Box<GetFleetResponse>, ListAgentsResponse),
    RegionOutages(Vec<RegionOutage>),
    Services(Vec<Service>),
    Hosts(Hosts),
    Outages(Ongoing),
    Incidents(Vec<Incident>),
    /// The control plane's traffic history, which fills the graphs for the time before `top`
    /// started.
    Graphs(Vec<Graph>),
    Event(Box<Event>),
    /// The text to show on a page of `rampctl top`: the output of the equivalent rampctl command,
    /// or that command's error message.
    Printed(Topic, String),
    /// No control plane is reachable, for the given reason.
    Silent(String),
    /// The control plane responded with the given error.
    Refused(String),
}

/// The last known state of the fleet.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    pub(super) all: GetFleetResponse,
    pub(super) backends: BTreeMap<String, Backend>,
    pub(super) services: BTreeMap<String, Service>,
    pub(super) agents: ListAgentsResponse,
    pub(super) hosts: Hosts,
    pub(super) outages: Ongoing,
    /// The current incidents by service.
    pub(super) incidents: BTreeMap<String, Incident>,
    /// The latest outage of each region, which may have ended.
    pub(super) region_outages: Vec<RegionOutage>,
    /// The most recent events, newest first.
    pub(super) events: VecDeque<Event>,
    /// The topic and text of the most recently fetched page, cached so that the page can be
    /// redrawn.
    pub(super) printed: Option<(Topic, String)>,
    /// The time of the last successful response from the control plane.
    pub(super) heard: Option<SystemTime>,
    /// The error message, if fetching updates is currently failing.
    pub(super) silent: Option<String>,
    /// Whether the control plane is reachable but responds with errors.
    pub(super) refused: bool,
    past: BTreeMap<String, VecDeque<Figures>>,
}

/// One sample of a backend's request rate and failure rate.
#[derive(Debug, Clone, Copy)]
struct Figures {
    at: SystemTime,
    requests: f64,
    failing: f64,
}

/// The peak request rate and failure rate in one column of a graph, or `None` if that period has no
/// samples.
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
            News::Backends(all) => self.refresh(all, now),
            News::Backend(one) => {
                self.backends.insert(one.name.clone(), *one);
            }
            News::Removed(name) => {
                self.backends.remove(&name);
            }
            News::Fleet(all, agents) => (self.all, self.agents) = (*all, agents),
            News::RegionOutages(outages) => self.region_outages = outages,
            News::Services(all) => {
                let named = all.into_iter().map(|one| (one.name.clone(), one));
                self.services = named.collect();
            }
            News::Hosts(hosts) => self.hosts = hosts,
            News::Outages(outages) => self.outages = outages,
            News::Incidents(all) => {
                let named = |one: Incident| (one.service.clone(), one);
                self.incidents = all.into_iter().map(named).collect();
            }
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

    fn refresh(&mut self, all: Vec<Backend>, now: SystemTime) {
        for backend in &all {
            let traffic = backend.traffic.unwrap_or_default();
            let figures = self.past.entry(backend.name.clone()).or_default();
            let requests = traffic.requests_per_second;
            let failing = traffic.failure_rate.unwrap_or_default();
            let age = |figures: &Figures| now.duration_since(figures.at).unwrap_or_default();
            match figures.back_mut().filter(|last| age(last) < STEP) {
                Some(last) => {
                    last.requests = last.requests.max(requests);
                    last.failing = last.failing.max(failing);
                }
                None => figures.push_back(Figures {
                    at: now,
                    requests,
                    failing,
                }),
            }
            while figures.pop_front_if(|first| age(first) > PAST).is_some() {}
        }
        // The list `all` may be outdated, because fetching it takes time. If a newer version of a
        // backend arrived on the change stream in the meantime, keep that version.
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

    /// Replaces the locally stored samples for a backend's graphs with the traffic history in
    /// `graph`, which comes from the control plane.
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

    /// Returns the events, newest first, with repeated events combined.
    pub(super) fn folded_events(&self) -> Vec<Event> {
        let mut folded = events::folded(self.events.iter().rev().cloned());
        folded.reverse();
        folded
    }

    /// Returns the health status to display for a backend. A backend whose outage was caused by a
    /// drill is shown as being in a drill instead of as down.
    pub(super) fn condition(&self, backend: &Backend) -> Condition {
        match self.outages.get(&backend.name) {
            Some(outage) if !outage.drill_id.is_empty() => Condition::DRILL,
            _ => match Condition::of(backend) {
                healthy if healthy.is_well() && self.is_slow(backend) => Condition::SLOW,
                healthy if healthy.is_well() && self.fault(backend).is_some() => {
                    Condition::DEGRADED
                }
                condition => condition,
            },
        }
    }

    pub(super) fn incident(&self, service: &str) -> Option<&Incident> {
        self.incidents.get(service)
    }

    /// Describes a backend's fault that its breaker does not show, such as an ejected endpoint or a
    /// standby that accepts no connections.
    pub(super) fn fault(&self, backend: &Backend) -> Option<&str> {
        let incident = self.incident(service_of(&backend.name));
        let mut causes = incident.into_iter().flat_map(|one| &one.causes);
        let cause = causes.find(|one| one.backend == backend.name);
        let mut problems = self.all.problems_with_subjects();
        let idle = problems.find(|(_, about)| {
            about.kind() == ProblemKind::IdleBackend && about.name == backend.name
        });
        cause
            .map(|one| one.summary.as_str())
            .or(idle.map(|(text, _)| text))
    }

    fn is_slow(&self, backend: &Backend) -> bool {
        self.incident(service_of(&backend.name))
            .is_some_and(|incident| incident.slow_backends.contains(&backend.name))
    }

    /// Inserts an event into the list, which is sorted by event ID and therefore by time.
    /// Duplicates are ignored, because the control plane sends events again after a reconnection.
    fn add(&mut self, event: Event) {
        let at = self.events.partition_point(|known| known.id > event.id);
        if self.events.get(at).is_none_or(|known| known.id != event.id) {
            self.events.insert(at, event);
            self.events.truncate(EVENTS);
        }
    }

    /// Divides a backend's recent history into `parts` equal periods, one for each column of a
    /// graph. Returns the peak request rate and failure rate of each period, oldest first.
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

    /// Returns the backends that match `filter`, grouped by service, as the rows of the main table.
    /// Services whose clients are affected the most come first. Ties are broken by the urgency
    /// of each service's worst backend. Within a service, backends are sorted by urgency.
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
        // Rank each service that has an outage by its rate of failed and rejected requests. Round
        // that rate up to a power of two, so that small fluctuations do not keep reordering the
        // rows.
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
                std::cmp::Reverse(self.incident(service).map(|incident| incident.severity)),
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

/// Returns whether `text` contains every word of `search`, ignoring case.
pub(super) fn matches(search: &str, text: &str) -> bool {
    let search = search.to_lowercase();
    let text = text.to_lowercase();
    search.split_whitespace().all(|word| text.contains(word))
}

/// Returns the service part of a backend name: `payments` for `payments/us-east`.
pub(super) fn service_of(backend: &str) -> &str {
    backend.split('/').next().unwrap_or_default()
}

/// Returns the region part of a backend name: `us-east` for `payments/us-east`.
pub(super) fn region_of(backend: &str) -> &str {
    backend.split_once('/').map_or("", |(_, region)| region)
}
