//! Parses filters, which are the things that an agent does to requests and responses besides
//! forwarding them. Filters can be set in `defaults`, on a service or on a route.

use std::{path::PathBuf, sync::Arc};

use crate::{
    access::{self, Access},
    diff::{Shown, leaf},
    headers::{self, HeaderChanges},
    read::Fields,
    redirect::{self, Redirect},
    values::boolean,
};

/// The filters of a service or a route, including inherited ones. Filters are steps that the agent
/// applies besides forwarding, such as access checks and header changes.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Filters {
    /// The redirect to HTTPS for requests that arrive over plain HTTP.
    pub https_redirect: Option<Redirect>,
    /// Whether each request gets an `X-Request-Id` header.
    pub request_id: bool,
    /// The access checks for clients. `None` admits everyone.
    pub access: Option<Arc<Access>>,
    /// The changes to request headers, applied before forwarding to the backend.
    pub request_headers: Arc<HeaderChanges>,
    /// The changes to response headers, applied before responding to the client.
    pub response_headers: Arc<HeaderChanges>,
    /// Whether text responses are compressed with gzip.
    pub gzip: bool,
}

impl Filters {
    /// Parses the filter keys in `fields`, and overwrites the inherited values in `self` with them.
    /// Returns the request and response header changes that `fields` itself contains, without
    /// inherited ones.
    pub(crate) fn read(&mut self, fields: &mut Fields<'_>) -> [HeaderChanges; 2] {
        fields.read(
            "https_redirect",
            &mut self.https_redirect,
            redirect::to_https,
        );
        fields.read("request_id", &mut self.request_id, boolean);
        let inherited = self.access.as_deref();
        let access = match fields.get("access") {
            Some(at) => access::read(&at, inherited),
            None => fields.has("access").then(|| Access {
                is_unfinished: true,
                ..inherited.cloned().unwrap_or_default()
            }),
        };
        if let Some(access) = access {
            self.access = (access != Access::default()).then(|| Arc::new(access));
        }
        let own = ["request_headers", "response_headers"]
            .map(|key| fields.optional(key, headers::read).unwrap_or_default());
        self.change_headers(&own);
        fields.read("gzip", &mut self.gzip, boolean);
        own
    }

    /// Adds the request and response header changes in `over` to these filters. Where a header
    /// already has a change, the one in `over` replaces it.
    pub fn change_headers(&mut self, over: &[HeaderChanges; 2]) {
        let all = [&mut self.request_headers, &mut self.response_headers];
        for (changes, over) in all.into_iter().zip(over) {
            if !over.is_empty() {
                *changes = Arc::new(changes.with(over));
            }
        }
    }

    /// Returns the files from which header values are read.
    pub fn value_files(&self) -> impl Iterator<Item = &PathBuf> {
        let requests = self.request_headers.files();
        requests.chain(self.response_headers.files())
    }

    /// Formats the filters for display as (key, value) pairs, leaving out each filter that has the
    /// same value in `inherited`.
    pub(crate) fn show(&self, inherited: &Self) -> Vec<(&'static str, Shown)> {
        let pairs = self.each().into_iter().zip(inherited.each());
        let own = pairs.filter(|(own, inherited)| own != inherited);
        own.map(|(own, _)| own).collect()
    }

    fn each(&self) -> [(&'static str, Shown); 6] {
        // Destructure every field, so that adding a filter without showing it here is a compile
        // error.
        let Self {
            https_redirect,
            request_id,
            access,
            request_headers,
            response_headers,
            gzip,
        } = self;
        let https_redirect = https_redirect.as_ref().map_or(leaf(false), Redirect::show);
        [
            ("https_redirect", https_redirect),
            ("request_id", leaf(request_id)),
            (
                "access",
                access.as_deref().map_or(leaf("none"), Access::show),
            ),
            ("request_headers", request_headers.show(true)),
            ("response_headers", response_headers.show(false)),
            ("gzip", leaf(gzip)),
        ]
    }
}
