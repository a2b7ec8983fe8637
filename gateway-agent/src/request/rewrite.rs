//! Rewrites a request's host, path and headers for the backend that it is sent to.
//!
//! Each region and endpoint may expect its own host name, so the rewriting is repeated for every
//! attempt. When a backend redirects to itself, the redirect is rewritten to the public URL that
//! the client can reach.
//!
//! A redirect may also contain the backend's own port.
//! For example, nginx redirects `/docs` to `http://HOST:PORT/docs/`. That URL has the host that the
//! client requested, but the backend's scheme and port, which the client cannot reach.

use std::{cell::RefCell, rc::Rc};

use agent_core::admit::service;
use fleet_config::{
    Endpoint, HostHeader, Scheme,
    model::{Backend, Service},
    paths,
};
use http::{
    HeaderMap, HeaderName, HeaderValue, Request, Uri, header,
    uri::{Authority, PathAndQuery},
};

use crate::{
    backend::{pool::Pool, upload::Upload},
    config::external::External,
    core::Upstream,
    request::{
        agent_error::AgentError,
        body::BoxedResponse,
        filter::{Changes, rewrite::Rewrite},
        validate::is_same_host,
    },
};

/// The `Host` header, path prefix and header changes that one backend is configured to receive.
#[derive(Debug, Default)]
pub(crate) struct Naming {
    host: Host,
    /// The prefix added to the path of every request to this backend.
    path: Option<String>,
    fields: Option<Changes>,
}

#[derive(Debug, Default)]
enum Host {
    #[default]
    Client,
    Endpoint,
    Fixed(HeaderValue),
}

impl Naming {
    pub(crate) fn new(service: &Service, backend: &Backend, external: &External) -> Self {
        let host = match service.host_header_of(backend) {
            HostHeader::Client => Host::Client,
            HostHeader::Endpoint => Host::Endpoint,
            // The fallback to the client's host is never used, because the configured name has been
            // validated and is always a valid header value.
            HostHeader::Name(name) => HeaderValue::try_from(name).map_or(Host::Client, Host::Fixed),
        };
        Self {
            host,
            path: backend.path.clone(),
            fields: (!backend.request_headers.is_empty())
                .then(|| Changes::new(&backend.request_headers, external)),
        }
    }

    /// Returns `target` with this backend's path prefix added.
    fn target(&self, target: &PathAndQuery) -> Option<PathAndQuery> {
        match &self.path {
            Some(front) if target.path().starts_with('/') => {
                format!("{front}{target}").parse().ok()
            }
            _ => Some(target.clone()),
        }
    }

    fn host(&self, client: &HeaderValue, pool: &Pool) -> HeaderValue {
        match &self.host {
            Host::Client => client.clone(),
            Host::Endpoint => pool.authority.clone(),
            Host::Fixed(name) => name.clone(),
        }
    }
}

/// A request's original host and path, kept so that each attempt can rewrite them for its backend.
#[derive(Debug)]
pub(crate) struct Renamed {
    /// The host that the client requested.
    host: HeaderValue,
    /// The scheme (`http` or `https`) that the client used.
    scheme: Scheme,
    /// The path and query after the route's rewrite has been applied.
    target: PathAndQuery,
    rewrite: Option<Rc<Rewrite>>,
    /// The original values of the request headers that earlier attempts changed for their backend.
    /// The values are restored before each new attempt, so that a header meant for one backend
    /// never reaches another.
    changed: RefCell<Vec<(HeaderName, Vec<HeaderValue>)>>,
}

impl Renamed {
    /// Saves the original host and path of `request`, so that each attempt can rewrite them for its
    /// own backend. Must be called before any backend-specific rewriting.
    pub(crate) fn new(
        request: &Request<Upload>,
        ClientOrigin { host, scheme }: ClientOrigin,
        rewrite: Option<Rc<Rewrite>>,
    ) -> Option<Box<Self>> {
        Some(Box::new(Self {
            host,
            scheme,
            target: request.uri().path_and_query()?.clone(),
            rewrite,
            changed: RefCell::default(),
        }))
    }

