//! Implements `affinity: cookie:NAME`, which keeps a client on one endpoint by means of a cookie. A
//! client without the cookie is issued one with a random value, and that value is already used to
//! route the client's first request.

use fleet_config::model::{SameSite, Service};
use http::{HeaderValue, header, request::Parts};

use super::{Notes, request_id::random_id};
use crate::request::{
    affinity::{cookie, cross_site::is_cross_site_write, is_sent_cross_site, pins, set_cookie},
    context::Context,
    headers::join_cookies,
};

/// The filter that gives each new client a cookie with a random ID, so that the client's requests
/// keep going to the same endpoint.
#[derive(Debug)]
pub(super) struct AffinityCookie {
    name: Box<str>,
    same_site: SameSite,
}

impl AffinityCookie {
    /// Creates the filter, or returns `None` if the service does not use cookie affinity.
    pub(super) fn new(service: &Service) -> Option<Self> {
        Some(Self {
            name: service.affinity_cookie()?.into(),
            same_site: service.affinity_same_site,
        })
    }

    pub(super) fn on_request(&self, context: &Context, request: &mut Parts, notes: &mut Notes) {
        if cookie(&request.headers, &self.name).is_some() {
            return;
        }
        let scheme = context.client.scheme_of(&request.headers);
        // Do not issue a cookie on a cross-site write such as a POST. The browser may already have
        // one that `SameSite` kept it from sending, and replacing that cookie would end the
        // session.
        if !is_sent_cross_site(self.same_site, scheme) && is_cross_site_write(request) {
            return;
        }
        let headers = &mut request.headers;
        let of_pins = format!("{}{}", self.name, pins::SUFFIX);
        let id = format!("{}={}", self.name, random_id(context));
        let pins = cookie(headers, &of_pins)
            .is_none()
            .then(|| format!("{of_pins}={}", pins::NONE));
        for pair in [id].into_iter().chain(pins) {
            if let (Some(set), Ok(sent)) = (
                set_cookie(&pair, self.same_site, scheme),
                HeaderValue::try_from(pair),
            ) {
                headers.append(header::COOKIE, sent);
                notes.more().cookies.push(set);
            }
        }
        join_cookies(headers);
    }
}
