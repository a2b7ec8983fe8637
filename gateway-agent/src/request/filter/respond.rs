//! The `respond` filter, which returns a fixed response instead of forwarding the request.

use bytes::Bytes;
use http::{HeaderValue, Response, StatusCode, header};

use crate::request::{
    agent_error::OURS,
    body::{Body, BoxedResponse},
};

#[derive(Debug)]
pub(super) struct Respond {
    status: StatusCode,
    /// The response body and its content type, or `None` for an empty body.
    body: Option<(Bytes, HeaderValue)>,
}

impl Respond {
    pub(super) fn new(settings: &fleet_config::Respond) -> Box<Self> {
        let body = Some(Bytes::from(settings.body.clone())).filter(|body| !body.is_empty());
        Box::new(Self {
            status: StatusCode::from_u16(settings.status).unwrap_or_default(),
            body: body.zip(HeaderValue::from_str(&settings.content_type).ok()),
        })
    }

    pub(super) fn answer(&self) -> BoxedResponse {
        let mut response = own_answer(self.status, HeaderValue::from_static("reason=respond"));
        if let Some((body, content_type)) = self.body.clone() {
            response
                .headers_mut()
                .insert(header::CONTENT_TYPE, content_type);
            *response.body_mut() = Body::Full(body);
        }
        response
    }
}

/// Builds an empty response that a filter sends to the client instead of forwarding the request.
/// `reason` goes into the `x-rampmeter` header, to show why the agent responded itself.
pub(super) fn own_answer(status: StatusCode, reason: HeaderValue) -> BoxedResponse {
    let mut response = Box::new(Response::new(Body::Empty));
    *response.status_mut() = status;
    response.headers_mut().insert(OURS, reason);
    response
}
