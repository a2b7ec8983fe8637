//! Handles requests from a gateway that is listed under `behind_gateway`.
//!
//! The application and its clients must not notice the agent. The gateway therefore keeps all its jobs:
//! it chooses the service, describes the client, times out requests and shows error pages.

use std::time::Duration;

use fleet_config::{SERVICE_HEADER, Timeouts};
use http::{HeaderMap, HeaderName, HeaderValue, Response, StatusCode};

use crate::request::{
    agent_error::AgentError, body::Body, client_request::Client, validate::Invalid,
};

const SERVICE: HeaderName = HeaderName::from_static(SERVICE_HEADER);

/// The request header with which nginx asks to show its own error pages.
const ERROR_PAGES: HeaderName = HeaderName::from_static("x-rampmeter-error-pages");
const ACCEL_REDIRECT: HeaderName = HeaderName::from_static("x-accel-redirect");

/// The headers that a gateway addresses to the agent.
pub(super) static FOR_AGENT: [HeaderName; 2] = [SERVICE, ERROR_PAGES];

/// The wait for a response if neither the fleet file nor the gateway ends it.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);

/// Returns the service that a gateway has named, or `None` if `client` is no gateway or names none.
#[inline]
pub(super) fn named_service<'h>(
    client: &Client,
    headers: &'h HeaderMap,
) -> Result<Option<&'h str>, AgentError> {
    if !client.is_gateway {
        return Ok(None);
    }
    only_service(headers)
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
