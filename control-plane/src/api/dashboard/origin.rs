//! Rejects requests that a browser makes on behalf of another site.
//!
//! Unencrypted requests from this machine need no token, so any web page that is open in a local
//! browser could otherwise call the API. Two checks prevent this:
//!
//! - The `Origin` header reveals a page from another site.
//! - The `Host` header reveals a page whose host name was pointed at this machine (DNS rebinding).

use std::net::IpAddr;

use http::{HeaderMap, Uri, header, uri::Authority};
use tonic::Status;

use crate::auth::{Access, Peer, Proof, bearer};

/// The domain suffixes under which nobody can register a public name. Host names with these
/// suffixes are trusted, because they are safe from DNS rebinding.
const PRIVATE: [&str; 4] = [".localhost", ".local", ".internal", ".home.arpa"];

/// Rejects cross-site requests, and requests without a token that may come from DNS rebinding.
pub(super) fn check(headers: &HeaderMap, access: &Access, peer: &Peer) -> Result<(), Status> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let host = text(header::HOST).and_then(|host| host.parse::<Authority>().ok());
    let Some(host) = host else {
        return Err(Status::permission_denied(
            "the Host header is missing or invalid",
        ));
    };
    let site = text(header::HeaderName::from_static("sec-fetch-site"));
    if site.is_some_and(|site| site != "same-origin" && site != "none") {
        let message = "this call comes from a page on another site";
        return Err(Status::permission_denied(message));
    }
    // A request with a token is safe from cross-site attacks, because another site cannot obtain
    // the user's token. The token itself is verified later.
    if bearer(headers).is_some() {
        return Ok(());
    }
    // If this control plane can verify tokens, reject with `UNAUTHENTICATED`, because that status
    // makes the dashboard show its login form.
    let needs_token = |message: String| match access.pki {
        Some(_) => Status::unauthenticated(message),
        None => Status::permission_denied(message),
    };
    if headers.contains_key(header::ORIGIN) {
        let origin = text(header::ORIGIN).and_then(|origin| origin.parse::<Uri>().ok());
        if origin.as_ref().and_then(Uri::authority) != Some(&host) {
            return Err(needs_token(format!(
                "this call comes from a site other than {host}; behind a proxy, send a token or \
                 make the proxy forward the Host header"
            )));
        }
    }
    // Require a token for forwarded requests. Otherwise every client of a proxy on this machine
    // would be trusted as a local user.
    if network::is_forwarded(headers) {
        let message = "this call came through a proxy, so it needs a token";
        return Err(Status::unauthenticated(message));
    }
    // DNS rebinding is not a risk on a TLS connection, because the browser has already verified the
    // host name.
    if !matches!(peer.proof, Proof::Plain) || is_ours(host.host(), &access.addresses) {
        return Ok(());
    }
    Err(needs_token(format!(
        "the host name {} is not trusted, because anybody could point it at this control plane: \
         use the IP address or localhost, add the name to --advertise, or send a token",
        host.host()
    )))
}

/// Returns whether `host` is safe from DNS rebinding: an IP address, a private name, or a name in
/// `--advertise`.
fn is_ours(host: &str, advertised: &[String]) -> bool {
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    let advertised = advertised.iter().filter_map(|a| a.rsplit_once(':'));
    bare.parse::<IpAddr>().is_ok()
        || !host.contains('.')
        || PRIVATE.iter().any(|ending| host.ends_with(ending))
        || advertised.into_iter().any(|(name, _)| name == host)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_taken(headers: &[(&'static str, &str)]) -> bool {
        let headers = headers.iter().map(|(name, value)| {
            let name = header::HeaderName::from_static(name);
            (name, value.parse().expect("ASCII"))
        });
        let mut access = Access::default();
        access.addresses = vec!["cp-a.example.com:7700".to_owned()];
        let peer = Peer {
            address: None,
            proof: Proof::Plain,
        };
        check(&headers.collect(), &access, &peer).is_ok()
    }

    #[test]
    fn scripts_and_our_own_page_are_served() {
        for host in [
            "127.0.0.1:7780",
            "[::1]:7780",
            "localhost:7780",
            "cp-a:7780",
            "cp-a.example.com:7780",
            "cp.rampmeter.svc.cluster.local:7780",
        ] {
            let origin = format!("http://{host}");
            assert!(is_taken(&[("host", host)]), "{host}");
            assert!(is_taken(&[("host", host), ("origin", &origin)]), "{host}");
        }
    }

    #[test]
    fn other_sites_are_refused() {
        let here = ("host", "127.0.0.1:7780");
        for origin in ["http://evil.example", "http://127.0.0.1:3000", "null"] {
            assert!(!is_taken(&[here, ("origin", origin)]), "{origin}");
        }
        assert!(!is_taken(&[here, ("sec-fetch-site", "cross-site")]));
        assert!(!is_taken(&[here, ("sec-fetch-site", "same-site")]));
        assert!(!is_taken(&[]), "no Host");
    }

    #[test]
    fn who_comes_through_a_proxy_needs_a_token() {
        let call = [("host", "localhost"), ("x-forwarded-for", "10.0.0.9")];
        assert!(!is_taken(&call));
        assert!(is_taken(&[call[0], call[1], ("authorization", "Bearer x")]));
    }

    #[test]
    fn a_name_that_anybody_can_point_here_needs_a_token() {
        let rebound = ("host", "evil.example:7780");
        let origin = ("origin", "http://evil.example:7780");
        assert!(!is_taken(&[rebound]));
        assert!(!is_taken(&[rebound, origin]));
        assert!(is_taken(&[rebound, origin, ("authorization", "Bearer x")]));
        assert!(!is_taken(&[rebound, origin, ("authorization", "Basic x")]));
    }
}
