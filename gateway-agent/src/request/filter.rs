//! Route filters, which inspect or change requests and responses. Each filter is one enum variant
//! with its own file, and runs at up to four points:
//!
//! | point | when it runs | what it may do |
//! |---|---|---|
//! | `on_request` | after routing; before cache, quota and shedding | respond, reject or wait |
//! | `choose_service` | after `on_request` | send the request to another service |
//! | `on_attempt` | after admission; retries keep the changes | change the backend request |
//! | `on_response` | on every response: from a backend, the cache or the agent | change the response |

mod access;
mod affinity_cookie;
mod cors;
mod gzip;
mod headers;
pub(super) mod identity_headers;
pub(crate) mod mirror;
mod parts;
mod redirect;
mod request_id;
mod respond;
pub(crate) mod rewrite;
pub(crate) mod split;

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use http::{HeaderMap, HeaderValue, Request, header};

pub(crate) use self::{gzip::Gzip, headers::Changes, parts::Parts, request_id::REQUEST_ID};
use crate::{
    backend::upload::Upload,
    request::{
        agent_error::AgentError, body::BoxedResponse, client_request::ClientRequest,
        context::Context, destination::Destination,
    },
};

/// A route filter. The variants are listed in the order in which they run.
#[derive(Debug)]
enum Filter {
    RequestId,
    Cors(Rc<cors::Cors>),
    HttpsRedirect(Box<redirect::Redirect>),
    IdentityHeaders(Rc<identity_headers::IdentityHeaders>),
    Access(Box<access::Access>),
    Redirect(Box<redirect::Redirect>),
    Respond(Box<respond::Respond>),
    AffinityCookie(affinity_cookie::AffinityCookie),
    Split(Box<split::Split>),
    Rewrite(Rc<rewrite::Rewrite>),
    RequestHeaders(Rc<headers::Changes>),
    ResponseHeaders(Rc<headers::Changes>),
    Mirror(mirror::Mirror),
    Gzip,
}

/// The filters of one route. The list is never empty.
#[derive(Debug)]
pub(crate) struct Filters {
    all: Box<[Filter]>,
    /// The number of filters at the start of the list, up to and including the `access` filter. The
    /// method `identify` runs these filters, and `on_request` runs the rest.
    identifying: usize,
}

/// The reason why a filter stops a request from being forwarded.
#[derive(Debug)]
pub(crate) enum Stop {
    /// The filter has produced the response itself.
    Answer(BoxedResponse),
    Refuse(AgentError),
}

impl From<AgentError> for Stop {
    fn from(error: AgentError) -> Self {
        Self::Refuse(error)
    }
}

/// The result of a filter's `on_request`: either immediate, or a future to await.
enum Step<'a> {
    Done(Result<(), Stop>),
    /// The filter cannot decide yet, and this future delivers its result. The future is boxed, so
    /// that it takes up memory only for requests that must wait.
    Waits(LocalBoxFuture<'a, Result<(), Stop>>),
}

/// Information about a request that filters save for processing its response.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// The less common information that filters save for the response, such as cookies and the
    /// request ID. It is boxed to keep this struct small, because few requests need it.
    more: Option<Box<More>>,
    gzip: gzip::Asked,
}

#[derive(Debug, Default)]
struct More {
    reader: Option<cors::Reader>,
    request_id: Option<HeaderValue>,
    /// The `Set-Cookie` values to add to the response.
    cookies: Vec<HeaderValue>,
    /// The route that the request matched first. Set only if that route's `access` check added
    /// identity headers that made the request match a different route.
    first_route: Option<Rc<Destination>>,
}

impl Notes {
    fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// Returns the request ID, if the route assigns one.
    pub(crate) fn request_id(&self) -> Option<&HeaderValue> {
        self.more.as_ref()?.request_id.as_ref()
    }

    /// Records that the request passed the `access` check of `route` before being rerouted, so that
    /// the next route need not repeat the same authentication.
    pub(crate) fn come_from(&mut self, route: &Rc<Destination>) {
        self.more().first_route = Some(route.clone());
    }

    /// For a request that was rerouted after its `access` check, returns the checks that it passed
    /// on its first route. Returns `None` unless those checks are also valid for the current route,
    /// which requires both routes to have the same service or the same authentication settings.
    fn passed(&self, context: &Context) -> Option<&fleet_config::Access> {
        let first = self.more.as_ref()?.first_route.as_ref()?;
        let passed = first.filters.as_ref()?.access()?;
        let own = context
            .destination
            .filters
            .as_ref()
            .and_then(Filters::access);
        let counts = first.service.name == context.service().name
            || own.is_some_and(|own| access::is_same_login(own, passed));
        counts.then_some(passed)
    }

    /// Adds a cookie to the response, replacing an earlier one with the same name.
    pub(crate) fn set_cookie(&mut self, cookie: HeaderValue) {
        fn name(cookie: &HeaderValue) -> Option<&[u8]> {
            cookie.as_bytes().split(|byte| *byte == b'=').next()
        }
        let cookies = &mut self.more().cookies;
        cookies.retain(|other| name(other) != name(&cookie));
        cookies.push(cookie);
    }

