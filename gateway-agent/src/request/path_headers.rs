//! Request headers that make some servers and frameworks serve another path than the one in the request line.
//!
//! Routes and access rules see only the request line, so these headers would bypass them. The agent removes them from
//! every client except trusted proxies. Most proxies pass on whatever their own clients send, so the agent also removes
//! them from a trusted proxy's request where an access rule could be bypassed.

use http::{HeaderMap, HeaderName};

use crate::request::header_aliases::{lengths, passes_for};

static NAMES: [&str; 19] = [
    // gunicorn copies these CGI variables from a local proxy's headers.
    "path-info",
    "script-name",
    // WSGI and Plack middleware remove a prefix, and Pyramid adds one.
    "x-forwarded-script-name",
    "x-script-name",
    "x-traversal-path",
    "x-vhm-root",
    // IIS's rewrite modules set these, and Symfony, Zend and Yii have read them on any server.
    "iis-wasurlrewritten",
    "unencoded-url",
    "x-original-url",
    "x-rewrite-url",
    "x-waws-unencoded-url",
    // Next.js routes by these internally.
    "x-invoke-path",
    "x-matched-path",
    // Proxies report the path before a rewrite in these, and applications restore it.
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
