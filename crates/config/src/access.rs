//! Parses the `access` setting, which restricts the clients that may use a service or a route.

use std::{net::IpAddr, path::PathBuf, time::Duration};

use crate::{
    diff::{Shown, branch, given, leaf, list},
    headers::changeable_name,
    host::AddressRange,
    read::At,
    routes::{host_and_port, is_host},
    sections::{ms, secs},
    tree::Value,
    units::show_duration,
    values::{self, address_range, boolean, duration, file, is_word},
};

/// The maximum number of address ranges in an `allow` or `deny` list. The number is limited because
/// every request's client address is compared with each range.
const MAX_RANGES: usize = 1000;

/// The maximum number of entries in `claims_to_headers`.
const MAX_CLAIMS: usize = 100;

/// The keys of `access`, in the order in which they are read.
pub(crate) const CHECKS: [&str; 4] = ["allow", "deny", "jwt", "forward_auth"];

/// The access checks of a service or route. A request must pass all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Access {
    /// The address ranges whose clients are allowed. Empty means all addresses.
    pub allow: Vec<AddressRange>,
    /// The address ranges whose clients are rejected, even if `allow` includes them.
    pub deny: Vec<AddressRange>,
    /// If set, each request must carry a bearer token that is a JSON Web Token valid under these
    /// settings.
    pub jwt: Option<Jwt>,
    /// The external service that must approve each request.
    pub forward_auth: Option<ForwardAuth>,
    /// Whether `access` or one of its checks has no value. Nobody is admitted then, because only the
    /// author knows who should be.
    pub is_unfinished: bool,
}

/// The settings of `forward_auth`, an external service that approves or rejects each request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ForwardAuth {
    /// The URL of the auth service. To have a request approved, the agent sends this URL a GET
    /// request with the original request's headers.
    pub url: String,
    /// The headers to copy from the auth service's response into the request to the backend.
    pub copy_headers: Vec<String>,
    /// The URL to which a browser is redirected if the auth service returns 401.
    pub login_url: Option<String>,
    /// The timeout for the auth service's complete response.
    pub timeout: Duration,
    /// Whether requests are let through without approval while the auth service is failing.
    pub fail_open: bool,
    /// A file with CA certificates to trust for the auth service, in addition to the machine's own
    /// trust store.
    pub ca_file: Option<PathBuf>,
}

/// The settings that determine which JSON Web Tokens are accepted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Jwt {
    /// The required value of a token's `iss` claim.
    pub issuer: String,
    /// The value that a token's `aud` claim must contain.
    pub audience: String,
    /// The token issuers that are accepted in addition to `issuer`. They must sign with the same
    /// keys as `issuer`.
    pub other_issuers: Vec<String>,
    /// The token audiences that are accepted in addition to `audience`. A token needs to name only
    /// one accepted audience.
    pub other_audiences: Vec<String>,
    /// The claim that contains the audience. `None` means `aud`.
    pub audience_claim: Option<String>,
    /// The file with the token issuer's public keys, which are used to verify token signatures.
    pub jwks_file: Option<PathBuf>,
    /// The URL of the issuer's public keys. If neither this nor `jwks_file` is set, the keys are
    /// found by OpenID Connect discovery.
    pub jwks_url: Option<String>,
    /// A file with CA certificates to trust when fetching the issuer's keys, in addition to the
    /// machine's own trust store.
    pub ca_file: Option<PathBuf>,
    /// The token claims to pass on to backends, as pairs of a claim name and the request header
    /// that carries the claim's value.
    pub claims_to_headers: Vec<(String, String)>,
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

    pub(crate) fn show(&self) -> Shown {
        let ranges = |ranges: &[AddressRange]| {
            let texts =
                Vec::from_iter(ranges.iter().map(|r| format!("{}/{}", r.address, r.prefix)));
            (!texts.is_empty()).then(|| leaf(list(&texts)))
        };
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| leaf(path.display()));
        let jwt = self.jwt.as_ref().map(|jwt| {
            let claims = jwt.claims_to_headers.iter();
            let claims = branch(claims.map(|(claim, name)| (claim, leaf(name))));
            let all = |first: &String, others: &[String]| match others {
                [] => leaf(first),
                _ => leaf(list(&[std::slice::from_ref(first), others].concat())),
            };
            given([
                ("issuer", Some(all(&jwt.issuer, &jwt.other_issuers))),
                ("audience", Some(all(&jwt.audience, &jwt.other_audiences))),
                ("audience_claim", jwt.audience_claim.as_ref().map(leaf)),
                ("jwks_file", path(&jwt.jwks_file)),
                ("jwks_url", jwt.jwks_url.as_ref().map(leaf)),
                ("ca_file", path(&jwt.ca_file)),
                ("claims_to_headers", Some(claims)),
            ])
        });
        let forward_auth = self.forward_auth.as_ref().map(|auth| {
            given([
                ("url", Some(leaf(&auth.url))),
                ("copy_headers", Some(leaf(list(&auth.copy_headers)))),
                ("login_url", auth.login_url.as_ref().map(leaf)),
                ("timeout", Some(leaf(show_duration(auth.timeout)))),
                ("fail_open", Some(leaf(auth.fail_open))),
                ("ca_file", path(&auth.ca_file)),
            ])
        });
        given([
            ("allow", ranges(&self.allow)),
            ("deny", ranges(&self.deny)),
            ("jwt", jwt),
            ("forward_auth", forward_auth),
            ("admits", self.is_unfinished.then(|| leaf("nobody"))),
        ])
    }
}

