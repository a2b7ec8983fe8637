//! Implements `affinity: cookie:NAME`. A client without the cookie is issued a random one, which
//! already applies to its first request.

use http::{HeaderMap, HeaderValue, header};

use super::{Notes, request_id::random_id};
use crate::request::{
    affinity::{cookie, pins, set_cookie},
    context::Context,
    headers::join_cookies,
};

/// The filter that issues the affinity cookie. The value is the cookie's name.
#[derive(Debug)]
pub(super) struct AffinityCookie(Box<str>);

impl AffinityCookie {
    pub(super) fn new(name: &str) -> Self {
        Self(name.into())
    }

    pub(super) fn on_request(&self, context: &Context, headers: &mut HeaderMap, notes: &mut Notes) {
        if cookie(headers, &self.0).is_some() {
            return;
        }
        let (scheme, of_pins) = (
            context.client.scheme_of(headers),
            format!("{}{}", self.0, pins::SUFFIX),
        );
        let id = format!("{}={}", self.0, random_id(context));
        let pins = cookie(headers, &of_pins)
            .is_none()
            .then(|| format!("{of_pins}={}", pins::NONE));
        for pair in [id].into_iter().chain(pins) {
            if let (Some(set), Ok(sent)) = (set_cookie(&pair, scheme), HeaderValue::try_from(pair))
            {
                headers.append(header::COOKIE, sent);
                notes.more().cookies.push(set);
            }
        }
        join_cookies(headers);
    }
}
