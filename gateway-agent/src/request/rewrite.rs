//! Rewrites host, path and fields for each backend. Regions and endpoints may have their own names, so
//! every attempt does it again. Redirects of a backend to itself are rewritten for the client.

use std::{cell::RefCell, rc::Rc};

use fleet_config::{
    Endpoint, HostHeader, PathMatch, Scheme,
    model::{Backend, Service},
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
        redirect_port::ClientOrigin,
        validate::is_same_host,
    },
};

/// One backend's host, path prefix and fields.
#[derive(Debug, Default)]
pub(crate) struct Naming {
    host: Host,
    /// A prefix for every path.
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
            // A host is always a value.
            HostHeader::Name(name) => HeaderValue::try_from(name).map_or(Host::Client, Host::Fixed),
        };
        Self {
            host,
            path: backend.path.clone(),
            fields: (!backend.request_headers.is_empty())
                .then(|| Changes::new(&backend.request_headers, external)),
        }
    }

    /// `path` as this backend is asked for it.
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

/// A request's original host and path, for backends with other names.
#[derive(Debug)]
pub(crate) struct Renamed {
    /// The host as the client named it.
    host: HeaderValue,
    /// The scheme that the client speaks.
    scheme: Scheme,
    /// Path and query after the route's rewriting.
    target: PathAndQuery,
    rewrite: Option<Rc<Rewrite>>,
    /// The fields that regions have changed, as they were.
    changed: RefCell<Vec<(HeaderName, Vec<HeaderValue>)>>,
}

impl Renamed {
    /// Reads them from a request that is ready for a backend without own names.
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

    /// Sets host, path and fields for this endpoint.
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

    /// First undoes the changes of earlier attempts: one provider must not get another's key.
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

    /// Rewrites redirects of this endpoint to itself.
    pub(crate) fn answered(
        &self,
        answer: &mut Result<BoxedResponse, AgentError>,
        (upstream, pool): (&Upstream, &Pool),
    ) {
        let Ok(response) = answer else { return };
        for name in [header::LOCATION, header::CONTENT_LOCATION] {
            let headers = response.headers_mut();
            let location = headers.get(&name).and_then(|value| value.to_str().ok());
            let ours = location.and_then(|location| {
                let asked = upstream.naming.host(&self.host, pool);
                let asked = asked.to_str().ok()?;
                self.redirect(
                    location,
                    asked,
                    pool.endpoint(),
                    upstream.naming.path.as_deref(),
                )
            });
            if let Some(ours) = ours.and_then(|ours| HeaderValue::try_from(ours).ok()) {
                headers.insert(name, ours);
            }
        }
    }

    /// Rewrites `location` if it points to the backend itself, asked under the host `asked` and
    /// the path prefix `front`; `None`: unchanged.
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
            // Another host, or a relative reference.
            _ if !location.starts_with('/') || location.starts_with("//") => return None,
            _ => (String::new(), location),
        };
        let end = path.find(['?', '#']).unwrap_or(path.len());
        let (path, rest) = path.split_at(end);
        let path = if path.is_empty() { "/" } else { path };
        let path = self.public(path, front).unwrap_or_else(|| path.to_owned());
        Some(format!("{origin}{path}{rest}"))
    }

    /// The path that leads to this one of the backend's.
    fn public(&self, path: &str, front: Option<&str>) -> Option<String> {
        let inner = match front {
            None => path.to_owned(),
            Some(front) => {
                let front = PathMatch::Prefix(front.to_owned());
                front.matches(path).then(|| front.rewrite(path, "/"))?
            }
        };
        let outer = self
            .rewrite
            .as_ref()
            .and_then(|rewrite| rewrite.undo(&inner));
        Some(outer.unwrap_or(inner))
    }

    /// The client's scheme and host. A redirect from `http` to `https` is kept and drops the
    /// port.
    fn origin(&self, redirected: &str, spoken: Scheme) -> Option<String> {
        let (host, scheme) = (self.host.to_str().ok()?, self.scheme.to_string());
        let same = |other: &str| redirected.eq_ignore_ascii_case(other);
        Some(match same(&scheme) || same(&spoken.to_string()) {
            true => format!("{scheme}://{host}"),
            false => {
                let authority: Authority = host.parse().ok()?;
                format!("{}://{}", redirected.to_ascii_lowercase(), authority.host())
            }
        })
    }
}

fn is_scheme(text: &str) -> bool {
    ["http", "https"]
        .iter()
        .any(|scheme| text.eq_ignore_ascii_case(scheme))
}

/// The target of an HTTP/2 request.
pub(crate) fn absolute(scheme: Scheme, host: &HeaderValue, target: PathAndQuery) -> Option<Uri> {
    let scheme = match scheme {
        Scheme::Http => "http",
        Scheme::Https => "https",
    };
    let uri = Uri::builder().scheme(scheme).authority(host.as_bytes());
    uri.path_and_query(target).build().ok()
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
