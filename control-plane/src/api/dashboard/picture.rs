//! Builds the dashboard's snapshot of the fleet, and the changes since the previous snapshot.
//!
//! The snapshot holds API messages as JSON, grouped by kind and name. It omits the details that
//! only a backend's or service's own page shows, such as its endpoints and routes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use fleet_config::secrets::Sight;
use fleet_rules::BackendName;
use prost::Message;
use rampmeter_api::{json, v1};
use serde_json::{Map, Value};
use tokio::{sync::watch, time::Instant};

use super::shorten::{shorten, two_digits};
use crate::{
    api::services::{
        configs,
        fleet::{Overview, Reader},
    },
    decisions::{rollouts, splits, write_regions},
    plane::Plane,
    reporting::{
        outages::{self, region},
        unrouted,
    },
    state::{endpoint_drains, events, journal::Record},
    store::EventQuery,
};

/// The number of recent events that a newly opened dashboard receives. The dashboard requests older
/// events separately.
const EVENTS: usize = 100;

/// The interval at which the store is polled for new events, in case the notification about an
/// event was lost.
const CHECK_AGAIN: Duration = Duration::from_secs(2);

/// The state of the fleet as it was last sent to dashboard readers.
pub(super) struct DashboardState {
    reader: Reader,
    /// The API messages as they were last sent to dashboards, keyed by kind (such as `backends`)
    /// and then by name. They are kept so that only changes need to be sent.
    known: BTreeMap<&'static str, BTreeMap<String, Known>>,
    /// The recent events with their IDs, newest first.
    events: Vec<(String, Value)>,
    news: watch::Receiver<u64>,
    /// When the store was last polled for new events, or `None` before the first poll.
    refreshed: Option<Instant>,
    /// The JSON fields that are the same for every newly opened dashboard, such as the page's
    /// version and links.
    fixed: Map<String, Value>,
    /// The fleet's full state, serialised for newly opened dashboards. It is cached until the state
    /// changes.
    whole: Option<Bytes>,
}

struct Known {
    encoded: Vec<u8>,
    fields: Map<String, Value>,
}

/// Converts an encoded message to its JSON fields.
type Decode<'a> = dyn Fn(&[u8]) -> Map<String, Value> + 'a;

impl DashboardState {
    /// Creates an empty snapshot of the fleet. `version` is the hash of the dashboard's static
    /// files, which is sent to each newly opened page.
    pub(super) fn new(plane: &Arc<Plane>, version: String) -> Self {
        let links = plane.links.iter();
        let links = links.map(|link| serde_json::json!({"name": link.name, "url": link.url}));
        let mut fixed = Map::new();
        fixed.insert("links".to_owned(), links.collect());
        fixed.insert("page".to_owned(), version.into());
        // The `whole` flag tells the dashboard that a message holds the fleet's full state and not
        // only changes.
        fixed.insert("whole".to_owned(), true.into());
        Self {
            reader: Reader::new(plane.clone()),
            known: BTreeMap::new(),
            events: Vec::new(),
            news: plane.new_events.subscribe(),
            refreshed: None,
            fixed,
            whole: None,
        }
    }

    /// Returns whether the fleet's state has not been collected yet.
    pub(super) fn is_empty(&self) -> bool {
        self.known.is_empty()
    }

    /// Returns the fleet's full state as a server-sent event, for a newly opened dashboard.
    pub(super) fn whole(&mut self, plane: &Plane) -> Bytes {
        if let Some(whole) = &self.whole {
            return whole.clone();
        }
        let mut all = self.fixed.clone();
        for (kind, known) in &self.known {
            let fields = known.iter();
            let fields = fields.map(|(name, known)| (name.clone(), known.fields.clone().into()));
            all.insert((*kind).to_owned(), Value::Object(fields.collect()));
        }
        let events = self.events.iter().map(|(_, event)| event.clone());
        all.insert("events".to_owned(), events.collect());
        self.whole.insert(message(all, plane)).clone()
    }