    /// Sets the request's host, path and headers to what the given backend and endpoint expect.
    pub(crate) fn ask(
        &self,
        request: &mut Request<Upload>,
        (upstream, pool): (&Upstream, &Pool),
    ) -> Result<(), AgentError> {
        let host = upstream.naming.host(&self.host, pool);
        let target = upstream.naming.target(&self.target);
        let target = target.ok_or(AgentError::Internal)?;
        if request.version() == http::Version::HTTP_2 {
            let uri = absolute(pool.endpoint().scheme, &host, target);
            *request.uri_mut() = uri.ok_or(AgentError::Internal)?;
        } else {
            *request.uri_mut() = Uri::from(target);
            request.headers_mut().insert(header::HOST, host);
        }
        self.change_fields(request.headers_mut(), upstream.naming.fields.as_ref())
    }

    /// Applies a backend's header changes. Changes made for earlier attempts are undone first, so
    /// that an API key added for one backend is never sent to another.
    fn change_fields(
        &self,
        headers: &mut HeaderMap,
        changes: Option<&Changes>,
    ) -> Result<(), AgentError> {
        let mut changed = self.changed.borrow_mut();
        for (name, values) in &*changed {
            headers.remove(name);
            for value in values {
                headers.append(name, value.clone());
            }
        }
        let Some(changes) = changes else {
            return Ok(());
        };
        changes.check_files()?;
        for name in changes.names() {
            if changed.iter().all(|(known, _)| known != name) {
                changed.push((
                    name.clone(),
                    headers.get_all(name).iter().cloned().collect(),
                ));
            }
        }
        changes.on_attempt(headers);
        Ok(())
    }

    /// Rewrites a response's `Location` and `Content-Location` headers to the public URL if they
    /// point to the endpoint itself.
    pub(crate) fn answered(
        &self,
        answer: &mut Result<BoxedResponse, AgentError>,
        (upstream, pool): (&Upstream, &Pool),
    ) {
        let Ok(response) = answer else { return };
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let headers = response.headers_mut();
            let location = headers.get(&name).map(url_text);
            let ours = location.and_then(|location| {
                let asked = upstream.naming.host(&self.host, pool);
                let asked = asked.to_str().ok()?;
                self.redirect(
                    &location,
                    asked,
                    pool.endpoint(),
                    upstream.naming.path.as_deref(),
                )
            });
            if let Some(ours) = ours.and_then(|ours| HeaderValue::try_from(ours.into_bytes()).ok())
            {
                headers.insert(name, ours);
            }
        }
    }

    /// Converts the URL `location` from a backend's response into the public URL that the client
    /// can reach. Returns `None` if `location` does not point to the backend itself. `asked` is the
    /// host that the agent sent to the backend, and `front` is the backend's path prefix.
    fn redirect(
        &self,
        location: &str,
        asked: &str,
        endpoint: &Endpoint,
        front: Option<&str>,
    ) -> Option<String> {
        let (origin, path) = match location.split_once("://") {
            Some((scheme, rest)) if is_scheme(scheme) => {
                let end = rest.find(['/', '?', '#']).unwrap_or(rest.len());
                let (authority, path) = rest.split_at(end);
                let ours = [asked, &endpoint.authority()]
                    .iter()
                    .any(|own| is_same_host(own, authority, scheme));
                if !ours {
                    return None;
                }
                (self.origin(scheme, endpoint.scheme)?, path)
            }
            // Leave a `Location` unchanged if it is a relative path or has the form `//host/path`.
            _ if !location.starts_with('/') || location.starts_with("//") => return None,
            _ => (String::new(), location),
        };
        let end = path.find(['?', '#']).unwrap_or(path.len());
        let (path, rest) = path.split_at(end);
        let path = if path.is_empty() { "/" } else { path };
        let path = self.public(path, front).unwrap_or_else(|| path.to_owned());
        Some(format!("{origin}{path}{rest}"))
    }

    /// Maps a path on the backend to the public path that leads to it. Returns `None` if the path
    /// is outside the backend's prefix, `front`.
    fn public(&self, path: &str, front: Option<&str>) -> Option<String> {
        let inner = match front {
            None => path.to_owned(),
            Some(front) => {
                paths::has_prefix(path, front).then(|| paths::replace_prefix(path, front, "/"))?
            }
        };
        let outer = self
            .rewrite
            .as_ref()
            .and_then(|rewrite| rewrite.undo(&inner));
        Some(outer.unwrap_or(inner))
    }

    /// Returns the `scheme://host` to put in a rewritten redirect, which is normally what the
    /// client used. If the backend redirects from `http` to `https`, the new scheme is kept and the
    /// port is dropped.
    fn origin(&self, redirected: &str, spoken: Scheme) -> Option<String> {
        let host = self.host.to_str().ok()?;
        let scheme = self.scheme.to_string();
        let same = |other: &str| redirected.eq_ignore_ascii_case(other);
        Some(if same(&scheme) || same(&spoken.to_string()) {
            format!("{scheme}://{host}")
        } else {
            let authority: Authority = host.parse().ok()?;
            format!("{}://{}", redirected.to_ascii_lowercase(), authority.host())
        })
    }
}

