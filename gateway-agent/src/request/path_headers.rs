//! Request headers that make some servers and frameworks serve a different path from the one in the
//! request line.
//!
//! Routes and access rules see only the request line, so these headers could bypass them. The agent
//! therefore removes the headers from all requests that do not come from a trusted proxy. It also
//! removes them from a trusted proxy's request if they could bypass an access rule, because most
//! proxies pass on whatever their own clients send.

use http::{HeaderMap, HeaderName};

use crate::request::header_aliases::{Initials, passes_for};

static NAMES: [&str; 19] = [
    // gunicorn takes the path variables `PATH_INFO` and `SCRIPT_NAME` from these headers if the
    // request comes from a local proxy.
    "path-info",
    "script-name",
    // WSGI and Plack middleware use these headers to remove a prefix from the path, and Pyramid
    // uses one to add a prefix.
    "x-forwarded-script-name",
    "x-script-name",
    "x-traversal-path",
    "x-vhm-root",
    // IIS's URL rewrite modules report the original URL in these headers. Symfony, Zend and Yii
    // have taken the path from them even when not running on IIS.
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

static INITIALS: Initials = Initials::of(&NAMES);

/// Returns whether `name` is a header, such as `x-original-url`, that makes some backends serve a
/// different path from the one requested. Spellings with other punctuation in place of the hyphens
/// match too.
#[inline]
pub(crate) fn overrides_path(name: &HeaderName) -> bool {
    passes_for(name, &NAMES, &INITIALS)
}

pub(crate) fn remove(headers: &mut HeaderMap) {
    let found = headers.keys().filter(|name| overrides_path(name));
    for name in found.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
}