    /// Collects the fleet's current state, and returns the changes since the previous call as a
    /// server-sent event for open dashboards.
    pub(super) async fn refresh(&mut self, plane: &Plane) -> Bytes {
        let mut overview = self.reader.overview();
        let counts = endpoint_counts(plane, &overview.backends);
        shorten(&mut overview);
        let Overview {
            fleet,
            services,
            backends,
            agents,
            refused,
        } = overview;
        let name_of = |service: &v1::GetServiceResponse| {
            let service = service.service.as_ref();
            service.map_or_else(String::new, |service| service.name.clone())
        };
        let hosts = hosts_of(plane, &agents);
        let mut changes = Map::new();
        let mut update = |kind, decode: &Decode<'_>, now: Vec<(String, Vec<u8>)>| {
            let changed = changed(self.known.entry(kind).or_default(), decode, now);
            if !changed.is_empty() {
                changes.insert(kind.to_owned(), changed.into());
            }
        };
        let from_json = |text: &[u8]| serde_json::from_slice(text).unwrap_or_default();
        update("endpointCounts", &from_json, counts);
        let mut compare = |kind, message: &str, now: Vec<(String, Vec<u8>)>| {
            update(kind, &|encoded: &[u8]| fields(message, encoded), now);
        };
        compare(
            "fleet",
            "GetFleetResponse",
            named([fleet], |_| "all".to_owned()),
        );
        compare("services", "GetServiceResponse", named(services, name_of));
        compare("backends", "Backend", named(backends, |b| b.name.clone()));
        compare("agents", "Agent", named(agents, |a| a.name.clone()));
        let caller = |r: &v1::RefusedAgent| format!("{} {}", r.address, r.name);
        compare("refused", "RefusedAgent", named(refused, caller));
        let outages = outages::ongoing(plane);
        compare("outages", "Outage", named(outages, |o| o.backend.clone()));
        let incidents = named(plane.reporting.incidents.list(), |one| one.service.clone());
        compare("incidents", "Incident", incidents);
        let down = named(region_outages(plane), |outage| outage.region.clone());
        compare("regionOutages", "RegionOutage", down);
        compare("hosts", "Host", named(hosts, |host| host.agent.clone()));
        let drains = endpoint_drains::active(plane);
        let drained = |d: &v1::EndpointDrain| format!("{} {}", d.backend, d.endpoint);
        compare("endpointDrains", "EndpointDrain", named(drains, drained));
        let standbys = named(standbys(plane), |one| one.backend.clone());
        compare("standbys", "Standby", standbys);
        let writes = named(writes(plane), |one| one.service.clone());
        compare("writeRegions", "WriteRegionStatus", writes);
        let rollouts = [
            rollouts::problems(plane),
            rollouts::watched(plane),
            rollouts::lately_finished(plane),
        ];
        let rollouts = named(rollouts.concat(), |one| one.id.clone());
        compare("rollouts", "Rollout", rollouts);
        compare(
            "splits",
            "Split",
            named(splits::with_outcomes(plane), Record::key),
        );
        compare(
            "owners",
            "Owner",
            named(configs::owners(plane, &Default::default()), |one| {
                one.name.clone()
            }),
        );
        let mut unrouted = unrouted::unrouted(plane, &Sight::PUBLIC);
        unrouted.requests_per_second = two_digits(unrouted.requests_per_second);
        compare(
            "unrouted",
            "Unrouted",
            named([unrouted], |_| "all".to_owned()),
        );
        let events = self.new_events(plane).await;
        if !events.is_empty() {
            changes.insert("events".to_owned(), events.into());
        }
        self.whole = None;
        message(changes, plane)
    }

    /// Returns the events that have not been sent to open dashboards yet, newest first.
    async fn new_events(&mut self, plane: &Plane) -> Vec<Value> {
        let is_due = self.refreshed.is_none_or(|at| at.elapsed() >= CHECK_AGAIN);
        // `has_changed` cannot fail, because `plane` keeps the sender of the `new_events` channel alive.
        if !is_due && !self.news.has_changed().unwrap_or_default() {
            return Vec::new();
        }
        self.news.mark_unchanged();
        self.refreshed = Some(Instant::now());
        let query = EventQuery {
            limit: EVENTS,
            ..EventQuery::default()
        };
        // Treat an unreachable store as having no new events, because the next poll tries again.
        let found = events::read_page(plane, query)
            .await
            .unwrap_or_default()
            .events;
        let found = found.into_iter().filter_map(|event| {
            let event = v1::Event {
                evidence: None,
                plan: None,
                drill: None,
                ..v1::Event::decode(event).ok()?.with_repeat_key()
            };
            let is_known = self.events.iter().any(|(id, _)| *id == event.id);
            (!is_known).then(|| {
                let fields = fields("Event", &event.encode_to_vec());
                (event.id.clone(), Value::Object(fields))
            })
        });
        let mut new: Vec<_> = found.collect();
        let values = new.iter().map(|(_, event)| event.clone()).collect();
        new.append(&mut self.events);
        new.truncate(2 * EVENTS);
        self.events = new;
        values
    }
}

/// Returns, as JSON, how many endpoints of each backend are in the fleet file, unhealthy and
/// ejected. Like the API's messages, the JSON omits zeros.
fn endpoint_counts(plane: &Plane, backends: &[v1::Backend]) -> Vec<(String, Vec<u8>)> {
    let now = plane.clock.now();
    let of = |backend: &v1::Backend| {
        let checked = backend.endpoint_status.iter();
        let name = BackendName::parse(&backend.name).ok()?;
        let ejections = plane.ejections.listed(&name, now);
        let counts = [
            ("listed", backend.endpoints.len()),
            ("unhealthy", checked.filter(|one| !one.healthy).count()),
            ("ejected", ejections.iter().filter(|one| one.is_out).count()),
        ];
        let counts = Value::from_iter(counts.into_iter().filter(|(_, count)| *count > 0));
        Some((backend.name.clone(), counts.to_string().into_bytes()))
    };
    backends.iter().filter_map(of).collect()
}

