//! What a route does with requests and answers besides passing them on. A filter is one variant and one file, and
//! acts at up to four points:
//!
//! | point | when | may |
//! |---|---|---|
//! | `on_request` | after routing; before cache, quota and shedding | answer, refuse, wait |
//! | `choose_service` | then | send the request to another service |
//! | `on_attempt` | once it is admitted, on the request for backends; retries keep the changes | change it |
//! | `on_response` | on every answer: a backend's, a cached one and our own | change it |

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

/// In the order in which they run.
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

/// A route's filters; at least one.
#[derive(Debug)]
pub(crate) struct Filters {
    all: Box<[Filter]>,
    /// How many of them come up to and with `access`.
    identifying: usize,
}

/// Why a filter ends a request.
#[derive(Debug)]
pub(crate) enum Stop {
    /// It has the answer.
    Answer(BoxedResponse),
    Refuse(AgentError),
}

impl From<AgentError> for Stop {
    fn from(error: AgentError) -> Self {
        Self::Refuse(error)
    }
}

/// What a filter's `on_request` returns.
enum Step<'a> {
    Done(Result<(), Stop>),
    /// Boxed, so that only requests that wait pay for it.
    Waits(LocalBoxFuture<'a, Result<(), Stop>>),
}

/// What filters remember of a request for its answer.
#[derive(Debug, Default)]
pub(crate) struct Notes {
    /// Few requests have any.
    more: Option<Box<More>>,
    gzip: gzip::Asked,
}

#[derive(Debug, Default)]
struct More {
    reader: Option<cors::Reader>,
    request_id: Option<HeaderValue>,
    /// Values of `Set-Cookie`.
    cookies: Vec<HeaderValue>,
    /// The route whose `access` has led the request to its present one.
    first_route: Option<Rc<Destination>>,
}

impl Notes {
    fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// The request's id, if its route gives it one.
    pub(crate) fn request_id(&self) -> Option<&HeaderValue> {
        self.more.as_ref()?.request_id.as_ref()
    }

    /// The request has passed the `access` of this route, and goes on to another.
    pub(crate) fn come_from(&mut self, route: &Rc<Destination>) {
        self.more().first_route = Some(route.clone());
    }

    /// The checks that it has passed there, if they count at its present route: in the same service, or with the same login.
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

    /// Sets a cookie, in place of an earlier one of its name.
    pub(crate) fn set_cookie(&mut self, cookie: HeaderValue) {
        fn name(cookie: &HeaderValue) -> Option<&[u8]> {
            cookie.as_bytes().split(|byte| *byte == b'=').next()
        }
        let cookies = &mut self.more().cookies;
        cookies.retain(|other| name(other) != name(&cookie));
        cookies.push(cookie);
    }

    /// Adds the request's id and its cookies to its answer. Returns whether there was a cookie.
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
    /// Runs those up to `access` on a routed request. `checked`: whether it fits its route. If not, only those filters
    /// run that its refusal needs.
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

    /// Runs the others.
    pub(crate) fn on_request(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
    ) -> impl Future<Output = Result<(), Stop>> {
        run(&self.all[self.identifying..], context, asked, notes, Ok(()))
    }

    /// The destination that serves a request instead of the route's own.
    pub(crate) fn choose_service(
        &self,
        context: &Context,
        asked: &ClientRequest,
    ) -> Option<Rc<Destination>> {
        self.split()?.choose(context, asked).cloned()
    }

    /// Changes the request for backends.
    pub(crate) fn on_attempt(&self, request: &mut Request<Upload>) -> Result<(), AgentError> {
        if let Some(rewrite) = self.rewrite() {
            rewrite.on_attempt(request)?;
        }
        self.change_request_headers(request.headers_mut());
        Ok(())
    }

    /// Applies `request_headers`.
    pub(crate) fn change_request_headers(&self, headers: &mut HeaderMap) {
        for filter in &self.all {
            if let Filter::RequestHeaders(changes) = filter {
                changes.on_attempt(headers);
            }
        }
    }

    /// Changes the answer. `is_ours`: no backend has written it.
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
