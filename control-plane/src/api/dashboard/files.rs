//! Serves the dashboard's static files, which are compiled into the binary so that nothing else
//! must be deployed.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response, StatusCode, header};
use http_body_util::Full;
use ring::digest::{SHA256, digest};
use tonic::{Status, body::Body};

use super::calls;

/// Returns the name and the source of each of these files in `page/`.
macro_rules! sources {
    ($($name:literal,)*) => {
        &[$(($name, include_str!(concat!("page/", $name)))),*]
    };
}

static SOURCES: &[(&str, &str)] = sources![
    "index.html",
    "style.css",
    "icon.svg",
    "agents.js",
    "backend.js",
    "by-hand.js",
    "change.js",
    "draw.js",
    "endpoints.js",
    "events.js",
    "fleet.js",
    "flows.js",
    "fold.js",
    "graphs.js",
    "incidents.js",
    "listing.js",
    "live.js",
    "main.js",
    "outages.js",
    "parts.js",
    "regions.js",
    "rollouts.js",
    "service.js",
    "timeline.js",
    "words.js",
    "writes.js",
];

struct File {
    path: String,
    content_type: &'static str,
    content: Bytes,
    etag: HeaderValue,
}

impl File {
    fn new(&(name, source): &(&str, &'static str)) -> Self {
        let (content_type, content) = match name.rsplit('.').next() {
            Some("html") => ("text/html; charset=utf-8", source.into()),
            Some("svg") => ("image/svg+xml", source.into()),
            Some("css") => ("text/css; charset=utf-8", compact(source)),
            _ => ("text/javascript; charset=utf-8", compact(source)),
        };
        // The conversion cannot fail, because hexadecimal digits are valid in a header.
        let etag = HeaderValue::from_str(&format!("\"{}\"", hash(&content)));
        Self {
            path: match name {
                "index.html" => "/".to_owned(),
                _ => format!("/dashboard/{name}"),
            },
            content_type,
            content,
            etag: etag.unwrap_or(HeaderValue::from_static("\"\"")),
        }
    }
}

/// Removes indentation and the comments that begin a line, which browsers do not need. Line numbers
/// stay as they are. The sources must therefore have no string that spans several lines.
fn compact(source: &str) -> Bytes {
    let mut code = String::new();
    let mut is_comment = false;
    for mut line in source.lines().map(str::trim_start) {
        if is_comment || line.starts_with("/*") {
            let after = line.split_once("*/").map(|(_, after)| after);
            (is_comment, line) = (after.is_none(), after.unwrap_or_default());
        }
        if !line.starts_with("//") {
            code.push_str(line);
        }
        code.push('\n');
    }
    code.into()
}

/// The static files, as they are served.
pub(super) struct Files(Vec<File>);

impl Files {
    pub(super) fn new() -> Self {
        Self(SOURCES.iter().map(File::new).collect())
    }

    /// Returns a hash of all of the dashboard's static files. When the hash changes, a page that is
    /// open in a browser knows that it is out of date.
    pub(super) fn version(&self) -> String {
        let tags = self.0.iter().flat_map(|file| file.etag.as_bytes());
        hash(&tags.copied().collect::<Vec<u8>>())
    }

    pub(super) fn answer(&self, path: &str, headers: &HeaderMap) -> Response<Body> {
        let Some(file) = self.0.iter().find(|file| file.path == path) else {
            return calls::refused(&Status::not_found("there is no such file"));
        };
        let is_known = headers.get(header::IF_NONE_MATCH) == Some(&file.etag);
        let mut answer = if is_known {
            Response::new(Body::empty())
        } else {
            Response::new(Body::new(Full::new(file.content.clone())))
        };
        if is_known {
            *answer.status_mut() = StatusCode::NOT_MODIFIED;
        }
        let content_type = HeaderValue::from_static(file.content_type);
        for (name, value) in [
            (header::CONTENT_TYPE, content_type),
            (header::ETAG, file.etag.clone()),
            (header::CACHE_CONTROL, HeaderValue::from_static("no-cache")),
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
        let Files(files) = Files::new();
        let size: usize = files.iter().map(|file| file.content.len()).sum();
        assert!(size < 128 << 10, "{size} bytes");
        for (name, source) in SOURCES {
            for import in source.split("from './").skip(1) {
                let import = import.split('\'').next().unwrap();
                let is_served = SOURCES.iter().any(|(served, _)| *served == import);
                assert!(is_served, "{name} loads {import}");
            }
        }
    }

    #[test]
    fn comments_are_removed_and_code_keeps_its_line() {
        let source = "// a\n/**\n * b\n */\n  f('//c', /* d */ 2\n  * 3);\n/** e */ g();\n";
        let code = "\n\n\n\nf('//c', /* d */ 2\n* 3);\n g();\n";
        assert_eq!(compact(source), code);
    }
}
