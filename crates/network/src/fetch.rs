//! The HTTP client for fetching documents from external services. It honours `HTTPS_PROXY` and
//! `NO_PROXY`, follows redirects, and allows plain HTTP only to this machine.

use std::{error::Error, iter::successors, path::Path, sync::Arc, time::Duration};

use reqwest::{StatusCode, Url, header::ACCEPT, redirect::Policy};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::is_loopback_host;

/// The timeout for fetching a document.
const TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a document, in bytes.
const MAX_BYTES: usize = 1 << 20;

/// The maximum number of redirects to follow.
const MAX_REDIRECTS: usize = 5;

/// An HTTP client for fetching small documents, such as a token issuer's public keys, from external
/// services.
#[derive(Debug, Clone)]
pub struct Client {
    remote: reqwest::Client,
    /// The HTTP client for URLs on this machine. It ignores `HTTPS_PROXY`, because an external
    /// proxy could not reach local addresses.
    local: reqwest::Client,
}

impl Client {
    /// Creates an HTTP client that trusts the system's CAs, plus the CAs in the optional PEM file
    /// `authorities`. Blocks while reading the certificates.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate.
    pub fn new(authorities: Option<&Path>) -> Result<Self, String> {
        let mut roots = RootCertStore::from_iter(Authorities::read(None)?.0);
        if authorities.is_some() {
            roots.extend(Authorities::read(authorities)?.0);
        }
        let tls = trusting(roots)?;
        let builder = || builder(tls.clone()).redirect(redirects()).timeout(TIMEOUT);
        Ok(Self {
            remote: builder().https_only(true).build().map_err(causes)?,
            local: builder().no_proxy().build().map_err(causes)?,
        })
    }

    /// Fetches a document. The bearer `token` is not forwarded on a redirect to another host.
    ///
    /// # Errors
    /// Fails if no response with status 200 arrives in time, or the document is too large.
    pub async fn get(
        &self,
        url: &str,
        accept: &str,
        token: Option<&str>,
    ) -> Result<Vec<u8>, String> {
        let url = parse(url)?;
        let client = if is_local(&url) {
            &self.local
        } else {
            &self.remote
        };
        let mut request = client.get(url).header(ACCEPT, accept);
        if let Some(token) = token {
            request = request.bearer_auth(token);
        }
        let mut answer = request.send().await.map_err(causes)?;
        if answer.status() != StatusCode::OK {
            return Err(format!("the server responded with {}", answer.status()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(causes)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_BYTES {
                return Err(format!("the response is larger than {MAX_BYTES} bytes"));
            }
        }
        Ok(body)
    }
}

/// The certificate authorities (CAs) that an HTTP client trusts when it verifies a server. Used by
/// clients created with [`direct`].
#[derive(Debug, Clone, PartialEq)]
pub struct Authorities(Vec<rustls::pki_types::TrustAnchor<'static>>);

impl Authorities {
    /// No trusted CAs, for clients that use only plain HTTP.
    pub const NONE: Self = Self(Vec::new());

    /// Reads the CAs from a PEM file, or the system's CAs if no file is given. Blocks while
    /// reading.
    ///
    /// # Errors
    /// Fails if the file cannot be read or contains no certificate.
    pub fn read(file: Option<&Path>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        let Some(path) = file else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            return Ok(Self(roots.roots));
        };
        let read = bounded_files::read(path, bounded_files::MAX_PEM_BYTES);
        let pem = read.map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        if roots.is_empty() {
            Err(format!(
                "{} has no certificate in PEM format",
                path.display()
            ))
        } else {
            Ok(Self(roots.roots))
        }
    }

    /// Returns the TLS configuration for a client that trusts these CAs.
    ///
    /// # Errors
    /// Fails if TLS cannot be set up.
    pub fn client_config(&self) -> Result<ClientConfig, String> {
        trusting(RootCertStore::from_iter(self.0.iter().cloned()))
    }
}

/// Creates a client for servers on the internal network. It uses no proxy, follows no redirects,
/// and has no timeout.
///
/// # Errors
/// Fails if TLS cannot be set up.
pub fn direct(authorities: &Authorities) -> Result<reqwest::Client, String> {
    builder(authorities.client_config()?)
        .no_proxy()
        .redirect(Policy::none())
        .build()
        .map_err(causes)
}

fn trusting(roots: RootCertStore) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(crate::tls::provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

fn builder(tls: ClientConfig) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
    builder.user_agent(concat!("rampmeter/", env!("CARGO_PKG_VERSION")))
}

/// Checks that a URL may be fetched.
///
/// # Errors
/// Fails if the URL is invalid, or uses plain HTTP to another machine.
pub fn check(url: &str) -> Result<(), String> {
    parse(url).map(drop)
}

fn parse(url: &str) -> Result<Url, String> {
    let url = Url::parse(url).map_err(|error| format!("not a valid URL: {error}"))?;
    match url.scheme() {
        "https" => Ok(url),
        "http" if is_local(&url) => Ok(url),
        _ => Err("expected a URL of the form https://HOST/PATH".to_owned()),
    }
}

fn is_local(url: &Url) -> bool {
    url.host_str().is_some_and(is_loopback_host)
}

fn redirects() -> Policy {
    Policy::custom(|attempt| match check(attempt.url().as_str()) {
        Err(why) => attempt.error(why),
        Ok(()) => Policy::limited(MAX_REDIRECTS).redirect(attempt),
    })
}

/// Formats a request error together with its chain of causes, leaving out the request's URL. The
/// causes are needed because reqwest's own message is only "error sending request".
pub fn causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    let all = successors(Some(&error as &dyn Error), |error| (*error).source());
    Vec::from_iter(all.map(ToString::to_string)).join(": ")
}