/// Returns the idle backends. Only those with a fault keep their summary, which changes as time
/// passes.
fn standbys(plane: &Plane) -> Vec<v1::Standby> {
    let mut all = plane.standbys.list();
    for standby in &mut all {
        if standby.unreachable_endpoints.is_empty() {
            standby.summary.clear();
        }
    }
    all
}

fn writes(plane: &Plane) -> Vec<v1::WriteRegionStatus> {
    let Some(fleet) = plane.config() else {
        return Vec::new();
    };
    let names = fleet.file.services.keys();
    names
        .filter_map(|name| write_regions::status(plane, &fleet, name))
        .collect()
}

/// Returns the ongoing region outages. Fields that change constantly are cleared, to keep dashboard
/// updates small.
fn region_outages(plane: &Plane) -> Vec<v1::RegionOutage> {
    let mut ongoing = region::ongoing(&plane.journal);
    for outage in &mut ongoing {
        outage.update_time = None;
        outage.services.clear();
    }
    ongoing
}

/// Returns the records that describe the hosts on which `agents` run. Timestamps are cleared, so
/// that a new timestamp alone causes no dashboard update.
fn hosts_of(plane: &Plane, agents: &[v1::Agent]) -> Vec<v1::Host> {
    let hosts = &plane.journal.lock().hosts;
    let host = |agent: &v1::Agent| {
        let mut host = hosts.get(&agent.name)?.clone();
        host.create_time = None;
        host.update_time = None;
        Some(host)
    };
    agents.iter().filter_map(host).collect()
}

fn named<M: Message>(
    messages: impl IntoIterator<Item = M>,
    name: impl Fn(&M) -> String,
) -> Vec<(String, Vec<u8>)> {
    let messages = messages.into_iter();
    messages.map(|m| (name(&m), m.encode_to_vec())).collect()
}

/// Replaces the previously sent messages in `known` with the current ones in `now`. Returns the
/// fields that changed, keyed by message name, with `null` for a field or message that was removed.
fn changed(
    known: &mut BTreeMap<String, Known>,
    decode: &Decode<'_>,
    now: Vec<(String, Vec<u8>)>,
) -> Map<String, Value> {
    let mut changes = Map::new();
    let mut before = std::mem::take(known);
    for (name, encoded) in now {
        let was = match before.remove(&name) {
            Some(same) if same.encoded == encoded => {
                known.insert(name, same);
                continue;
            }
            Some(other) => other.fields,
            None => Map::new(),
        };
        let fields = decode(&encoded);
        let gone = was.keys().filter(|key| !fields.contains_key(*key));
        let gone = gone.map(|key| (key.clone(), Value::Null));
        let new = fields
            .iter()
            .filter(|(key, value)| was.get(*key) != Some(value));
        let new = new.map(|(key, value)| (key.clone(), value.clone()));
        changes.insert(name.clone(), Value::Object(gone.chain(new).collect()));
        known.insert(name, Known { encoded, fields });
    }
    changes.extend(before.into_keys().map(|name| (name, Value::Null)));
    changes
}

/// Converts an encoded message to JSON, omitting fields that have their default value.
fn fields(name: &str, encoded: &[u8]) -> Map<String, Value> {
    let message = json::decode(&format!("rampmeter.v1.{name}"), encoded);
    match message.map(|message| serde_json::to_value(&message)) {
        Ok(Ok(Value::Object(fields))) => fields,
        // Decoding cannot fail, because the compiled-in protobuf descriptors cover every Rampmeter
        // message type.
        _ => Map::new(),
    }
}

/// Formats `fields` as a server-sent event, and adds the current time on the store's clock.
fn message(mut fields: Map<String, Value>, plane: &Plane) -> Bytes {
    fields.insert("time".to_owned(), plane.clock.now().as_millis().into());
    format!("data: {}\n\n", Value::Object(fields)).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_changed_fields_are_sent() {
        let backend = |name: &str, trips: u32, why: &str| {
            let backend = v1::Backend {
                name: name.to_owned(),
                trips,
                last_change: why.to_owned(),
                ..v1::Backend::default()
            };
            named([backend], |b| b.name.clone())
        };
        let mut known = BTreeMap::new();
        let decode = |encoded: &[u8]| fields("Backend", encoded);
        let mut refresh = |now| Value::Object(changed(&mut known, &decode, now));
        assert_eq!(
            refresh(backend("a/x", 1, "it failed")),
            serde_json::json!({"a/x": {"name": "a/x", "trips": 1, "lastChange": "it failed"}})
        );
        assert_eq!(
            refresh(backend("a/x", 1, "it failed")),
            serde_json::json!({})
        );
        assert_eq!(
            refresh(backend("a/x", 2, "")),
            serde_json::json!({"a/x": {"trips": 2, "lastChange": null}})
        );
        assert_eq!(
            refresh(backend("a/y", 0, "")),
            serde_json::json!({"a/x": null, "a/y": {"name": "a/y"}})
        );
    }
}
