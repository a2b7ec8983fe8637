//! Terminates TLS for clients, selecting the certificate by SNI.
//!
//! A TLS configuration is immutable. When a file changes, a new configuration is built and used for
//! new connections. A session ticket works only with the configuration that issued it, so a client
//! cannot resume an old session to bypass changed verification rules.

use std::{collections::HashMap, path::Path, sync::Arc};

use fleet_config::{ClientAuth, KeyPair, ListenerTls};
use rustls::{
    RootCertStore, ServerConfig,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
    version::{TLS12, TLS13},
};

/// The ALPN protocol ID of HTTP/2.
pub(crate) const H2: &[u8] = b"h2";

const HTTP_1_1: &[u8] = b"http/1.1";

/// A listener's TLS configuration, shared by all cores.
pub(crate) type ServerTls = Arc<ServerConfig>;

/// Builds a listener's TLS configuration. `bytes` returns the contents of a file.
///
/// # Errors
///
/// Fails if a certificate or key file is unusable. The error message names the file.
pub(crate) fn load<'f>(
    settings: &ListenerTls,
    bytes: impl Fn(&Path) -> Result<&'f [u8], String>,
) -> Result<ServerTls, String> {
    let provider = Arc::new(network::tls::provider());
    let verifier = verifier(settings, &provider, &bytes)?;
    let certificates = certificates(&settings.certificates, &provider, &bytes)?;
    let builder = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&TLS13, &TLS12])
        .map_err(|error| format!("cannot set up TLS: {error}"))?;
    let builder = match verifier {
        Some(verifier) => builder.with_client_cert_verifier(verifier),
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(Arc::new(certificates));
    config.alpn_protocols = vec![H2.to_vec(), HTTP_1_1.to_vec()];
    config.ticketer = ring::Ticketer::new()
        .map_err(|error| format!("cannot generate keys for TLS session tickets: {error}"))?;
    Ok(Arc::new(config))
}

fn verifier<'f>(
    settings: &ListenerTls,
    provider: &Arc<CryptoProvider>,
    bytes: &impl Fn(&Path) -> Result<&'f [u8], String>,
) -> Result<Option<Arc<dyn ClientCertVerifier>>, String> {
    let (ClientAuth::Optional | ClientAuth::Required, Some(file)) =
        (settings.client_auth, &settings.client_ca_file)
    else {
        return Ok(None);
    };
    let named = |error: &dyn std::fmt::Display| format!("{}: {error}", file.display());
    let mut roots = RootCertStore::empty();
    for authority in chain(file, bytes)? {
        roots.add(authority).map_err(|error| named(&error))?;
    }
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let builder = match settings.client_auth {
        ClientAuth::Optional => builder.allow_unauthenticated(),
        ClientAuth::None | ClientAuth::Required => builder,
    };
    let verifier = builder.build().map_err(|error| named(&error))?;
    Ok(Some(verifier))
}

/// A listener's certificates, indexed by the host names that they are valid for.
#[derive(Debug)]
struct Certificates {
    first: Arc<CertifiedKey>,
    /// The certificates for each lower-case host name or wildcard. Several certificates for one
    /// name are kept in the order of the host file.
    named: HashMap<Box<str>, Vec<Arc<CertifiedKey>>>,
}

fn certificates<'f>(
    pairs: &[KeyPair],
    provider: &CryptoProvider,
    bytes: &impl Fn(&Path) -> Result<&'f [u8], String>,
) -> Result<Certificates, String> {
    let mut first = None;
    let mut named: HashMap<Box<str>, Vec<_>> = HashMap::new();
    for pair in pairs {
        let key = Arc::new(certified(pair, provider, bytes)?);
        for name in names(&key, pair)? {
            named.entry(name).or_default().push(key.clone());
        }
        first.get_or_insert(key);
    }
    let first = first.ok_or("no TLS certificate is configured")?;
    Ok(Certificates { first, named })
}

/// A hint that is added to errors about a TLS private key, because rustls rejects unsupported key
/// types such as P-521 without giving a reason.
pub(crate) const KEYS_THAT_WORK: &str =
    "supported keys are RSA with 2048 to 4096 bits, ECDSA P-256 or P-384, and Ed25519";

fn certified<'f>(
    pair: &KeyPair,
    provider: &CryptoProvider,
    bytes: &impl Fn(&Path) -> Result<&'f [u8], String>,
) -> Result<CertifiedKey, String> {
    let cert = pair.cert_file.display();
    let key = pair.key_file.display();
    let chain = chain(&pair.cert_file, bytes)?;
    let private = PrivateKeyDer::from_pem_slice(bytes(&pair.key_file)?);
    let private = private.map_err(|error| format!("{key} contains no PEM private key: {error}"))?;
    CertifiedKey::from_der(chain, private, provider)
        .map_err(|error| format!("cannot use {cert} with {key}: {error} ({KEYS_THAT_WORK})"))
}

/// Reads all certificates from a PEM file. Fails if the file contains none.
fn chain<'f>(
    file: &Path,
    bytes: &impl Fn(&Path) -> Result<&'f [u8], String>,
) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(bytes(file)?).collect();
    let file = file.display();
    let chain = chain.map_err(|error| format!("{file} is not a valid PEM file: {error}"))?;
    if chain.is_empty() {
        Err(format!("{file} contains no PEM certificate"))
    } else {
        Ok(chain)
    }
}

/// Returns the DNS names that a certificate is valid for, in lower case.
fn names(key: &CertifiedKey, pair: &KeyPair) -> Result<Vec<Box<str>>, String> {
    let leaf = key.end_entity_cert().map_err(|error| error.to_string())?;
    let parsed = webpki::EndEntityCert::try_from(leaf);
    let parsed = parsed.map_err(|error| format!("{}: {error}", pair.cert_file.display()))?;
    let names = parsed.valid_dns_names();
    Ok(names.map(|name| name.to_ascii_lowercase().into()).collect())
}

impl Certificates {
    fn of(&self, name: &str) -> Option<&[Arc<CertifiedKey>]> {
        let exact = self.named.get(name);
        let wildcard = || {
            let (_, parent) = name.split_once('.')?;
            self.named.get(format!("*.{parent}").as_str())
        };
        exact.or_else(wildcard).map(Vec::as_slice)
    }
}

impl ResolvesServerCert for Certificates {
    /// Selects the first certificate for the requested name whose key type the client supports.
    /// This allows a name to have both an RSA and an ECDSA certificate.
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let named = hello.server_name().and_then(|name| self.of(name));
        let named = named.unwrap_or(std::slice::from_ref(&self.first));
        let schemes = hello.signature_schemes();
        let mut fit = named.iter();
        let fit = fit.find(|key| key.key.choose_scheme(schemes).is_some());
        fit.or(named.first()).cloned()
    }
}
