//! Tracks the endpoints that operators have drained (taken out of traffic). Agents receive the
//! whole list and expire each drain on their own, so a drain ends on time even if the control plane
//! is unreachable.

use std::time::Duration;

use fleet_rules::BackendName;
use prost::Message;
use rampmeter_api::{
    convert::{duration, timestamp},
    v1,
};

use super::{
    StateContext, commands,
    events::{self, Caller},
    journal::{Record, time},
};

/// Returns the active endpoint drains, sorted by backend and endpoint.
pub(crate) fn active(ctx: &StateContext) -> Vec<v1::EndpointDrain> {
    let now = ctx.clock.now();
    let drains = &ctx.journal.lock().endpoint_drains;
    let drains = drains.all().filter(|drain| time(drain.expire_time) > now);
    drains.cloned().collect()
}

/// Builds the message that lists the active endpoint drains for agents.
pub(crate) fn for_agents(ctx: &StateContext) -> v1::DrainedEndpoints {
    let now = ctx.clock.now();
    let mut message = v1::DrainedEndpoints::default();
    for drain in active(ctx) {
        let one = v1::DrainedEndpoint {
            expires_in: Some(duration(now.until(time(drain.expire_time)))),
            backend: drain.backend,
            endpoint: drain.endpoint,
        };
        message.endpoints.push(one);
    }
    message
}

/// Describes each drained endpoint of a backend in one sentence. Every sentence starts with a
/// space, so the result can be appended to other text.
pub(crate) fn sentences(ctx: &StateContext, name: &BackendName) -> String {
    let now = ctx.clock.now();
    let drains = active(ctx).into_iter();
    let said = drains.filter(|d| d.backend == name.as_str()).map(|drain| {
        let left = now.until(time(drain.expire_time)).as_secs_f64();
        let actor = drain.actor;
        let endpoint = drain.endpoint;
        let reason = drain.reason;
        format!(" Endpoint {endpoint} is drained by {actor} for another {left:.0} s: {reason}.")
    });
    said.collect()
}

/// Sets or clears an endpoint drain in this replica's journal of shared records. The change reaches
/// the store the next time that the journal is synced.
pub(crate) fn put(ctx: &StateContext, drain: &mut v1::EndpointDrain) {
    let tables = &mut *ctx.journal.lock();
    let before = tables.endpoint_drains.get(&drain.key()).map(Record::time);
    // When replicas merge two copies of a drain, the later timestamp wins. So give this update a
    // later timestamp than the copy it replaces, even if clocks disagree.
    let after = before.unwrap_or_default() + Duration::from_millis(1);
    drain.update_time = Some(timestamp(ctx.clock.now().max(after)));
    commands::put(ctx, tables, drain.clone());
}

/// Logs and stores the event for an endpoint drain that was set, was cleared or has expired.
pub(crate) async fn report(ctx: &StateContext, drain: &v1::EndpointDrain, caller: Option<&Caller>) {
    let Ok(name) = BackendName::parse(&drain.backend) else {
        return;
    };
    let endpoint = &drain.endpoint;
    let actor = &drain.actor;
    let reason = &drain.reason;
    let (kind, summary) = match (drain.expire_time, caller) {
        (Some(_), _) => {
            let lasts = time(drain.expire_time).since(drain.time()).as_secs_f64();
            let text =
                format!("{actor} drained endpoint {endpoint} of {name} for {lasts:.0} s: {reason}");
            (v1::EventKind::DrainSet, text)
        }
        (None, Some(_)) => {
            let text =
                format!("{actor} ended the drain of endpoint {endpoint} of {name}: {reason}");
            (v1::EventKind::DrainCleared, text)
        }
        (None, None) => {
            let text =
                format!("the drain of endpoint {endpoint} of {name}, set by {actor}, expired");
            (v1::EventKind::DrainCleared, text)
        }
    };
    tracing::info!(backend = %name, endpoint, kind = kind.as_str_name(), "{summary}");
    let mut event = events::stamp(ctx, Some(&name), None).event(kind, summary);
    if let Some(caller) = caller {
        caller.sign(&mut event);
    }
    events::append(ctx, name, vec![event.encode_to_vec().into()]).await;
}

/// Clears expired endpoint drains and records an event for each. Only the replica whose name sorts
/// first does this, to avoid duplicate events.
pub(crate) async fn report_expired(ctx: &StateContext) {
    if !ctx.peers.is_first(&ctx.name) {
        return;
    }
    let now = ctx.clock.now();
    let expired: Vec<_> = {
        let tables = &mut *ctx.journal.lock();
        let drains = tables.endpoint_drains.all().filter(|_| tables.is_read);
        let expired = drains.filter(|d| d.expire_time.is_some() && time(d.expire_time) <= now);
        let mut expired: Vec<_> = expired.cloned().collect();
        for drain in &mut expired {
            // Advance the expired drain's timestamp by only 1 ms. When replicas merge two copies of
            // a drain, the later timestamp wins, so a drain that another replica has just renewed
            // takes precedence over this expiry.
            drain.update_time = Some(timestamp(drain.time() + Duration::from_millis(1)));
            drain.expire_time = None;
            tables.endpoint_drains.put(drain.clone());
        }
        expired
    };
    for drain in &expired {
        report(ctx, drain, None).await;
    }
}
