//! TLS for connections to endpoints: the trusted CAs and the agent's client certificate.
//!
//! The files are read when a configuration is applied and when they change, never on the request
//! path. If a new file is unreadable or has expired, the previous version stays active.

mod srv_name;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use agent_core::clock;
use fleet_config::{Endpoint, KeyPair, UpstreamTls};
use identity::expiry::{Expiry, check_replacement};
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    client::{Resumption, WebPkiServerVerifier},
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use self::srv_name::{AddressOrName, service_name};
use crate::serve::tls::KEYS_THAT_WORK;

/// How often the system's CA certificates are reloaded.
const SYSTEM_EVERY: Duration = Duration::from_mins(1);

const NO_AUTHORITY: &str = "no trusted CA certificates were found on this host: set tls.ca_file";

/// The TLS configuration for connections to one backend's endpoints.
#[derive(Debug)]
pub(crate) struct Tls {
    pub(crate) settings: UpstreamTls,
    /// The service name from the backend's SRV records. A certificate for this name is accepted in
    /// place of one for the endpoint's IP address.
    srv_name: Option<ServerName<'static>>,
    /// The loaded client configurations, or the reason why loading failed.
    loaded: Result<Loaded, String>,
    /// The modification time of each TLS file, used to detect changes.
    stamps: Vec<Option<SystemTime>>,
    /// The validity periods of the CA file and of the client certificate, in that order.
    pub(crate) expiries: Vec<Expiry>,
}

/// The rustls client configurations. There is one per HTTP version, because ALPN must select the
/// version that the request needs.
#[derive(Debug)]
struct Loaded {
    roots: Arc<RootCertStore>,
    http1: Arc<ClientConfig>,
    http2: Arc<ClientConfig>,
}

/// The reason why a TLS connection to an endpoint could not be established.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum TlsError {
    /// The agent's CA or client certificate files could not be loaded.
    #[error("{0}")]
    Files(String),
    /// The handshake failed, because a certificate was rejected or the endpoint does not support
    /// TLS.
    #[error("TLS: {0}")]
    Handshake(String),
    /// The handshake succeeded, but the endpoint did not agree to HTTP/2.
    #[error("TLS: the endpoint does not offer HTTP/2 (ALPN h2)")]
    Alpn,
}

impl Tls {
    /// Reads the CA and client certificate files that `settings` refers to.
    pub(crate) fn load(settings: &UpstreamTls) -> Self {
        Self {
            srv_name: None,
            stamps: stamps(settings),
            loaded: load(settings),
            expiries: expiries(settings),
            settings: settings.clone(),
        }
    }

    /// Loads the TLS files after the settings have changed. If the new client certificate has
    /// expired or is not valid yet, the certificate from the previous configuration, `before`,
    /// stays in use until the new one is valid.
    pub(crate) fn load_after(before: Option<&Self>, settings: &UpstreamTls) -> Self {
        let mut next = Self::load(settings);
        let Some(Err(why)) = next.client_expiry().map(Expiry::check) else {
            return next;
        };
        tracing::error!("{why}; keeping the previous certificate, if it is still valid");
        if let Some(before) = before
            && let Some(valid) = before
                .client_expiry()
                .filter(|expiry| expiry.check().is_ok())
            && let (Ok(old), Ok(new)) = (&before.loaded, &mut next.loaded)
        {
            for config in [&mut new.http1, &mut new.http2] {
                Arc::make_mut(config).client_auth_cert_resolver =
                    old.http1.client_auth_cert_resolver.clone();
            }
            next.expiries.pop();
            next.expiries.push(valid.clone());
            next.stamps.clear();
        }
        next
    }

    /// Returns a copy of this configuration that also accepts certificates for the domain in the
    /// DNS SRV name `srv`, such as `shop.example` for `_https._tcp.shop.example`. Returns `None` if
    /// the copy would be identical.
    pub(crate) fn for_srv(&self, srv: Option<&str>) -> Option<Self> {
        let name = srv
            .filter(|_| self.settings.server_name.is_none())
            .and_then(service_name);
        (name != self.srv_name)
            .then(|| Self::load_after(Some(self), &self.settings).with_srv_name(name))
    }

    fn with_srv_name(mut self, name: Option<ServerName<'static>>) -> Self {
        if let (Some(name), Ok(loaded)) = (name.clone(), &mut self.loaded)
            && let Ok(verifier) = WebPkiServerVerifier::builder_with_provider(
                loaded.roots.clone(),
                loaded.http1.crypto_provider().clone(),
            )
            .build()
        {
            let either = Arc::new(AddressOrName { verifier, name });
            for config in [&mut loaded.http1, &mut loaded.http2] {
                Arc::make_mut(config)
                    .dangerous()
                    .set_certificate_verifier(either.clone());
            }
        }
        self.srv_name = name;
        self
    }

