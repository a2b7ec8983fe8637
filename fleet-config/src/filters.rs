//! What an agent does with requests and answers besides passing them on: the keys that `defaults`, a service and a
//! route can all have.

use std::{path::PathBuf, sync::Arc};

use crate::{
    access::{self, Access},
    diff::{Shown, leaf},
    headers::{self, HeaderChanges},
    read::Fields,
    redirect::{self, Redirect},
    values::boolean,
};

/// The filters of a service or a route, inherited ones included.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Filters {
    /// Where requests over plain HTTP are sent.
    pub https_redirect: Option<Redirect>,
    /// Each request gets an `X-Request-Id`.
    pub request_id: bool,
    /// Who may call; `None`: everybody.
    pub access: Option<Arc<Access>>,
    /// Changes for backends.
    pub request_headers: Arc<HeaderChanges>,
    /// Changes for clients.
    pub response_headers: Arc<HeaderChanges>,
    /// Text is compressed.
    pub gzip: bool,
}

impl Filters {
    /// Reads the filters among `fields` on top of `self`. Returns the changes of request and response headers that
    /// are written here.
    pub(crate) fn read(&mut self, fields: &mut Fields<'_>) -> [HeaderChanges; 2] {
        fields.read(
            "https_redirect",
            &mut self.https_redirect,
            redirect::to_https,
        );
        fields.read("request_id", &mut self.request_id, boolean);
        let inherited = self.access.as_deref();
        if let Some(access) = fields.optional("access", |at| access::read(at, inherited)) {
            self.access = (access != Access::default()).then(|| Arc::new(access));
        }
        let own = ["request_headers", "response_headers"]
            .map(|key| fields.optional(key, headers::read).unwrap_or_default());
        self.change_headers(&own);
        fields.read("gzip", &mut self.gzip, boolean);
        own
    }

    /// Adds changes of request and response headers, which win over those that it has.
    pub fn change_headers(&mut self, over: &[HeaderChanges; 2]) {
        let all = [&mut self.request_headers, &mut self.response_headers];
        for (changes, over) in all.into_iter().zip(over) {
            if !over.is_empty() {
                *changes = Arc::new(changes.with(over));
            }
        }
    }

    /// The files with values of header fields.
    pub fn value_files(&self) -> impl Iterator<Item = &PathBuf> {
        let requests = self.request_headers.files();
        requests.chain(self.response_headers.files())
    }

    /// Those that differ from the inherited ones, by key.
    pub(crate) fn show(&self, inherited: &Self) -> Vec<(&'static str, Shown)> {
        let pairs = self.each().into_iter().zip(inherited.each());
        let own = pairs.filter(|(own, inherited)| own != inherited);
        own.map(|(own, _)| own).collect()
    }

    fn each(&self) -> [(&'static str, Shown); 6] {
        // Every field by name, so that a new one cannot be forgotten here.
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