    /// Adds the request ID and the saved cookies to the response headers. Returns whether any
    /// cookie was added.
    #[inline]
    pub(crate) fn add_to(&mut self, answer: &mut HeaderMap) -> bool {
        let Some(more) = &mut self.more else {
            return false;
        };
        if let Some(id) = more.request_id.take() {
            answer.insert(REQUEST_ID, id);
        }
        for cookie in &more.cookies {
            answer.append(header::SET_COOKIE, cookie.clone());
        }
        !more.cookies.is_empty()
    }
}

impl Filters {
    /// Runs the route's first filters, up to and including the `access` check. `checked` is the
    /// result of validating the request against its route. If validation failed, only the filters
    /// that the error response needs (request ID and CORS) are run.
    pub(crate) fn identify(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
        checked: Result<(), AgentError>,
    ) -> impl Future<Output = Result<(), Stop>> {
        run(
            &self.all[..self.identifying],
            context,
            asked,
            notes,
            checked,
        )
    }

    /// Runs the route's remaining filters on a request that has passed the `access` check. Any of
    /// them may respond to the request or reject it.
    pub(crate) fn on_request(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
    ) -> impl Future<Output = Result<(), Stop>> {
        run(&self.all[self.identifying..], context, asked, notes, Ok(()))
    }

    /// Returns the destination that a traffic split chooses instead of the route's own, if any.
    pub(crate) fn choose_service(
        &self,
        context: &Context,
        asked: &ClientRequest,
    ) -> Option<Rc<Destination>> {
        self.split()?.choose(context, asked).cloned()
    }

    /// Applies path rewriting and header changes to the request that is sent to the backend.
    pub(crate) fn on_attempt(&self, request: &mut Request<Upload>) -> Result<(), AgentError> {
        if let Some(rewrite) = self.rewrite() {
            rewrite.on_attempt(request)?;
        }
        self.change_request_headers(request.headers_mut());
        Ok(())
    }

    /// Changes the request's `headers` as the route's `request_headers` setting specifies.
    pub(crate) fn change_request_headers(&self, headers: &mut HeaderMap) {
        for filter in &self.all {
            if let Filter::RequestHeaders(changes) = filter {
                changes.on_attempt(headers);
            }
        }
    }

    /// Applies the filters to a response. `is_ours` means that the agent generated the response
    /// rather than a backend.
    pub(crate) async fn on_response(
        &self,
        response: &mut BoxedResponse,
        notes: Notes,
        is_ours: bool,
    ) {
        let mut reader = notes.more.and_then(|more| more.reader).map(Box::new);
        for filter in &self.all {
            match filter {
                Filter::Cors(cors) => cors.on_response(response, reader.take(), is_ours),
                Filter::ResponseHeaders(changes) => changes.apply(response.headers_mut()),
                Filter::Gzip if gzip::prepare(response, notes.gzip) => {
                    Box::pin(gzip::compress(response)).await;
                }
                _ => {}
            }
        }
    }

    fn access(&self) -> Option<&fleet_config::Access> {
        self.all.iter().find_map(|filter| match filter {
            Filter::Access(access) => Some(&*access.settings),
            _ => None,
        })
    }

    pub(crate) fn split(&self) -> Option<&split::Split> {
        self.all.iter().find_map(|filter| match filter {
            Filter::Split(split) => Some(&**split),
            _ => None,
        })
    }

    pub(crate) fn rewrite(&self) -> Option<&Rc<rewrite::Rewrite>> {
        self.all.iter().find_map(|filter| match filter {
            Filter::Rewrite(rewrite) => Some(rewrite),
            _ => None,
        })
    }
}

async fn run(
    filters: &[Filter],
    context: &Context,
    asked: &mut ClientRequest,
    notes: &mut Notes,
    checked: Result<(), AgentError>,
) -> Result<(), Stop> {
    for filter in filters {
        if !matches!(filter, Filter::RequestId | Filter::Cors(_)) {
            checked?;
        }
        match filter.on_request(context, asked, notes) {
            Step::Done(verdict) => verdict?,
            Step::Waits(verdict) => verdict.await?,
        }
    }
    Ok(checked?)
}

impl Filter {
    #[inline]
    fn on_request<'a>(
        &'a self,
        context: &'a Context,
        asked: &'a mut ClientRequest,
        notes: &'a mut Notes,
    ) -> Step<'a> {
        let mut verdict = Ok(());
        match self {
            Self::RequestId => request_id::on_request(context, &mut asked.parts.headers, notes),
            Self::Cors(cors) => verdict = cors.on_request(&asked.parts, notes),
            Self::HttpsRedirect(redirect) => verdict = redirect.unless_https(context, asked),
            Self::IdentityHeaders(names) => {
                names.remove_from(&mut asked.parts.headers, notes.passed(context));
            }
            Self::Access(access) => return access.on_request(context, asked, notes),
            Self::Redirect(redirect) => verdict = redirect.on_request(context, asked),
            Self::Respond(respond) => verdict = Err(Stop::Answer(respond.answer())),
            Self::AffinityCookie(cookie) => {
                cookie.on_request(context, &mut asked.parts, notes);
            }
            Self::RequestHeaders(changes) | Self::ResponseHeaders(changes) => {
                verdict = changes.check_files().map_err(Stop::Refuse);
            }
            Self::Mirror(mirror) => return mirror.on_request(context, asked),
            Self::Gzip => notes.gzip = gzip::on_request(&mut asked.parts),
            Self::Split(_) | Self::Rewrite(_) => {}
        }
        Step::Done(verdict)
    }
}
