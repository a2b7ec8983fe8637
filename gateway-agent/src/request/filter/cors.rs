//! The `cors` filter, which adds the CORS headers that let web pages from other origins read
//! responses. Depending on its settings, the filter covers either all responses or only those that
//! the agent generates, such as rejections. Without these headers, a browser tells the page only
//! that the request failed.

use std::rc::Rc;

use http::{
    HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, header, request::Parts,
};

use super::{Notes, Stop, respond::own_answer};
use crate::request::body::Body;

/// The headers of the agent's own responses that a cross-origin page may read.
const EXPOSED: HeaderValue =
    HeaderValue::from_static("retry-after, x-rampmeter, ratelimit, ratelimit-policy");
const YES: HeaderValue = HeaderValue::from_static("true");

#[derive(Debug)]
pub(super) struct Cors {
    settings: fleet_config::Cors,
    /// The CORS settings for `answers: all`, the mode in which the agent handles CORS for every
    /// response and overrides the backend's CORS headers. `None` in other modes.
    all: Option<All>,
}

#[derive(Debug)]
struct All {
    methods: Allowed,
    headers: Allowed,
    exposed: Allowed,
    max_age: HeaderValue,
}

#[derive(Debug)]
enum Allowed {
    None,
    These(HeaderValue),
    /// Any method or header name is allowed. The response repeats the requested names instead of
    /// sending `*`, because browsers do not treat `*` as a wildcard in requests with credentials.
    Any,
}

/// The details of a cross-origin request whose `Origin` is allowed. They are kept in order to add
/// CORS headers to the response.
#[derive(Debug)]
pub(super) struct Reader {
    origin: HeaderValue,
    /// For a preflight request, the response headers that allow the requested method and headers.
    preflight: Option<Vec<(HeaderName, HeaderValue)>>,
}

impl Cors {
    pub(super) fn new(settings: &fleet_config::Cors) -> Rc<Self> {
        let all = settings.answers_all.then(|| All {
            methods: Allowed::new(&settings.methods),
            headers: Allowed::new(&settings.headers),
            exposed: Allowed::new(&settings.expose_headers),
            max_age: settings.max_age.as_secs().into(),
        });
        let settings = settings.clone();
        Rc::new(Self { settings, all })
    }

    /// Saves the request's `Origin` in `notes` if that origin is allowed, so that the response can
    /// get CORS headers. With `answers: all`, also responds to preflight requests directly, because
    /// they carry no credentials for the `access` filter to check.
    pub(super) fn on_request(&self, request: &Parts, notes: &mut Notes) -> Result<(), Stop> {
        let headers = &request.headers;
        let Some(origin) = headers.get(header::ORIGIN) else {
            return Ok(());
        };
        let is_preflight = request.method == Method::OPTIONS
            && headers.contains_key(header::ACCESS_CONTROL_REQUEST_METHOD);
        if origin
            .to_str()
            .is_ok_and(|origin| self.settings.allows(origin))
        {
            notes.more().reader = Some(Reader {
                origin: origin.clone(),
                preflight: is_preflight.then(|| self.preflight(headers)),
            });
        }
        if is_preflight && self.all.is_some() {
            Err(Stop::Answer(own_answer(
                StatusCode::NO_CONTENT,
                HeaderValue::from_static("reason=preflight"),
            )))
        } else {
            Ok(())
        }
    }

    /// Adds the CORS headers to a response.
    ///
    /// If the agent has rejected a preflight request, the rejection is replaced with a successful
    /// preflight response. The browser then sends the actual request, whose rejection the page is
    /// able to read.
    pub(super) fn on_response(
        &self,
        response: &mut Response<Body>,
        reader: Option<Box<Reader>>,
        is_ours: bool,
    ) {
        let headers = response.headers_mut();
        if self.all.is_some() {
            let is_of_cors = |name: &&HeaderName| name.as_str().starts_with("access-control-");
            for name in Vec::from_iter(headers.keys().filter(is_of_cors).cloned()) {
                headers.remove(name);
            }
        }
        let reader = reader.filter(|_| is_ours || self.all.is_some());
        if reader.is_some() || self.all.is_some() {
            headers.append(header::VARY, HeaderValue::from_static("origin"));
        }
        let Some(reader) = reader else { return };
        let every_field = || {
            let names = headers.keys().filter(|name| **name != header::SET_COOKIE);
            HeaderValue::try_from(Vec::from_iter(names.map(HeaderName::as_str)).join(", ")).ok()
        };
        let exposed = self
            .all
            .as_ref()
            .and_then(|all| all.exposed.value(every_field));
        let exposed = exposed.into_iter().chain(is_ours.then_some(EXPOSED));
        headers.extend(exposed.map(|names| (header::ACCESS_CONTROL_EXPOSE_HEADERS, names)));
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, reader.origin);
        if self.settings.credentials {
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, YES);
        }
        if let Some(allowed) = reader.preflight {
            headers.extend(allowed);
            headers.remove(header::CONTENT_TYPE);
            *response.status_mut() = StatusCode::NO_CONTENT;
            *response.body_mut() = Body::Empty;
        }
    }

    /// Returns the response headers that tell the browser which methods and headers a CORS
    /// preflight allows, and how long to cache that result.
    fn preflight(&self, request: &HeaderMap) -> Vec<(HeaderName, HeaderValue)> {
        let (methods, headers, max_age) = match &self.all {
            Some(all) => (&all.methods, &all.headers, all.max_age.clone()),
            // Tell the browser not to cache this preflight response. The agent is only standing in
            // for the backend, which may answer the next preflight differently.
            None => (&Allowed::Any, &Allowed::Any, HeaderValue::from_static("0")),
        };
        let asked = |name| move || request.get(name).cloned();
        let fields = [
            (
                header::ACCESS_CONTROL_ALLOW_METHODS,
                methods.value(asked(header::ACCESS_CONTROL_REQUEST_METHOD)),
            ),
            (
                header::ACCESS_CONTROL_ALLOW_HEADERS,
                headers.value(asked(header::ACCESS_CONTROL_REQUEST_HEADERS)),
            ),
            (header::ACCESS_CONTROL_MAX_AGE, Some(max_age)),
        ];
        fields
            .into_iter()
            .filter_map(|(name, value)| Some((name, value?)))
            .collect()
    }
}

impl Allowed {
    fn new(names: &[String]) -> Self {
        match names {
            [] => Self::None,
            _ if names.iter().any(|name| name == "*") => Self::Any,
            _ => HeaderValue::try_from(names.join(", ")).map_or(Self::None, Self::These),
        }
    }

    fn value(&self, any: impl FnOnce() -> Option<HeaderValue>) -> Option<HeaderValue> {
        match self {
            Self::None => None,
            Self::These(names) => Some(names.clone()),
            Self::Any => any(),
        }
    }
}
