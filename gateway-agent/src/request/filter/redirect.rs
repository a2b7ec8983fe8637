//! The `redirect` and `https_redirect` filters, which respond with an HTTP redirect instead of
//! forwarding the request.

use fleet_config::{Location, PathMatcher, Scheme, model::Route};
use http::{HeaderValue, StatusCode, header};

use super::{Stop, respond::own_answer};
use crate::request::{
    agent_error::AgentError, client_request::ClientRequest, context::Context, validate::Invalid,
};

#[derive(Debug)]
pub(super) struct Redirect {
    settings: fleet_config::Redirect,
    matcher: PathMatcher,
}

impl Redirect {
    pub(super) fn new(settings: &fleet_config::Redirect, route: &Route) -> Self {
        Self {
            settings: settings.clone(),
            matcher: PathMatcher::of(&route.path),
        }
    }

    #[inline]
    pub(super) fn unless_https(
        &self,
        context: &Context,
        asked: &ClientRequest,
    ) -> Result<(), Stop> {
        match context.client.scheme_of(&asked.parts.headers) {
            Scheme::Https => Ok(()),
            Scheme::Http => self.on_request(context, asked),
        }
    }

    pub(super) fn on_request(&self, context: &Context, asked: &ClientRequest) -> Result<(), Stop> {
        let authority = asked.authority();
        let path = context.destination.path_rule.for_filters(asked);
        if authority.is_empty() || path == "*" {
            let why = "the route redirects, which needs a host and a path";
            return Err(AgentError::Invalid(Invalid::Ambiguous(why)).into());
        }
        let from = Location::new(
            context.client.scheme_of(&asked.parts.headers),
            authority,
            &path,
        );
        let Some(to) = self.settings.target(&from, &self.matcher) else {
            return Ok(());
        };
        let to = match asked.parts.uri.query() {
            Some(query) => format!("{to}?{query}"),
            None => to.to_string(),
        };
        Err(answer(
            self.settings.status,
            to,
            HeaderValue::from_static("reason=redirect"),
        ))
    }
}

pub(super) fn answer(status: u16, location: String, reason: HeaderValue) -> Stop {
    let (Ok(status), Ok(location)) = (
        StatusCode::from_u16(status),
        HeaderValue::try_from(location.into_bytes()),
    ) else {
        return AgentError::Internal.into();
    };
    let mut response = own_answer(status, reason);
    response.headers_mut().insert(header::LOCATION, location);
    Stop::Answer(response)
}
