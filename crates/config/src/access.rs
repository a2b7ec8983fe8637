//! Parses the `access` setting, which restricts the clients that may use a service or a route.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use crate::{
    diff::{self, branch, leaf},
    headers::changeable_name,
    host::AddressRange,
    keys::{
        self,
        kind::{Kind, STRING, boolean, custom, duration, file, header, plain, section, text},
    },
    read::At,
    routes::{host_and_port, is_host},
    settings::{ms, secs},
    tree::Value,
    values::{self, address_range, is_word},
};

/// The maximum number of address ranges in an `allow` or `deny` list. The number is limited because
/// every request's client address is compared with each range.
const MAX_RANGES: usize = 1000;

/// The maximum number of entries in `claims_to_headers`.
const MAX_CLAIMS: usize = 100;

/// The keys of `access`, in the order in which they are read.
pub(crate) const CHECKS: [&str; 4] = ["allow", "deny", "jwt", "forward_auth"];

/// The keywords of a section that the word `none` may replace.
const OR_NONE: &str = r#""type": ["object", "string"]"#;

section! {
    /// The access checks of a service or route. A request must pass all of them.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Access(s, k) {
        allow: Vec<AddressRange> = Vec::new() => ranges(), NeedsGrant,
            "Allows only clients whose IP address is in one of these ranges.";
        deny: Vec<AddressRange> = Vec::new() => ranges(), NeedsGrant,
            "Rejects clients whose IP address is in one of these ranges.";
        jwt: Option<Jwt> = None => section("jwt", Jwt::keys).whole().optional().or_none(), Confined,
            "Requires each request to have a valid JSON Web Token (JWT) as its bearer token.";
        forward_auth: Option<ForwardAuth> = None =>
            section("forward_auth", ForwardAuth::keys).whole().optional().or_none(), Confined,
            "Checks each request with an external authentication service. A 2xx response from that service allows \
             the request.";
    }
    derived {
        /// Whether `access` or one of its checks has no value. Nobody is admitted then, because only the author knows
        /// who should be.
        pub is_unfinished: bool = false,
    }
    before {
        k.keywords(OR_NONE);
    }
    after(fields) {
        s.is_unfinished |= CHECKS.iter().any(|key| fields.has(key) && !fields.is_set(key));
        if !CHECKS.iter().any(|key| fields.is_set(key)) {
            fields.at.error("no check is configured: give allow, deny, jwt or forward_auth, or write access: none");
        }
    }
}

section! {
    /// The settings of `forward_auth`, an external service that approves or rejects each request.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct ForwardAuth(s, k) {
        url: String = String::new() =>
            plain(http_url, STRING).required("give it, for example url: http://auth:4180/check"), NeedsGrant,
            "The URL of the authentication service. The agent sends it a GET request with the headers of the \
             client's request.";
        copy_headers: Vec<String> = Vec::new() => header(changeable_name).list(), NeedsGrant,
            "The headers to copy from the authentication service's response into the request to the backend.";
        login_url: Option<String> = None => plain(login_url, STRING).optional(), Confined,
            "The URL to which GET and HEAD requests are redirected when the authentication service responds with \
             401. The originally requested URL is passed in the query parameter `rd`.";
        timeout: Duration = secs(5) => duration(ms(1)..=secs(60)), Confined,
            "The timeout for the authentication service's complete response. Default: 5s.";
        fail_open: bool = false => boolean(), Confined,
            "Whether to allow requests while the authentication service is failing. Default: false, which rejects \
             them with 503.";
        ca_file: Option<PathBuf> = None => file().optional(), NeedsGrant,
            "A file with CA certificates to trust for the authentication service, in addition to those of the \
             agent's host.";
    }
    before {
        k.keywords(OR_NONE);
    }
}

section! {
    /// The settings that determine which JSON Web Tokens are accepted.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct Jwt(s, k) {
        jwks_file: Option<PathBuf> = None => file().optional(), NeedsGrant,
            "A file on each agent's host with the issuer's public keys, in JWKS or PEM format.";
        jwks_url: Option<String> = None => plain(url_of_keys, STRING).optional(), Confined,
            "The URL from which agents fetch the issuer's public keys.";
        issuer: Vec<String> = Vec::new() => one_or_more(if has_keys { text() } else { plain(url_of_keys, STRING) })
            .required("give it, for example issuer: https://id.example.com"), NeedsGrant,
            "The required `iss` claim, or a list of issuers that share the same keys. If neither `jwks_file` nor \
             `jwks_url` is set, agents discover the keys from the first issuer using OpenID Connect.";
        audience: Vec<String> = Vec::new() =>
            one_or_more(text()).required("give it, for example audience: payments"), NeedsGrant,
            "The audience that a token's `aud` claim must contain. If you give a list, one match is enough.";
        audience_claim: Option<String> = None => text().optional(), Confined,
            "The claim that contains the audience, such as `client_id`. Default: `aud`.";
        ca_file: Option<PathBuf> = None => file().optional(), NeedsGrant,
            "A file with CA certificates to trust when fetching the keys, in addition to those of the agent's host.";
        claims_to_headers: Vec<(String, String)> = Vec::new() =>
            custom(claims, r#""type": "object", "maxProperties": 100"#)
            .shown(|all| Some(branch(all.iter().map(|(claim, name)| (claim, leaf(name)))))), NeedsGrant,
            "Passes token claims to backends as request headers. Each entry maps a claim to a header name, as in \
             `{sub: x-user}`.";
    }
    before {
        k.keywords(OR_NONE);
        let has_keys = k.is_set("jwks_file") || k.is_set("jwks_url");
    }
    after(fields) {
        if s.jwks_file.is_some() && s.jwks_url.is_some() {
            fields.at.error("jwks_file and jwks_url are both given: use one of them");
        }
    }
}

