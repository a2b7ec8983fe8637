//! Corrects redirects that contain the backend's own port.
//!
//! For example, nginx redirects `/docs` to `http://HOST:PORT/docs/`. That URL has the host that the
//! client requested, but the backend's scheme and port, which the client cannot reach.

use agent_core::admit::service::Service;
use fleet_config::Scheme;
use http::{HeaderMap, HeaderValue, Uri, header, uri::Authority};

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
    pub(crate) fn correct(&self, headers: &mut HeaderMap, service: &Service) {
        let is_endpoint = |scheme: &str, port| {
            service.regions.iter().any(|backend| {
                let targets = backend.shared.addresses.targets();
                let mut endpoints = targets.iter().map(|target| &target.endpoint);
                endpoints
                    .any(|endpoint| endpoint.port == port && endpoint.scheme.to_string() == scheme)
            })
        };
        let location = headers.get(header::LOCATION).map(super::rewrite::url_text);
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
