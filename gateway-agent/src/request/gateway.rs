//! Handles requests from a gateway that is listed under `behind_gateway`.
//!
//! The application and its clients must not notice the agent. The gateway therefore keeps all its jobs:
//! it chooses the service, describes the client, times out requests and shows error pages.

use std::{rc::Rc, time::Duration};

use fleet_config::{SERVICE_HEADER, Timeouts};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode, request::Parts};

use crate::config::host::SharedHost;
use crate::request::{
    agent_error::AgentError, body::Body, client_request::Client, destination::Destination,
    validate::Invalid,
};

const SERVICE: HeaderName = HeaderName::from_static(SERVICE_HEADER);

/// The request header with which nginx asks to show its own error pages.
const ERROR_PAGES: HeaderName = HeaderName::from_static("x-rampmeter-error-pages");
const ACCEL_REDIRECT: HeaderName = HeaderName::from_static("x-accel-redirect");

/// The request header with which a gateway proves that it is one.
const SECRET: HeaderName = HeaderName::from_static("x-rampmeter-secret");

/// The request header with which a gateway says that it bypasses the agents while they are down.
const BYPASS: HeaderName = HeaderName::from_static("x-rampmeter-bypass");

/// The headers that a gateway addresses to the agent.
pub(super) static FOR_AGENT: [HeaderName; 3] = [SERVICE, ERROR_PAGES, BYPASS];

/// The wait for a response if neither the fleet file nor the gateway ends it.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// Returns `client` as a gateway if the request has the gateways' secret, and removes that secret. The
/// secrets come from the current `host` file, because a gateway keeps its connections open for days.
#[inline]
pub(super) fn verify(client: Rc<Client>, host: &SharedHost, headers: &mut HeaderMap) -> Rc<Client> {
    let Some(gateway) = &client.with_secret else {
        if client.trusted {
            headers.remove(SECRET);
        }
        return client;
    };
    let is_right = |sent: &HeaderValue| {
        let secrets = &host.load().gateway_secrets;
        secrets
            .as_ref()
            .is_some_and(|all| all.contains(sent.as_bytes()))
    };
    if !headers.get_all(SECRET).iter().any(is_right) {
        return client;
    }
    headers.remove(SECRET);
    gateway.clone()
}

/// Rejects a request that its gateway would let pass unchecked while the agents are down. The mistake
/// then shows at once, and not during an outage.
#[inline]
pub(super) fn check_bypass(
    client: &Client,
    destination: &Destination,
    parts: &Parts,
) -> Result<(), AgentError> {
    let needs_agents =
        destination.is_guarded || (destination.has_write_region && !parts.method.is_safe());
    if client.is_gateway && needs_agents && parts.headers.contains_key(BYPASS) {
        let why = "the gateway's bypass would ignore this service's access rule or write region: remove the bypass";
        return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
    }
    Ok(())
}

/// Returns the service that a gateway has named, or `None` if `client` is no gateway or names none.
#[inline]
pub(super) fn named_service<'h>(
    client: &Client,
    headers: &'h HeaderMap,
) -> Result<Option<&'h str>, AgentError> {
    if client.is_gateway {
        return only_service(headers);
    }
    if client.host.gateway_secrets.is_some() && headers.contains_key(SECRET) {
        let why = "X-Rampmeter-Secret is wrong, or its sender is not listed under behind_gateway";
        return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
    }
    Ok(None)
}

/// Returns the value of `X-Service`. A gateway may repeat it, but a second name could be the client's.
fn only_service(headers: &HeaderMap) -> Result<Option<&str>, AgentError> {
    let mut values = headers.get_all(SERVICE).iter();
    let named = values.next();
    if values.any(|other| Some(other) != named) {
        let why = "X-Service names several services: make the gateway replace that header";
        return Err(AgentError::Invalid(Invalid::Ambiguous(why)));
    }
    Ok(named.map(|name| name.to_str().unwrap_or_default()))
}

/// Returns the timeouts for a gateway's requests. Unless the fleet file sets one, the gateway's own applies.
pub(super) fn timeouts(configured: Timeouts) -> Timeouts {
    let defaults = Timeouts {
        connect: configured.connect,
        ..Timeouts::default()
    };
    if configured != defaults {
        return configured;
    }
    Timeouts {
        response_headers: LONGEST_WAIT,
        call_headers: LONGEST_WAIT,
        total: LONGEST_WAIT,
        ..configured
    }
}

/// Returns whether the request comes from an nginx that shows its own error pages.
#[inline]
pub(super) fn has_error_pages(client: &Client, headers: &HeaderMap) -> bool {
    client.is_gateway && headers.contains_key(ERROR_PAGES)
}

/// Hands the agent's own error to a named location of nginx, which then treats it like a failure of its
/// upstream. `proxy_intercept_errors` would replace the application's own errors too.
pub(super) fn redirect_to_error_page(response: &mut Response<Body>) {
    let location = match response.status() {
        StatusCode::BAD_GATEWAY => "@rampmeter_502",
        StatusCode::SERVICE_UNAVAILABLE => "@rampmeter_503",
        StatusCode::GATEWAY_TIMEOUT => "@rampmeter_504",
        _ => return,
    };
    response
        .headers_mut()
        .insert(ACCEL_REDIRECT, HeaderValue::from_static(location));
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn a_gateway_may_repeat_the_service_but_not_name_two() {
        let mut headers = HeaderMap::new();
        for name in ["chat", "chat"] {
            headers.append(SERVICE, HeaderValue::from_static(name));
            assert_matches!(only_service(&headers), Ok(Some("chat")));
        }
        headers.append(SERVICE, HeaderValue::from_static("admin"));
        assert!(only_service(&headers).is_err());
    }

    #[test]
    fn only_default_timeouts_give_way_to_the_gateways() {
        let connect = Duration::from_secs(3);
        let mut configured = Timeouts {
            connect,
            ..Timeouts::default()
        };
        let longer = timeouts(configured);
        assert_eq!((longer.connect, longer.total), (connect, LONGEST_WAIT));
        configured.total_ends_bodies = true;
        assert_eq!(timeouts(configured), configured);
    }
}
