//! Recognises requests from which a browser withholds `SameSite=Lax` cookies.

use std::net::Ipv4Addr;

use http::{Uri, header, request::Parts, uri::Authority};

/// Returns whether a page of another site sent this request with an unsafe method, such as the POST
/// that ends a SAML login. Browsers withhold `SameSite=Lax` cookies from such requests.
///
/// The answer comes from `Sec-Fetch-Site`, which browsers send only over HTTPS and to localhost.
/// Without that header, `Origin` is compared with the request's host.
pub(crate) fn is_cross_site_write(request: &Parts) -> bool {
    if request.method.is_safe() {
        return false;
    }
    if let Some(site) = request.headers.get("sec-fetch-site") {
        return site == "cross-site";
    }
    let Some(origin) = request.headers.get(header::ORIGIN) else {
        return false;
    };
    // `Origin: null` needs no special case. It parses as a host named `null`, which differs from
    // the request's host, so the request counts as cross-site.
    let origin = Uri::try_from(origin.as_bytes()).ok();
    let from_header = || Authority::try_from(request.headers.get(header::HOST)?.as_bytes()).ok();
    let own = request.uri.authority().cloned().or_else(from_header);
    match (origin.as_ref().and_then(Uri::host), own) {
        (Some(origin), Some(own)) => !site(origin).eq_ignore_ascii_case(site(own.host())),
        _ => true,
    }
}

/// Returns the part of `host` that is compared to detect cross-site requests: a whole IP address,
/// or the last two labels of a name. The agent has no list of public suffixes, so all names under
/// `co.uk` count as one site.
fn site(host: &str) -> &str {
    match host.rmatch_indices('.').nth(1) {
        Some((dot, _)) if host.parse::<Ipv4Addr>().is_err() => &host[dot + 1..],
        _ => host,
    }
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    #[test]
    fn sec_fetch_site_decides_and_otherwise_the_origin() {
        for (method, host, origin, fetch_site, expected) in [
            ("POST", "shop.test", "", "", false),
            ("POST", "shop.test", "http://bank.test", "", true),
            ("POST", "shop.test", "null", "", true),
            ("GET", "shop.test", "http://bank.test", "cross-site", false),
            (
                "POST",
                "api.Shop.test:8080",
                "http://www.shop.test",
                "",
                false,
            ),
            ("POST", "10.0.0.1", "http://10.0.0.1:81", "", false),
            ("POST", "10.0.0.1", "http://10.1.0.1", "", true),
            (
                "POST",
                "shop.co.uk",
                "https://bank.co.uk",
                "cross-site",
                true,
            ),
            ("POST", "shop.test", "null", "same-origin", false),
        ] {
            let headers = [
                ("host", host),
                ("origin", origin),
                ("sec-fetch-site", fetch_site),
            ];
            let mut request = Request::builder().method(method);
            for (name, value) in headers.into_iter().filter(|(_, value)| !value.is_empty()) {
                request = request.header(name, value);
            }
            let (parts, ()) = request.body(()).expect("a request").into_parts();
            assert_eq!(
                is_cross_site_write(&parts),
                expected,
                "{method} {headers:?}"
            );
        }
    }
}