    /// Returns a copy whose handshakes never resume a session, and so always verify the certificates.
    pub(crate) fn without_resumption(&self) -> Self {
        let copy = |config: &ClientConfig| {
            let mut config = config.clone();
            config.resumption = Resumption::disabled();
            Arc::new(config)
        };
        let loaded = self.loaded.as_ref().map(|loaded| Loaded {
            roots: loaded.roots.clone(),
            http1: copy(&loaded.http1),
            http2: copy(&loaded.http2),
        });
        Self {
            settings: self.settings.clone(),
            srv_name: self.srv_name.clone(),
            loaded: loaded.map_err(String::clone),
            stamps: self.stamps.clone(),
            expiries: self.expiries.clone(),
        }
    }

    fn client_expiry(&self) -> Option<&Expiry> {
        self.settings.client.as_ref().and(self.expiries.last())
    }

    /// Returns a new TLS configuration if the TLS files have changed. Returns `None` if the files
    /// are unchanged or the changed files are invalid, so that the current configuration stays in
    /// use.
    pub(crate) fn reload(&self) -> Option<Self> {
        let has_changed = stamps(&self.settings) != self.stamps || self.system_has_changed();
        // If the last load failed, try again even though the files are unchanged, because the
        // failure may have been a timeout.
        if !has_changed && self.loaded.is_ok() {
            return None;
        }
        let next = Self::load(&self.settings).with_srv_name(self.srv_name.clone());
        if !has_changed && next.error() == self.error() {
            return None;
        }
        let usable = next
            .loaded
            .as_ref()
            .map_err(String::clone)
            .and_then(|_| check_replacement(&self.expiries, &next.expiries));
        match (usable, &self.loaded) {
            (Err(why), Ok(_)) => {
                tracing::warn!(
                    "cannot use the changed TLS files, keeping the previous ones: {why}"
                );
                None
            }
            _ => Some(next),
        }
    }

    fn system_has_changed(&self) -> bool {
        let is_new = |roots: Arc<RootCertStore>| match &self.loaded {
            Ok(loaded) => !Arc::ptr_eq(&loaded.roots, &roots),
            Err(why) => why == NO_AUTHORITY,
        };
        self.settings.ca_file.is_none() && own_authorities().is_ok_and(is_new)
    }

    /// Returns the error from loading the TLS files, if any. While the error persists, no TLS
    /// connection to the backend can be made.
    pub(crate) fn error(&self) -> Option<&str> {
        self.loaded.as_ref().err().map(String::as_str)
    }

    /// Performs the TLS handshake on a new connection and verifies the endpoint's certificate.
    pub(crate) async fn handshake(
        &self,
        endpoint: &Endpoint,
        stream: TcpStream,
        http2: bool,
    ) -> Result<TlsStream<TcpStream>, TlsError> {
        let loaded = self.loaded.as_ref();
        let loaded = loaded.map_err(|why| TlsError::Files(why.clone()))?;
        let config = if http2 { &loaded.http2 } else { &loaded.http1 };
        let name = self.settings.server_name.as_deref();
        let name = ServerName::try_from(name.unwrap_or(endpoint.name()).to_owned());
        let name = name.map_err(|error| TlsError::Handshake(error.to_string()))?;
        let connector = TlsConnector::from(config.clone());
        let stream = connector.connect(name, stream).await;
        let stream = stream.map_err(|error| TlsError::Handshake(error.to_string()))?;
        let chosen = stream.get_ref().1.alpn_protocol();
        if http2 && chosen != Some(b"h2") {
            Err(TlsError::Alpn)
        } else {
            Ok(stream)
        }
    }
}

fn files(settings: &UpstreamTls) -> impl Iterator<Item = &PathBuf> {
    let pair = settings.client.iter();
    let pair = pair.flat_map(|pair| [&pair.cert_file, &pair.key_file]);
    settings.ca_file.iter().chain(pair)
}

fn stamps(settings: &UpstreamTls) -> Vec<Option<SystemTime>> {
    let stamp = |path: &PathBuf| bounded_files::modified(path).ok();
    files(settings).map(stamp).collect()
}

fn expiries(settings: &UpstreamTls) -> Vec<Expiry> {
    let authorities = settings
        .ca_file
        .iter()
        .filter_map(|file| Expiry::of_authorities(file, &read_pem(file).ok()?));
    let own = settings.client.iter().map(|pair| &pair.cert_file);
    authorities
        .chain(own.filter_map(|file| Expiry::of_chain(file, &read_pem(file).ok()?)))
        .collect()
}

