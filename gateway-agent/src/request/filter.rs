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
mod identity_headers;
pub(crate) mod mirror;
mod parts;
mod redirect;
mod request_id;
mod respond;
pub(crate) mod rewrite;
pub(crate) mod split;

use std::rc::Rc;

use futures_util::future::LocalBoxFuture;
use http::{HeaderName, HeaderValue, Request};

pub(crate) use self::{gzip::Gzip, parts::Parts, request_id::REQUEST_ID};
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
pub(crate) struct Filters(Box<[Filter]>);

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
    accepts_gzip: bool,
}

#[derive(Debug, Default)]
struct More {
    reader: Option<cors::Reader>,
    request_id: Option<HeaderValue>,
    /// Fields to append.
    fields: Vec<(HeaderName, HeaderValue)>,
}

impl Notes {
    fn more(&mut self) -> &mut More {
        self.more.get_or_insert_default()
    }

    /// The request's id, if its route gives it one.
    pub(crate) fn request_id(&self) -> Option<&HeaderValue> {
        self.more.as_ref()?.request_id.as_ref()
    }
}

impl Filters {
    /// Runs them on a routed request. `checked`: whether it fits its route. If not, only those filters run that
    /// its refusal needs.
    pub(crate) async fn on_request(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
        checked: Result<(), AgentError>,
    ) -> Result<(), Stop> {
        for filter in &self.0 {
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
        for filter in &self.0 {
            match filter {
                Filter::Rewrite(rewrite) => rewrite.on_attempt(request)?,
                Filter::RequestHeaders(changes) => changes.on_attempt(request.headers_mut()),
                _ => {}
            }
        }
        Ok(())
    }

    /// Changes the answer. `is_ours`: no backend has written it.
    pub(crate) async fn on_response(
        &self,
        response: &mut BoxedResponse,
        notes: Notes,
        is_ours: bool,
    ) {
        let mut reader = None;
        if let Some(more) = notes.more {
            for (name, value) in more.fields {
                response.headers_mut().append(name, value);
            }
            if let Some(id) = more.request_id {
                response.headers_mut().insert(REQUEST_ID, id);
            }
            reader = more.reader.map(Box::new);
        }
        for filter in &self.0 {
            match filter {
                Filter::Cors(cors) => cors.on_response(response, reader.take(), is_ours),
                Filter::ResponseHeaders(changes) => changes.apply(response.headers_mut()),
                Filter::Gzip if gzip::prepare(response) && notes.accepts_gzip => {
                    Box::pin(gzip::compress(response)).await;
                }
                _ => {}
            }
        }
    }

    pub(crate) fn split(&self) -> Option<&split::Split> {
        self.0.iter().find_map(|filter| match filter {
            Filter::Split(split) => Some(&**split),
            _ => None,
        })
    }

    pub(crate) fn rewrite(&self) -> Option<&Rc<rewrite::Rewrite>> {
        self.0.iter().find_map(|filter| match filter {
            Filter::Rewrite(rewrite) => Some(rewrite),
            _ => None,
        })
    }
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
            Self::IdentityHeaders(names) => names.remove_from(&mut asked.parts.headers),
            Self::Access(access) => return access.on_request(context, asked, notes),
            Self::Redirect(redirect) => verdict = redirect.on_request(context, asked),
            Self::Respond(respond) => verdict = Err(Stop::Answer(respond.answer())),
            Self::AffinityCookie(cookie) => {
                cookie.on_request(context, &mut asked.parts.headers, notes);
            }
            Self::RequestHeaders(changes) | Self::ResponseHeaders(changes) => {
                verdict = changes.check_files();
            }
            Self::Mirror(mirror) => return mirror.on_request(context, asked),
            Self::Gzip => notes.accepts_gzip = gzip::is_accepted(&asked.parts),
            Self::Split(_) | Self::Rewrite(_) => {}
        }
        Step::Done(verdict)
    }
}