/// Parses `access` and adds its checks to the `inherited` ones, so that setting one check never
/// removes another. Setting a check to `none` removes that check, and `access: none` removes all of
/// them.
pub(crate) fn read(at: &At<'_>, inherited: Option<&Access>) -> Option<Access> {
    if is_none(at.value) {
        return Some(Access::default());
    }
    let mut fields = at.fields()?;
    let mut access = inherited.cloned().unwrap_or_default();
    let written = [
        fields.read("allow", &mut access.allow, or_none(ranges)),
        fields.read("deny", &mut access.deny, or_none(ranges)),
        fields.read("jwt", &mut access.jwt, or_none(|at| jwt(at).map(Some))),
        fields.read(
            "forward_auth",
            &mut access.forward_auth,
            or_none(|at| forward_auth(at).map(Some)),
        ),
    ];
    access.is_unfinished |= CHECKS
        .iter()
        .zip(written)
        .any(|(key, has_value)| fields.has(key) && !has_value);
    fields.finish();
    if !written.contains(&true) {
        at.error(
            "no check is configured: give allow, deny, jwt or forward_auth, or write access: none",
        );
    }
    Some(access)
}

pub(crate) fn is_none(value: &Value) -> bool {
    matches!(value, Value::Text(text) if is_word(text, "none"))
}

pub(crate) fn or_none<T: Default>(
    read: impl Fn(&At<'_>) -> Option<T>,
) -> impl Fn(&At<'_>) -> Option<T> {
    move |at| {
        if is_none(at.value) {
            Some(T::default())
        } else {
            read(at)
        }
    }
}

pub(crate) fn ranges(at: &At<'_>) -> Option<Vec<AddressRange>> {
    let items = at.items()?;
    if !(1..=MAX_RANGES).contains(&items.len()) {
        at.error(format_args!(
            "{} ranges: use 1 to {MAX_RANGES}, or write none",
            items.len()
        ));
    }
    Some(items.iter().filter_map(address_range).collect())
}

fn forward_auth(at: &At<'_>) -> Option<ForwardAuth> {
    let mut fields = at.fields()?;
    let url = fields.required("url", "url: http://auth:4180/check", http_url);
    let copy_headers = fields.optional("copy_headers", |at| values::list(at, changeable_name));
    let login_url = fields.optional("login_url", |at| match at.text()? {
        path if path.starts_with('/') && is_url_text(path) => Some(path.to_owned()),
        _ => http_url(at),
    });
    let timeout = fields.optional("timeout", duration(ms(1)..=secs(60)));
    let fail_open = fields.optional("fail_open", boolean);
    let ca_file = fields.optional("ca_file", file);
    fields.finish();
    Some(ForwardAuth {
        url: url?,
        copy_headers: copy_headers.unwrap_or_default(),
        login_url,
        timeout: timeout.unwrap_or(secs(5)),
        fail_open: fail_open.unwrap_or_default(),
        ca_file,
    })
}

fn jwt(at: &At<'_>) -> Option<Jwt> {
    let mut fields = at.fields()?;
    let text = |at: &At<'_>| at.text().map(str::to_owned);
    let errors = at.report.count();
    let jwks_file = fields.optional("jwks_file", file);
    let jwks_url = fields.optional("jwks_url", url_of_keys);
    let is_discovered = jwks_file.is_none() && jwks_url.is_none() && at.report.count() == errors;
    let issuers = fields.required("issuer", "issuer: https://id.example.com", |at| {
        one_or_more(at, |at| {
            if is_discovered {
                url_of_keys(at)
            } else {
                text(at)
            }
        })
    });
    let audiences = fields.required("audience", "audience: payments", |at| one_or_more(at, text));
    let audience_claim = fields.optional("audience_claim", text);
    let ca_file = fields.optional("ca_file", file);
    let claims_to_headers = fields.optional("claims_to_headers", claims);
    fields.finish();
    if jwks_file.is_some() && jwks_url.is_some() {
        at.error("jwks_file and jwks_url are both given: use one of them");
    }
    let (issuer, other_issuers) = issuers?;
    let (audience, other_audiences) = audiences?;
    Some(Jwt {
        issuer,
        audience,
        other_issuers,
        other_audiences,
        audience_claim,
        jwks_file,
        jwks_url,
        ca_file,
        claims_to_headers: claims_to_headers.unwrap_or_default(),
    })
}

/// Parses a single value or a non-empty list. Returns the first value and the remaining ones.
fn one_or_more(
    at: &At<'_>,
    item: impl Fn(&At<'_>) -> Option<String>,
) -> Option<(String, Vec<String>)> {
    let Value::List(written) = at.value else {
        return Some((item(at)?, Vec::new()));
    };
    if written.is_empty() {
        at.error("the list is empty: give at least one");
    }
    let mut all = values::items(at, item)?.into_iter();
    Some((all.next()?, all.collect()))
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
