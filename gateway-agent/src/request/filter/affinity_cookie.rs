//! `affinity: cookie:NAME`: gives a client without that cookie a random one, from its first request on.

use fleet_config::Scheme;
use http::{HeaderMap, HeaderValue, header};

use super::{Notes, request_id::random_id};
use crate::request::{affinity::cookie, context::Context, headers::join_cookies};

/// The cookie's name.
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
        let pair = format!("{}={}", self.0, random_id(context));
        let secure = match context.client.scheme_of(headers) {
            Scheme::Https => "; Secure",
            Scheme::Http => "",
        };
        let set = HeaderValue::try_from(format!("{pair}; Path=/; HttpOnly; SameSite=Lax{secure}"));
        if let (Ok(sent), Ok(set)) = (HeaderValue::try_from(pair), set) {
            headers.append(header::COOKIE, sent);
            join_cookies(headers);
            notes.more().cookies.push(set);
        }
    }
}
