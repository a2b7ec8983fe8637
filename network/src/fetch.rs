//! The HTTP client for documents of other products. It obeys `HTTPS_PROXY` and `NO_PROXY`, follows
//! redirects, and speaks plain text only on this machine.

use std::{error::Error, iter::successors, path::Path, sync::Arc, time::Duration};

use reqwest::{StatusCode, Url, header::ACCEPT, redirect::Policy};
use rustls::{
    ClientConfig, RootCertStore,
    crypto::ring::default_provider,
    pki_types::{CertificateDer, pem::PemObject},
};

use crate::is_loopback_host;

/// How long a document may take.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Its largest size.
const MAX_BYTES: usize = 1 << 20;

/// Most redirects on the way to it.
const MAX_REDIRECTS: usize = 5;

/// An HTTP client.
#[derive(Debug, Clone)]
pub struct Client {
    remote: reqwest::Client,
    /// For this machine, which a proxy cannot reach.
    local: reqwest::Client,
}

impl Client {
    /// Trusts the system's authorities and those in a PEM file. Reads both, so it blocks.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate.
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

    /// Reads a document. A redirect to another host does not get the bearer `token`.
    ///
    /// # Errors
    /// There is no answer with status 200 in time, or it is too large.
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
            return Err(format!("it answers {}", answer.status()));
        }
        let mut body = Vec::new();
        while let Some(chunk) = answer.chunk().await.map_err(causes)? {
            body.extend_from_slice(&chunk);
            if body.len() > MAX_BYTES {
                return Err(format!("the answer has more than {MAX_BYTES} bytes"));
            }
        }
        Ok(body)
    }
}

/// Whom a [`direct`] client trusts.
#[derive(Debug, Clone, PartialEq)]
pub struct Authorities(Vec<rustls::pki_types::TrustAnchor<'static>>);

impl Authorities {
    /// Nobody, for plain text.
    pub const NONE: Self = Self(Vec::new());

    /// Those of a PEM file, or without one the system's. It blocks.
    ///
    /// # Errors
    /// The file cannot be read, or has no certificate.
    pub fn read(file: Option<&Path>) -> Result<Self, String> {
        let mut roots = RootCertStore::empty();
        let Some(path) = file else {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            return Ok(Self(roots.roots));
        };
        let read = small_file::read(path, small_file::MAX_PEM_BYTES);
        let pem = read.map_err(|error| format!("{} cannot be read: {error}", path.display()))?;
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(&pem).flatten());
        match roots.is_empty() {
            true => Err(format!("{} has no certificate in PEM", path.display())),
            false => Ok(Self(roots.roots)),
        }
    }

    /// The TLS settings of a client that trusts them.
    ///
    /// # Errors
    /// TLS cannot be set up.
    pub fn client_config(&self) -> Result<ClientConfig, String> {
        trusting(RootCertStore::from_iter(self.0.iter().cloned()))
    }
}

/// A client for servers of one's own network: it uses no proxy, follows no redirect, and has no time-out.
///
/// # Errors
/// TLS cannot be set up.
pub fn direct(authorities: &Authorities) -> Result<reqwest::Client, String> {
    builder(authorities.client_config()?)
        .no_proxy()
        .redirect(Policy::none())
        .build()
        .map_err(causes)
}

fn trusting(roots: RootCertStore) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(default_provider()));
    let builder = builder.with_safe_default_protocol_versions();
    let builder = builder.map_err(|error| error.to_string())?;
    Ok(builder.with_root_certificates(roots).with_no_client_auth())
}

fn builder(tls: ClientConfig) -> reqwest::ClientBuilder {
    let builder = reqwest::Client::builder().tls_backend_preconfigured(tls);
    builder.user_agent(concat!("rampmeter/", env!("CARGO_PKG_VERSION")))
}

/// Checks that a URL may be read.
///
/// # Errors
/// It is none, or plain text to another machine.
pub fn check(url: &str) -> Result<(), String> {
    parse(url).map(drop)
}

fn parse(url: &str) -> Result<Url, String> {
    let url = Url::parse(url).map_err(|error| format!("it is no URL: {error}"))?;
    match url.scheme() {
        "https" => Ok(url),
        "http" if is_local(&url) => Ok(url),
        _ => Err("allowed is https://HOST/PATH".to_owned()),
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

/// An error with its causes, and without its URL: the library's own message is only "error sending request".
pub fn causes(error: reqwest::Error) -> String {
    let error = error.without_url();
    let all = successors(Some(&error as &dyn Error), |error| (*error).source());
    Vec::from_iter(all.map(ToString::to_string)).join(": ")
}
