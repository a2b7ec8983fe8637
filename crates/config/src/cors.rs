//! Parses a service's `cors` setting, which lets web pages from other origins read responses. The
//! setting covers either all responses, or only those that the agent generates itself, such as
//! rejections.

use std::time::Duration;

use crate::{
    diff::{self, Shown, branch, leaf},
    read::{At, Fields},
    routes::method,
    sections::secs,
    units::show_duration,
    values::{boolean, duration, header_name, list, one_of},
};

/// The CORS settings that say which web origins may read the responses that the agent generates
/// itself, such as rejections.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Cors {
    /// The allowed origins, such as `https://app.example.com`, in lower case and sorted. `*` allows
    /// all origins, and `https://*.example.com` allows all subdomains.
    pub origins: Vec<String>,
    /// Whether cross-origin requests may include cookies or other credentials.
    pub credentials: bool,
}

/// The CORS settings for `answers: all`, the mode in which the agent responds to preflight requests
/// and adds CORS headers to backends' responses. `*` in a list allows everything.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CorsOptions {
    /// The methods that cross-origin requests may use in addition to GET, HEAD and POST.
    pub methods: Vec<String>,
    /// The headers that web pages may send in cross-origin requests.
    pub headers: Vec<String>,
    /// The headers that web pages may read in responses to cross-origin requests.
    pub expose_headers: Vec<String>,
    /// The time for which browsers may cache a preflight response.
    pub max_age: Duration,
}

impl Cors {
    /// Returns whether web pages from `origin` are allowed.
    pub fn allows(&self, origin: &str) -> bool {
        self.origins
            .iter()
            .any(|allowed| match allowed.split_once('*') {
                None => origin.eq_ignore_ascii_case(allowed),
                Some(("", _)) => true,
                Some((scheme, parent)) => {
                    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
                    let labels = origin
                        .strip_prefix(scheme)
                        .and_then(|rest| rest.strip_suffix(parent));
                    labels.is_some_and(|labels| !labels.is_empty() && labels.bytes().all(is_name))
                }
            })
    }
}

impl CorsOptions {
    fn read(fields: &mut Fields<'_>, inherited: Option<Self>) -> Option<Self> {
        let answers_all = fields.optional("answers", one_of(&[("own", false), ("all", true)]));
        let is_inherited = inherited.is_some();
        let mut options = inherited.unwrap_or(Self {
            methods: Vec::new(),
            headers: Vec::new(),
            expose_headers: Vec::new(),
            max_age: secs(5),
        });
        let names = |at: &At<'_>| list(at, header_name);
        let written = [
            fields.read("methods", &mut options.methods, |at| list(at, method)),
            fields.read("headers", &mut options.headers, names),
            fields.read("expose_headers", &mut options.expose_headers, names),
            fields.read(
                "max_age",
                &mut options.max_age,
                duration(secs(0)..=secs(24 * 3600)),
            ),
        ]
        .contains(&true);
        if written && answers_all == Some(false) {
            fields.at.error(
                "methods, headers, expose_headers and max_age have no effect with `answers: \
                 own`; to use them, set `answers: all`",
            );
        }
        answers_all
            .unwrap_or(written || is_inherited)
            .then_some(options)
    }

    pub(crate) fn show(&self) -> [(&'static str, Shown); 5] {
        [
            ("answers", leaf("all")),
            ("methods", leaf(diff::list(&self.methods))),
            ("headers", leaf(diff::list(&self.headers))),
            ("expose_headers", leaf(diff::list(&self.expose_headers))),
            ("max_age", leaf(show_duration(self.max_age))),
        ]
    }
}

pub(crate) fn read(
    fields: &mut Fields<'_>,
    out: &mut Option<Cors>,
    options: &mut Option<CorsOptions>,
) {
    let mut cors = out.take().unwrap_or_default();
    let written = fields.read("origins", &mut cors.origins, |at| {
        if at.is_empty() {
            at.refuse(
                "a list of origins",
                "give at least one, for example [https://app.example.com], or leave cors out",
            )
        } else {
            list(at, origin)
        }
    });
    fields.read("credentials", &mut cors.credentials, boolean);
    *options = CorsOptions::read(fields, options.take());
    if cors.credentials && cors.origins.iter().any(|origin| origin == "*") {
        fields.at.error(
            "credentials: true with the origin \"*\" lets any website send requests with its \
             visitors' credentials: name the origins, or leave out credentials",
        );
    }
    if !cors.origins.is_empty() {
        *out = Some(cors);
    } else if written {
    } else {
        fields.at.error(
            "origins is missing: list the origins of the allowed web pages, for example origins: \
             [https://app.example.com]",
        );
    }
}

fn origin(at: &At<'_>) -> Option<String> {
    let text = at.text()?.to_ascii_lowercase();
    let authority = text.split_once("://").map(|(_, authority)| authority);
    let authority = authority.map(|host| host.strip_prefix("*.").unwrap_or(host));
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:[]".contains(&byte);
    match authority {
        Some(host) if !host.is_empty() && host.bytes().all(plain) => Some(text),
        None if text == "*" => Some(text),
        _ => at.refuse(
            "an origin",
            "use a scheme and a host as browsers send them, such as https://app.example.com, or \"*\"",
        ),
    }
}

pub(crate) fn show(cors: &Cors) -> Shown {
    branch([
        ("origins", leaf(cors.origins.join(", "))),
        ("credentials", leaf(cors.credentials)),
    ])
}
