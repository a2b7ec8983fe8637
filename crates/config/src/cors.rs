//! Parses a service's `cors` setting, which lets web pages from other origins read responses. The
//! setting covers either all responses, or only those that the agent generates itself, such as
//! rejections.

use std::time::Duration;

use crate::{
    diff::leaf,
    keys::kind::{STRING, boolean, custom, duration, header, one_of, plain},
    read::At,
    routes::method,
    settings::secs,
    values::{header_name, list},
};

section! {
    /// The CORS settings. Names are in lower case, and lists are sorted.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Cors(s, k) {
        origins: Vec<String> = Vec::new() => custom(origins,
            r#""type": "array", "minItems": 1, "maxItems": 100, "uniqueItems": true, "items": {"type": "string",
            "pattern": "^(\\*|[A-Za-z][A-Za-z0-9+.-]*://(\\*\\.)?[A-Za-z0-9._:\\[\\]-]+)$",
            "examples": ["https://app.example.com"]}"#)
            .shown(|all| Some(leaf(all.join(", ")))), Confined,
            "The allowed origins, written as browsers send them. `*` allows every origin, and \
             `https://*.example.com` allows all subdomains of example.com.";
        credentials: bool = false => boolean(), Confined,
            "Whether pages may also read the responses to requests with cookies or other credentials. This cannot be \
             combined with the origin `*`. Default: false.";
        answers, in s.answers_all => one_of(&[("own", false), ("all", true)]).shown_if_set(), Confined,
            "Which responses get CORS headers. With `own`, only responses that the gateway generates get them. With \
             `all`, the gateway also responds to preflight requests and sets the CORS headers of backends' responses. \
             Default: `own`, or `all` if `methods`, `headers`, `expose_headers` or `max_age` is set.";
        methods: Vec<String> = Vec::new() => plain(method, STRING).list().shown_if(move |_| all), Confined,
            "The methods that cross-origin requests may use in addition to GET, HEAD and POST. `*` allows all \
             methods.";
        headers: Vec<String> = Vec::new() => header(header_name).list().shown_if(move |_| all), Confined,
            "The request headers that pages from other origins may send. `*` allows all headers.";
        expose_headers: Vec<String> = Vec::new() => header(header_name).list().shown_if(move |_| all), Confined,
            "The response headers that pages from other origins may read.";
        max_age: Duration = secs(5) => duration(secs(0)..=secs(24 * 3600)).shown_if(move |_| all), Confined,
            "How long browsers may cache the response to a preflight request. Default: 5s.";
    }
    derived {
        /// Whether the agent also responds to preflight requests, and adds CORS headers to backends' responses.
        pub answers_all: bool = false,
    }
    before {
        let all = s.answers_all;
    }
    after(fields) {
        let has_options = ["methods", "headers", "expose_headers", "max_age"].iter().any(|key| fields.is_set(key));
        if has_options && fields.is_set("answers") && !s.answers_all {
            fields.at.error(
                "methods, headers, expose_headers and max_age have no effect with `answers: own`; to use them, set \
                 `answers: all`",
            );
        }
        s.answers_all |= has_options;
        if !s.answers_all {
            // Inherited options have no effect, so a change to them is no change to this service.
            (s.methods, s.headers, s.expose_headers, s.max_age) = (Vec::new(), Vec::new(), Vec::new(), secs(5));
        }
        if s.credentials && s.origins.iter().any(|origin| origin == "*") {
            fields.at.error(
                "credentials: true with the origin \"*\" lets any website send requests with its \
                 visitors' credentials: name the origins, or leave out credentials",
            );
        }
        if s.origins.is_empty() && !fields.is_set("origins") {
            fields.at.error(
                "origins is missing: list the origins of the allowed web pages, for example origins: \
                 [https://app.example.com]",
            );
        }
    }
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

fn origins(at: &At<'_>) -> Option<Vec<String>> {
    if at.is_empty() {
        let advice = "give at least one, for example [https://app.example.com], or leave cors out";
        return at.refuse("a list of origins", advice);
    }
    list(at, origin)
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