impl Access {
    /// Returns whether the `allow` and `deny` lists admit a client. A client with an unknown
    /// address is rejected if either list is set.
    pub fn admits(&self, client: Option<IpAddr>) -> bool {
        if self.is_unfinished {
            return false;
        }
        let Some(client) = client else {
            return self.allow.is_empty() && self.deny.is_empty();
        };
        let is_in = |ranges: &[AddressRange]| ranges.iter().any(|range| range.contains(client));
        (self.allow.is_empty() || is_in(&self.allow)) && !is_in(&self.deny)
    }

    /// Returns whether `name` is a header in which clients send their credentials. An `access`
    /// check may overwrite such a header for the backend, but a route's header conditions are
    /// always compared with the value that the client sent.
    pub fn is_client_credential(name: &str) -> bool {
        matches!(name, "authorization" | "cookie")
    }

    /// Returns the headers in which these checks pass the client's identity to backends.
    pub fn identity_headers(&self) -> impl Iterator<Item = &String> {
        let claims = self.jwt.iter().flat_map(|jwt| &jwt.claims_to_headers);
        let copied = self.forward_auth.iter().flat_map(|auth| &auth.copy_headers);
        claims.map(|(_, name)| name).chain(copied)
    }
}

/// The kind of `access`. Its checks are added to the inherited ones, so that setting one check never removes another.
pub(crate) fn checks<'k>() -> Kind<'k, Access> {
    section("access", Access::keys).or_none().shown(|access| {
        let checks = keys::show(access, Access::keys)
            .and("admits", access.is_unfinished.then(|| leaf("nobody")));
        Some(if *access == Access::default() {
            leaf("none")
        } else {
            checks
        })
    })
}

pub(crate) fn is_none(value: &Value) -> bool {
    matches!(value, Value::Text(text) if is_word(text, "none"))
}

/// A list of address ranges, or `none`.
pub(crate) fn ranges<'k>() -> Kind<'k, Vec<AddressRange>> {
    let parse = |at: &At<'_>| {
        let items = at.items()?;
        if !(1..=MAX_RANGES).contains(&items.len()) {
            at.error(format_args!(
                "{} ranges: use 1 to {MAX_RANGES}, or write none",
                items.len()
            ));
        }
        Some(items.iter().filter_map(address_range).collect())
    };
    let schema = r#""type": ["array", "string"], "minItems": 1, "maxItems": 1000, "items": {"type": "string"}"#;
    custom(parse, schema)
        .or_none()
        .shown(|all: &Vec<_>| Some(leaf(diff::list(all))))
        .shown_if_set()
}

fn login_url(at: &At<'_>) -> Option<String> {
    match at.text()? {
        path if path.starts_with('/') && is_url_text(path) => Some(path.to_owned()),
        _ => http_url(at),
    }
}

/// A single value or a non-empty list.
fn one_or_more(item: Kind<'_, String>) -> Kind<'_, Vec<String>> {
    let parse = move |at: &At<'_>| match at.value {
        Value::List(written) if written.is_empty() => {
            at.error("the list is empty: give at least one");
            None
        }
        Value::List(_) => values::items(at, |at| item.parse(at)),
        _ => Some(vec![item.parse(at)?]),
    };
    custom(parse, r#""type": ["string", "array"]"#).shown(|all| match &all[..] {
        [one] => Some(leaf(one)),
        _ => Some(leaf(diff::list(all))),
    })
}

fn claims(at: &At<'_>) -> Option<Vec<(String, String)>> {
    let claim = |(claim, at): (&str, At<'_>)| Some((claim.to_owned(), changeable_name(&at)?));
    let claims = Vec::from_iter(at.fields()?.named().filter_map(claim));
    if claims.len() > MAX_CLAIMS {
        at.error(format_args!("use {MAX_CLAIMS} claims at most"));
    }
    Some(claims)
}

/// Parses the URL from which the keys that verify tokens are fetched. The URL must use TLS or point
/// to this machine, because anyone who can replace the keys in transit can forge tokens.
fn url_of_keys(at: &At<'_>) -> Option<String> {
    let url = http_url(at)?;
    if is_private(&url) {
        Some(url)
    } else {
        at.refuse(
            "a secure URL for signing keys",
            "use https://, or jwks_file; http:// is for localhost only",
        )
    }
}

/// Returns whether traffic to a URL is safe from being read or modified, because it uses TLS or
/// stays on this machine.
pub(crate) fn is_private(url: &str) -> bool {
    let is_local = |host: &str| {
        let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
        host == "localhost" || address.is_ok_and(|address| address.is_loopback())
    };
    url.starts_with("https://") || host_of(url).is_some_and(is_local)
}

pub(crate) fn http_url(at: &At<'_>) -> Option<String> {
    let text = at.text()?;
    if is_url_text(text) && host_of(text).is_some_and(is_host) {
        Some(text.to_owned())
    } else {
        at.refuse(
            "a URL",
            "use http://HOST:PORT/PATH or https://HOST/PATH, without a user or a password",
        )
    }
}

fn is_url_text(text: &str) -> bool {
    text.len() <= 2048 && text.bytes().all(|b| b.is_ascii_graphic() && b != b'#')
}

fn host_of(url: &str) -> Option<&str> {
    let rest = url.strip_prefix("https://");
    let authority = rest
        .or(url.strip_prefix("http://"))?
        .split(['/', '?'])
        .next()?;
    host_and_port(authority).map(|(host, _)| host)
}
