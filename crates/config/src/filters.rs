//! Parses filters, which are the things that an agent does to requests and responses besides
//! forwarding them. Filters can be set in `defaults`, on a service or on a route.

use std::{path::PathBuf, sync::Arc};

use crate::{
    access::{self, Access},
    diff::Shown,
    headers::{self, HeaderChanges},
    keys::{self, Keys, kind::boolean},
    redirect::{self, Redirect},
};

section! {
    /// The filters of a service or a route, including inherited ones.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Filters(s, k, headers: &mut [HeaderChanges; 2]) {
        https_redirect: Option<Redirect> = None => redirect::to_https(), Confined,
            "Redirects plain HTTP requests to HTTPS. Set this to true, or to a section with `port` and `status`.";
        request_id: bool = false => boolean(), Confined,
            "Whether to give each request an X-Request-Id header. The ID is sent to the backend, returned to the \
             client and written to the access log. Default: false.";
        access, in access => access::checks(), Confined,
            "Restricts which clients may send requests. A request must pass all configured checks. Routes inherit \
             each check separately from their service, and services from `defaults`. The value `none` removes one \
             inherited check, or all of them if it is the value of `access` itself. See docs/guides/access.md.";
        request_headers, in headers[0] => headers::changes(true), Confined,
            "Changes the request headers that are sent to backends. The values are hidden from users with the viewer \
             role.";
        response_headers, in headers[1] => headers::changes(false), Confined,
            "Changes the response headers that are sent to clients. The changes also apply to cached responses and \
             to responses that the gateway generates.";
        gzip: bool = false => boolean(), Confined,
            "Whether to compress text responses of at least 1 KiB with gzip. Streams, and responses that the backend \
             has already compressed, are left unchanged. Default: false.";
    }
    derived {
        /// The access checks for clients. `None` admits everyone.
        pub access: Option<Arc<Access>> = None,
        /// The changes to request headers, applied before forwarding to the backend.
        pub request_headers: Arc<HeaderChanges> = Arc::default(),
        /// The changes to response headers, applied before responding to the client.
        pub response_headers: Arc<HeaderChanges> = Arc::default(),
    }
    before {
        let mut access = s.access.as_deref().cloned().unwrap_or_default();
    }
    after(fields) {
        if fields.has("access") {
            access.is_unfinished |= !fields.is_set("access");
            s.access = (access != Access::default()).then(|| Arc::new(access));
        }
        s.change_headers(headers);
    }
}

impl Filters {
    /// Runs the filters' keys over the inherited values. Returns the header changes that the keys themselves have.
    pub(crate) fn inherit(&mut self, k: &mut Keys<'_, '_>) -> [HeaderChanges; 2] {
        let mut own = Default::default();
        Self::keys(self, k, &mut own);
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

    /// Formats the filters for display, leaving out each filter that has the same value in `inherited`.
    pub(crate) fn show(&self, inherited: &Self) -> Vec<(String, Shown)> {
        let [own, inherited] = [self, inherited].map(|filters| {
            let headers =
                [&filters.request_headers, &filters.response_headers].map(|of| (**of).clone());
            keys::show(filters, |filters, k| {
                Self::keys(filters, k, &mut headers.clone());
            })
            .into_parts()
        });
        let differs = |(key, shown): &(String, Shown)| inherited.get(key) != Some(shown);
        own.into_iter().filter(differs).collect()
    }
}
