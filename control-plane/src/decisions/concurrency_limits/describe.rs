//! Describes a backend's concurrency limit and bulkhead in words.
//!
//! Every viewer can read these words, and a request's path or address can be personal data. Requests
//! are therefore named only by their method and route, and no text from an agent is shown.

use fleet_rules::{backpressure::Capacity, explain};
use rampmeter_api::convert::timestamp;

use super::pool::Pool;
use crate::state::config::ActiveConfig;

/// Describes the limit, or returns `None` if requests are not reaching it.
pub(super) fn limit(pool: &Pool, fleet: &ActiveConfig) -> Option<String> {
    let limit = pool.reached_limit()?;
    let heavy = pool.heavy_url.map(|(group, share)| {
        format!(
            "; {} accounts for {:.0} % of the backend's time",
            one_of("URL", group, fleet),
            share * 100.0
        )
    });
    let basis = match pool.algorithm.estimated_workers() {
        Some(workers) => format!(
            "; the limit rests on an estimate of {workers:.1} workers and {:.0} ms per request",
            1e3 * limit.memory.base
        ),
        None => "; the backend's capacity has not been estimated yet".to_owned(),
    };
    Some(explain::limit(&limit) + &heavy.unwrap_or_default() + &basis)
}

/// Describes the capacity that an overload has shown, and what it means for the present endpoints.
pub(super) fn capacity(pool: &Pool) -> Option<String> {
    let (then, now) = (pool.algorithm.capacity()?, pool.capacity()?);
    let mut text = format!(
        "Its capacity was measured {}: {:.0} requests/s, with about {:.0} in parallel",
        measurement(&then),
        then.rate.max(1.0),
        then.workers.max(1.0)
    );
    if then.is_shared {
        text.push_str(". More endpoints do not raise it, because they share a bottleneck");
    } else if then.endpoints != now.endpoints {
        text.push_str(&format!(
            ". The number of endpoints has since changed from {} to {}, so {:.0} requests/s are expected",
            then.endpoints,
            now.endpoints,
            now.rate.max(1.0)
        ));
    }
    Some(text + ".")
}

/// Says how and when a capacity was measured, such as "in a drill on 2027-01-05 at 14:30 UTC".
pub(crate) fn measurement(capacity: &Capacity) -> String {
    let source = if capacity.in_drill {
        "a drill"
    } else {
        "an overload"
    };
    let time = timestamp(capacity.time).to_string();
    let [day, minute] = [0..10, 11..16].map(|part| time.get(part).unwrap_or_default());
    format!("in {source} on {day} at {minute} UTC")
}

/// Describes the cap on a client, URL or route, if there is one.
pub(super) fn cap(pool: &Pool, fleet: &ActiveConfig) -> Option<String> {
    let cap = pool.cap?;
    // Only the key of a route's requests is short enough to be a group.
    let whose = match (u32::try_from(cap.key), pool.capped) {
        (_, Some(request)) if request.is_client => one_of("client", request.group, fleet),
        (Ok(group), _) => one_of("route", group, fleet),
        (_, Some(request)) => one_of("URL", request.group, fleet),
        (_, None) => "one client or URL".to_owned(),
    };
    Some(format!(
        "the slow requests of {whose} occupied most of its workers, so they are capped at {:.0} in \
         flight, and {:.0} % of them are moved or rejected",
        pool.bulkhead.slots(),
        100.0 * (1.0 - cap.admitted)
    ))
}

fn one_of(what: &str, group: u32, fleet: &ActiveConfig) -> String {
    match fleet.requests_in(group) {
        Some(requests) => format!("one {what} ({requests})"),
        None => format!("one {what}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use fleet_config::model::Fleet;
    use fleet_rules::{
        AgentId, PopId, Timestamp, backpressure::Cap, kinds::group_of, traffic::Method,
    };
    use rampmeter_api::v1;

    use super::*;
    use crate::{
        state::sessions::{AgentIdentity, Sessions},
        store::ConfigRecord,
    };

    #[test]
    fn a_cap_is_named_by_its_route_and_never_by_a_path_or_an_address() {
        let file = "pops: {p: {region_order: [r]}}\n\
            services: {s: {routes: [{path_prefix: /users}], backends: {r: {endpoints: ['http://a']}}}}";
        let file = Fleet::parse_lenient(file, "").expect("a valid file");
        let group = group_of(file.service("s").routes[0].key(), Method::Get);
        let fleet = ActiveConfig::of(ConfigRecord::default(), Arc::new(file));
        let who = AgentIdentity {
            agent: AgentId::new("a").expect("a name"),
            instance: "1".to_owned(),
            pop: PopId::new("p").expect("a name"),
            version: String::new(),
            address: String::new(),
        };
        let joined = Sessions::default().join(who, Default::default(), Timestamp::default());
        let (session, _) = joined.expect("the first agent");
        let whose = |key, reported: Option<(u64, bool)>| {
            let mut pool = Pool::default();
            pool.cap.insert(Cap::default()).key = key;
            let flow = v1::FlowReport {
                capped_example: "GET a.test/users/ann@example.com from 203.0.113.9".to_owned(),
                capped: reported.map(|(key, is_client)| {
                    let mut request = v1::CappedRequest::default();
                    (request.key, request.is_client, request.group) = (key, is_client, group);
                    request
                }),
                ..Default::default()
            };
            pool.record(
                &session,
                (&Default::default(), &flow),
                false,
                Timestamp::default(),
            );
            let text = cap(&pool, &fleet).expect("a cap");
            let (start, _) = text.split_once(" occupied").expect("a sentence");
            start.replace("the slow requests of one ", "")
        };
        let route = "(GET requests on the route \"routes[0]\")";
        let key = u64::MAX;
        assert_eq!(whose(key, Some((key, true))), format!("client {route}"));
        assert_eq!(whose(key, Some((key, false))), format!("URL {route}"));
        assert_eq!(whose(group.into(), None), format!("route {route}"));
        assert_eq!(whose(key, None), "client or URL");
        assert_eq!(whose(key, Some((key - 1, true))), "client or URL");
    }
}
