//! Serves the dashboard's static files, which are compiled into the binary so that nothing else
//! must be deployed.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use ring::digest::{SHA256, digest};
use tonic::{Status, body::Body};

use super::calls;

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The URL path, content type and content of each static file of the dashboard.
static FILES: [(&str, &str, &[u8]); 23] = [
    (
        "/",
        "text/html; charset=utf-8",
        include_bytes!("page/index.html"),
    ),
    (
        "/dashboard/style.css",
        "text/css; charset=utf-8",
        include_bytes!("page/style.css"),
    ),
    (
        "/dashboard/icon.svg",
        "image/svg+xml",
        include_bytes!("page/icon.svg"),
    ),
    ("/dashboard/fold.js", SCRIPT, include_bytes!("page/fold.js")),
    (
        "/dashboard/graphs.js",
        SCRIPT,
        include_bytes!("page/graphs.js"),
    ),
    (
        "/dashboard/outages.js",
        SCRIPT,
        include_bytes!("page/outages.js"),
    ),
    (
        "/dashboard/regions.js",
        SCRIPT,
        include_bytes!("page/regions.js"),
    ),
    (
        "/dashboard/rollouts.js",
        SCRIPT,
        include_bytes!("page/rollouts.js"),
    ),
    (
        "/dashboard/incidents.js",
        SCRIPT,
        include_bytes!("page/incidents.js"),
    ),
    (
        "/dashboard/service.js",
        SCRIPT,
        include_bytes!("page/service.js"),
    ),
    ("/dashboard/main.js", SCRIPT, include_bytes!("page/main.js")),
    ("/dashboard/draw.js", SCRIPT, include_bytes!("page/draw.js")),
    ("/dashboard/live.js", SCRIPT, include_bytes!("page/live.js")),
    (
        "/dashboard/words.js",
        SCRIPT,
        include_bytes!("page/words.js"),
    ),
    (
        "/dashboard/parts.js",
        SCRIPT,
        include_bytes!("page/parts.js"),
    ),
    (
        "/dashboard/fleet.js",
        SCRIPT,
        include_bytes!("page/fleet.js"),
    ),
    (
        "/dashboard/flows.js",
        SCRIPT,
        include_bytes!("page/flows.js"),
    ),
    (
        "/dashboard/backend.js",
        SCRIPT,
        include_bytes!("page/backend.js"),
    ),
    (
        "/dashboard/timeline.js",
        SCRIPT,
        include_bytes!("page/timeline.js"),
    ),
    (
        "/dashboard/agents.js",
        SCRIPT,
        include_bytes!("page/agents.js"),
    ),
    (
        "/dashboard/events.js",
        SCRIPT,
        include_bytes!("page/events.js"),
    ),
    (
        "/dashboard/by-hand.js",
        SCRIPT,
        include_bytes!("page/by-hand.js"),
    ),
    (
        "/dashboard/change.js",
        SCRIPT,
        include_bytes!("page/change.js"),
    ),
];

/// The path and `ETag` of each static file.
pub(super) struct Files(Vec<(&'static str, HeaderValue)>);

impl Files {
    pub(super) fn new() -> Self {
        let tags = FILES.iter().map(|(path, _, content)| {
            let tag = format!("\"{}\"", hash(content));
            // The conversion cannot fail, because hexadecimal digits are valid in a header.
            let tag = HeaderValue::from_str(&tag);
            (*path, tag.unwrap_or(HeaderValue::from_static("\"\"")))
        });
        Self(tags.collect())
    }

    /// Returns a hash of all of the dashboard's static files. When the hash changes, a page that is
    /// open in a browser knows that it is out of date.
    pub(super) fn version(&self) -> String {
        let tags = self.0.iter().flat_map(|(_, tag)| tag.as_bytes());
        hash(&tags.copied().collect::<Vec<u8>>())
    }

    pub(super) fn answer(&self, path: &str, headers: &HeaderMap) -> Response<Body> {
        let files = FILES.iter().zip(&self.0);
        let mut files = files.filter(|((known, ..), _)| *known == path);
        let Some(((_, kind, content), (_, tag))) = files.next() else {
            return calls::refused(&Status::not_found("there is no such file"));
        };
        let is_known = headers.get(header::IF_NONE_MATCH) == Some(tag);
        let mut answer = if is_known {
            Response::new(Body::empty())
        } else {
            Response::new(Body::new(Full::new(Bytes::from_static(content))))
        };
        if is_known {
            *answer.status_mut() = StatusCode::NOT_MODIFIED;
        }
        let ask_again = HeaderValue::from_static("no-cache");
        for (name, value) in [
            (header::CONTENT_TYPE, HeaderValue::from_static(kind)),
            (header::ETAG, tag.clone()),
            (header::CACHE_CONTROL, ask_again),
            // The response depends on `Accept`, because clients other than browsers get plain text
            // for `/`.
            (header::VARY, HeaderValue::from_static("accept")),
        ] {
            answer.headers_mut().insert(name, value);
        }
        answer
    }
}

fn hash(content: &[u8]) -> String {
    let digest = digest(&SHA256, content);
    let bytes = digest.as_ref().iter().take(12);
    bytes.map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_whole_page_is_small_and_loads_nothing_that_is_missing() {
        let size: usize = FILES.iter().map(|(_, _, content)| content.len()).sum();
        assert!(size < 128 << 10, "{size} bytes");
        let names: Vec<_> = FILES.iter().map(|(path, ..)| *path).collect();
        for (path, _, content) in FILES {
            let text = std::str::from_utf8(content).expect("UTF-8");
            let loaded = text
                .split("\"./")
                .skip(1)
                .filter_map(|s| s.split('"').next());
            for name in loaded.filter(|name| name.ends_with(".js")) {
                let name = format!("/dashboard/{name}");
                assert!(names.contains(&&*name), "{path} loads {name}");
            }
        }
    }
}
