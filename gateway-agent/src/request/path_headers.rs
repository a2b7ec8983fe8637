//! Request headers that make some servers and frameworks serve a different path from the one in the
//! request line.
//!
//! Routes and access rules see only the request line, so these headers could bypass them. The agent
//! therefore removes the headers from all requests that do not come from a trusted proxy. It also
//! removes them from a trusted proxy's request if they could bypass an access rule, because most
//! proxies pass on whatever their own clients send.

use http::{HeaderMap, HeaderName};

use crate::request::header_aliases::{lengths, passes_for};

static NAMES: [&str; 19] = [
    // gunicorn copies these CGI variables from a local proxy's headers.
    "path-info",
    "script-name",
    // WSGI and Plack middleware use these headers to remove a prefix from the path, and Pyramid
    // uses one to add a prefix.
    "x-forwarded-script-name",
    "x-script-name",
    "x-traversal-path",
    "x-vhm-root",
    // IIS's rewrite modules set these headers. Symfony, Zend and Yii have trusted them even when
    // not running on IIS.
    "iis-wasurlrewritten",
    "unencoded-url",
    "x-original-url",
    "x-rewrite-url",
    "x-waws-unencoded-url",
    // Next.js uses these headers internally to choose the page to serve.
    "x-invoke-path",
    "x-matched-path",
    // Proxies use these headers to report the path from before a rewrite, and some applications
    // then serve that path.
    "x-envoy-original-path",
    "x-forwarded-path",
    "x-forwarded-uri",
    "x-original-path",
    "x-original-uri",
    "x-request-uri",
];

static LENGTHS: u32 = lengths(&NAMES);

/// Returns whether `name` is a header that overrides the path, with any punctuation in place of its
/// hyphens.
#[inline]
pub(crate) fn overrides_path(name: &HeaderName) -> bool {
    passes_for(name, &NAMES, LENGTHS)
}

pub(crate) fn remove(headers: &mut HeaderMap) {
    let found = headers.keys().filter(|name| overrides_path(name));
    for name in found.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