fn is_scheme(text: &str) -> bool {
    ["http", "https"]
        .iter()
        .any(|scheme| text.eq_ignore_ascii_case(scheme))
}

/// Builds the absolute URI that an HTTP/2 request needs.
pub(crate) fn absolute(scheme: Scheme, host: &HeaderValue, target: PathAndQuery) -> Option<Uri> {
    let scheme = match scheme {
        Scheme::Http => "http",
        Scheme::Https => "https",
    };
    let uri = Uri::builder().scheme(scheme).authority(host.as_bytes());
    uri.path_and_query(target).build().ok()
}

/// Returns the URL in a header as text. Bytes that are not UTF-8, such as Latin-1, are percent-encoded.
pub(super) fn url_text(value: &HeaderValue) -> String {
    let pieces = value.as_bytes().utf8_chunks().map(|piece| {
        let escapes = piece.invalid().iter().map(|byte| format!("%{byte:02X}"));
        piece.valid().to_owned() + &String::from_iter(escapes)
    });
    pieces.collect()
}

/// The scheme and host that a client requested. They replace the backend's own scheme and port in
/// redirects, so that the client can follow those redirects.
#[derive(Debug, Clone)]
pub(crate) struct ClientOrigin {
    pub(crate) host: HeaderValue,
    pub(crate) scheme: Scheme,
}

impl ClientOrigin {
    /// Corrects a redirect that exposes a backend's port, which the client cannot reach. If
    /// `Location` has the host name that the client requested, but the port of one of the service's
    /// endpoints, it is rewritten to the scheme, host and port that the client used.
    #[cold]
    pub(crate) fn correct(&self, headers: &mut HeaderMap, service: &service::Service) {
        let is_endpoint = |scheme: &str, port| {
            service.regions.iter().any(|backend| {
                let targets = backend.shared.addresses.targets();
                let mut endpoints = targets.iter().map(|target| &target.endpoint);
                endpoints
                    .any(|endpoint| endpoint.port == port && endpoint.scheme.to_string() == scheme)
            })
        };
        let location = headers.get(header::LOCATION).map(url_text);
        let corrected = location.and_then(|location| self.corrected(&location, is_endpoint));
        if let Some(corrected) =
            corrected.and_then(|text| HeaderValue::try_from(text.into_bytes()).ok())
        {
            headers.insert(header::LOCATION, corrected);
        }
    }