fn load(settings: &UpstreamTls) -> Result<Loaded, String> {
    let roots = match &settings.ca_file {
        Some(path) => Arc::new(authorities(path)?),
        None => own_authorities()?,
    };
    let builder = ClientConfig::builder_with_provider(Arc::new(network::tls::provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| error.to_string())?
        .with_root_certificates(roots.clone());
    let mut config = match &settings.client {
        None => builder.with_no_client_auth(),
        Some(pair) => {
            let (chain, key) = key_pair(pair)?;
            let config = builder.with_client_auth_cert(chain, key);
            let path = pair.cert_file.display();
            config.map_err(|error| format!("{path}: {error} ({KEYS_THAT_WORK})"))?
        }
    };
    let mut with = |protocol: &[u8]| {
        config.alpn_protocols = vec![protocol.to_vec()];
        Arc::new(config.clone())
    };
    Ok(Loaded {
        roots,
        http1: with(b"http/1.1"),
        http2: with(b"h2"),
    })
}

fn read_pem(path: &Path) -> Result<Vec<u8>, String> {
    bounded_files::read(path, bounded_files::MAX_PEM_BYTES)
        .map_err(|error| format!("{}: {error}", path.display()))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let read: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(&read_pem(path)?).collect();
    let found = read.map_err(|error| format!("{}: {error}", path.display()))?;
    if found.is_empty() {
        Err(format!(
            "{}: the file contains no certificate",
            path.display()
        ))
    } else {
        Ok(found)
    }
}

fn authorities(path: &Path) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    for certificate in certificates(path)? {
        let added = roots.add(certificate);
        added.map_err(|error| format!("{}: {error}", path.display()))?;
    }
    Ok(roots)
}

/// Returns the system's CA certificates. The same `Arc` is returned until the certificates change,
/// so that callers can detect a change by comparing pointers.
fn own_authorities() -> Result<Arc<RootCertStore>, String> {
    static OWN: Mutex<(Option<Instant>, Option<Arc<RootCertStore>>)> = Mutex::new((None, None));
    let (read_at, known) = &mut *OWN.lock();
    if read_at.is_none_or(|at| clock::elapsed(at) >= SYSTEM_EVERY) {
        *read_at = Some(clock::instant());
        let mut read = RootCertStore::empty();
        read.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
        if !read.is_empty() && known.as_ref().is_none_or(|known| known.roots != read.roots) {
            *known = Some(Arc::new(read));
        }
    }
    known.clone().ok_or_else(|| NO_AUTHORITY.to_owned())
}

type Identity = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn key_pair(pair: &KeyPair) -> Result<Identity, String> {
    let chain = certificates(&pair.cert_file)?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem(&pair.key_file)?);
    let key = key.map_err(|error| format!("{}: {error}", pair.key_file.display()))?;
    Ok((chain, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::pki::Authority;

    #[test]
    fn a_pipe_or_an_oversized_file_is_an_error_in_every_key() {
        let authority = Authority::new();
        authority.sign_for_years("a", 2020..2100);
        let mkfifo = std::process::Command::new("mkfifo")
            .arg(authority.path("pipe"))
            .status();
        assert!(mkfifo.expect("mkfifo runs").success());
        let large = std::fs::File::create(authority.path("large")).expect("created");
        large
            .set_len(bounded_files::MAX_PEM_BYTES + 1)
            .expect("extended");
        for (bad, expected) in [("pipe", "not a regular file"), ("large", "larger than")] {
            for names in [
                [bad, "a.pem", "a.key"],
                ["ca.pem", bad, "a.key"],
                ["ca.pem", "a.pem", bad],
            ] {
                let [ca_file, cert_file, key_file] = names.map(|name| authority.path(name));
                let tls = Tls::load(&UpstreamTls {
                    ca_file: Some(ca_file),
                    client: Some(KeyPair {
                        cert_file,
                        key_file,
                    }),
                    ..UpstreamTls::default()
                });
                assert!(
                    tls.error().is_some_and(|why| why.contains(expected)),
                    "{names:?}"
                );
                assert!(tls.reload().is_none());
            }
        }
    }

    #[test]
    fn only_a_valid_client_certificate_replaces_a_valid_one() {
        let authority = Authority::new();
        authority.sign_for_years("a", 2020..2100);
        let mut tls = Tls::load(&UpstreamTls {
            ca_file: Some(authority.path("ca.pem")),
            client: Some(KeyPair {
                cert_file: authority.path("a.pem"),
                key_file: authority.path("a.key"),
            }),
            ..UpstreamTls::default()
        });
        // Force a reload, because files written within one clock tick have the same modification
        // time.
        tls.stamps.clear();
        for (years, is_taken) in [(2020..2021, false), (2099..2100, false), (2020..2101, true)] {
            authority.sign_for_years("a", years);
            assert_eq!(tls.reload().is_some(), is_taken);
            assert_eq!(
                Tls::load_after(Some(&tls), &tls.settings).expiries != tls.expiries,
                is_taken
            );
        }
    }
}