    fn corrected(&self, location: &str, is_endpoint: impl Fn(&str, u16) -> bool) -> Option<String> {
        let uri = location.parse::<Uri>().ok()?;
        let asked = self.host.to_str().ok()?;
        let scheme = uri.scheme_str()?;
        let authority = uri.authority()?;
        let is_same_name = asked
            .parse::<Authority>()
            .ok()?
            .host()
            .eq_ignore_ascii_case(authority.host());
        // A redirect from `http` to `https` is intentional, so it is left unchanged.
        let is_upgrade = scheme == "https" && self.scheme == Scheme::Http;
        if !is_same_name || is_upgrade || !is_endpoint(scheme, authority.port_u16()?) {
            return None;
        }
        let rest = location
            .split_once("://")?
            .1
            .get(authority.as_str().len()..)?;
        Some(format!("{}://{asked}{rest}", self.scheme))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn renamed(rewrite: Option<(&str, &str)>) -> Renamed {
        let rewrite = rewrite.and_then(|(from, to)| {
            let file = format!(
                "pops: {{p: {{region_order: [r]}}}}\nservices:\n  s:\n    routes: [{{path_prefix: '{from}', prefix_rewrite: '{to}'}}]\n    backends: {{r: {{endpoints: ['http://a:1']}}}}"
            );
            let fleet = fleet_config::model::Fleet::parse_lenient(&file, "test").expect("a good fleet file");
            Rewrite::new(&fleet.service("s").routes[0])
        });
        Renamed {
            host: HeaderValue::from_static("shop.example:8080"),
            scheme: Scheme::Http,
            target: PathAndQuery::from_static("/"),
            changed: RefCell::default(),
            rewrite,
        }
    }

    #[test]
    fn a_redirect_to_itself_leads_back_through_the_gateway() {
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "10.0.0.1".to_owned(),
            port: 80,
        };
        let strip = Some(("/alerts", "/"));
        for (rewrite, front, location, expected) in [
            (
                None,
                None,
                "http://us.example/in?a#b",
                Some("http://shop.example:8080/in?a#b"),
            ),
            (
                None,
                None,
                "http://US.example:80",
                Some("http://shop.example:8080/"),
            ),
            (
                None,
                None,
                "http://10.0.0.1/in",
                Some("http://shop.example:8080/in"),
            ),
            (
                None,
                None,
                "https://us.example/in",
                Some("https://shop.example/in"),
            ),
            (None, None, "https://login.example/in", None),
            (None, None, "//us.example/in", None),
            (None, None, "in", None),
            (strip, None, "/in?next=/x", Some("/alerts/in?next=/x")),
            (strip, None, "/alerts/in", Some("/alerts/in")),
            (
                strip,
                None,
                "http://us.example/in",
                Some("http://shop.example:8080/alerts/in"),
            ),
            (strip, Some("/v2"), "/v2/in", Some("/alerts/in")),
            (strip, Some("/v2"), "/other", Some("/other")),
            (Some(("/", "/app")), None, "/app/in", Some("/in")),
            (Some(("/a", "/b")), None, "/b", Some("/a")),
            (Some(("/a", "/b")), None, "/c", Some("/c")),
        ] {
            let redirect = renamed(rewrite).redirect(location, "us.example", &endpoint, front);
            assert_eq!(
                redirect.as_deref(),
                expected,
                "{location} {rewrite:?} {front:?}"
            );
        }
    }
}
#[cfg(test)]
mod redirect_port_tests {
    use super::*;

    #[test]
    fn only_the_clients_host_with_an_endpoints_port_is_corrected() {
        let origin = ClientOrigin {
            host: HeaderValue::from_static("shop.example"),
            scheme: Scheme::Https,
        };
        for (location, expected) in [
            (
                "http://Shop.example:9001/docs/?a#b",
                Some("https://shop.example/docs/?a#b"),
            ),
            ("http://shop.example:9002/docs/", None),
            ("http://shop.example/docs/", None),
            ("http://login.example:9001/", None),
            ("/docs/", None),
        ] {
            let corrected =
                origin.corrected(location, |scheme, port| (scheme, port) == ("http", 9001));
            assert_eq!(corrected.as_deref(), expected, "{location}");
        }
    }
}
