//! Runs one connection check once.

use std::{cell::Cell, net::SocketAddr, sync::Arc, time::Duration};

use agent_core::{
    admit::{backend::SharedState, latency::round_trip::RoundTrip},
    fleet::drive::Shared,
};
use fleet_config::{Endpoint, KeyPair, Scheme, UpstreamTls};
use network::{ATTEMPT_DELAY, alternate_families, race};
use rampmeter_api::v1;
use rustls::AlertDescription as Alert;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, copy, sink},
    time::timeout,
};

use crate::{
    attached::Dialing,
    backend::{
        dial::{DialError, dial},
        tls::Tls,
    },
    probe::ask::printable,
    stream::Stream,
};

/// The maximum number of addresses that one check tries.
const MAX_ADDRESSES: usize = 4;

/// How long a check waits for a server to close its TLS session, and how many bytes it reads meanwhile.
const CLOSES_WITHIN: Duration = Duration::from_secs(2);
const MAX_READ: u64 = 16 * 1024;

/// The alerts with which a server rejects a client's certificate, or the lack of one.
const REJECTIONS: [Alert; 9] = [
    Alert::AccessDenied,
    Alert::BadCertificate,
    Alert::CertificateExpired,
    Alert::CertificateRequired,
    Alert::CertificateRevoked,
    Alert::CertificateUnknown,
    Alert::DecryptError,
    Alert::UnknownCA,
    Alert::UnsupportedCertificate,
];

/// An endpoint with one of its addresses. `None` stands for a name that must be resolved first.
type Target = (Endpoint, Option<SocketAddr>);

/// Everything that one run of a check needs.
pub(super) struct Attempt {
    check: v1::ConnectionCheck,
    /// The backend that the check names, unless this agent's fleet file lacks it.
    backend: Option<Arc<SharedState>>,
}

impl Attempt {
    pub(super) fn prepare(control: &Shared, id: u64) -> Option<Self> {
        let control = control.lock();
        let check = control.probing.connections.assigned().get(&id)?.clone();
        let backend = control.backends.get(check.backend.as_str());
        let backend = backend.map(|state| state.backend.shared.clone());
        Some(Self { check, backend })
    }

    /// Connects to any of the check's addresses. Returns `None` if the agent itself is unable to
    /// try, for example because it has run out of file descriptors.
    pub(super) async fn run(&self, round: usize) -> Option<Result<(), String>> {
        if self.is_for_discovery() && self.backend.as_ref()?.addresses.is_empty() {
            return Some(Err("service discovery finds no endpoints".to_owned()));
        }
        let targets = some_of(self.targets()?, round).into_iter();
        // A resumed session would hide that a certificate has expired.
        let tls = self.tls().map(|tls| tls.without_resumption());
        let http2 = self.check.tls.as_ref().is_some_and(|tls| tls.http2);
        let round_trip = RoundTrip::default();
        // An address that fails its handshake says more about the fault than one that is down.
        let tls_error = Cell::new(None);
        let attempts = targets.map(async |(endpoint, address): Target| {
            let dialed = dial(&endpoint, address, tls.as_ref(), http2, &round_trip).await;
            if let Err(error @ DialError::Tls(_)) = &dialed {
                tls_error.set(Some(error.clone()));
            }
            dialed
        });
        let limit = Duration::from_millis(self.check.timeout_ms.into());
        let connected = timeout(limit, race(attempts.collect(), ATTEMPT_DELAY)).await;
        match connected {
            Ok(Ok(stream)) => {
                let rejection = timeout(CLOSES_WITHIN, close(stream)).await.ok().flatten();
                Some(rejection.map_or(Ok(()), |alert| {
                    Err(format!(
                        "TLS: the endpoint rejects the agent's client certificate ({alert:?})"
                    ))
                }))
            }
            Ok(Err(error)) => tls_error
                .take()
                .or(error)
                .filter(|error| !error.is_ours())
                .map(|error| Err(printable(&error.to_string()))),
            Err(_) => Some(Err(format!("no connection within {limit:?}"))),
        }
    }

    /// Returns whether the check names no endpoint, and so is for all that this agent uses.
    fn is_for_discovery(&self) -> bool {
        self.check.host.is_empty()
    }

    /// Returns the addresses that requests would use.
    fn targets(&self) -> Option<Vec<Target>> {
        let known = self.backend.as_ref();
        let known = known.map(|backend| backend.addresses.undrained());
        let known = known.unwrap_or_default();
        let usable = known.iter().filter(|target| target.may_connect());
        let mut targets = Vec::from_iter(usable.map(|one| (one.endpoint.clone(), one.address)));
        if self.is_for_discovery() {
            return (!targets.is_empty()).then_some(targets);
        }
        let endpoint = Endpoint {
            scheme: match self.check.tls {
                Some(_) => Scheme::Https,
                None => Scheme::Http,
            },
            host: self.check.host.clone(),
            port: u16::try_from(self.check.port).ok()?,
        };
        targets.retain(|(one, _)| *one == endpoint);
        if targets.is_empty() {
            targets.push((endpoint, None));
        }
        Some(targets)
    }

    /// Returns the backend's TLS configuration if it has the check's settings. Otherwise loads the
    /// files, which happens only while a rollout tests new settings.
    fn tls(&self) -> Option<Arc<Tls>> {
        let backend = self.backend.as_ref();
        let active = backend.and_then(|backend| Dialing::of(backend).tls.load_full());
        if self.is_for_discovery() {
            return active;
        }
        let wanted = self.check.tls.clone()?;
        let pair = wanted.cert_file.zip(wanted.key_file);
        let settings = UpstreamTls {
            server_name: wanted.server_name,
            ca_file: wanted.ca_file.map(Into::into),
            client: pair.map(|(cert_file, key_file)| KeyPair {
                cert_file: cert_file.into(),
                key_file: key_file.into(),
            }),
        };
        let same = active.filter(|tls| tls.settings == settings);
        Some(same.unwrap_or_else(|| Arc::new(Tls::load(&settings))))
    }
}

/// Returns a few of the targets, which must not be empty, and other ones in the next round.
fn some_of(mut targets: Vec<Target>, round: usize) -> Vec<Target> {
    let first = round.wrapping_mul(MAX_ADDRESSES) % targets.len();
    targets.rotate_left(first);
    let is_ipv6 = |(_, address): &Target| address.is_some_and(|one| one.is_ipv6());
    let mut targets = alternate_families(targets, is_ipv6);
    targets.truncate(MAX_ADDRESSES);
    targets
}

/// Closes a connection in order, so that the server logs no error. Returns the server's alert if it
/// rejects the client certificate, which TLS 1.3 reveals only after the handshake.
async fn close(mut stream: Stream) -> Option<Alert> {
    let _ = stream.shutdown().await;
    if !matches!(stream, Stream::Tls(_)) {
        return None;
    }
    let error = copy(&mut stream.take(MAX_READ), &mut sink()).await.err()?;
    match error.get_ref()?.downcast_ref::<rustls::Error>()? {
        rustls::Error::AlertReceived(alert) => REJECTIONS.contains(alert).then_some(*alert),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use rustls::{
        RootCertStore, ServerConfig,
        pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
        server::WebPkiClientVerifier,
    };
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;
    use crate::tests::pki::Authority;

    /// Returns a server that requires a client certificate from its own CA.
    fn acceptor(authority: &Authority) -> TlsAcceptor {
        let chain = vec![authority.sign("server", &["127.0.0.1"])];
        let key = PrivateKeyDer::from_pem_file(authority.path("server.key")).expect("a key");
        let mut roots = RootCertStore::empty();
        let root = CertificateDer::from_pem_file(authority.path("ca.pem")).expect("a CA");
        roots.add(root).expect("a CA");
        let provider = Arc::new(network::tls::provider());
        let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .expect("versions")
            .with_client_cert_verifier(clients.build().expect("a verifier"))
            .with_single_cert(chain, key);
        TlsAcceptor::from(Arc::new(config.expect("a pair")))
    }

    #[tokio::test]
    async fn a_check_fails_if_the_server_rejects_the_client_certificate() {
        let authority = Authority::new();
        authority.sign_for_years("valid", 2020..2100);
        authority.sign_for_years("expired", 2020..2021);
        let acceptor = acceptor(&authority);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let path = |name: String| authority.path(&name).display().to_string();
        for (client, alert) in [
            (Some("valid"), None),
            (Some("expired"), Some("CertificateExpired")),
            (None, Some("CertificateRequired")),
        ] {
            let mut check = v1::ConnectionCheck {
                host: "127.0.0.1".to_owned(),
                port: listener.local_addr().unwrap().port().into(),
                timeout_ms: 60_000,
                ..Default::default()
            };
            let tls = check.tls.get_or_insert_default();
            tls.ca_file = Some(path("ca.pem".to_owned()));
            tls.cert_file = client.map(|name| path(format!("{name}.pem")));
            tls.key_file = client.map(|name| path(format!("{name}.key")));
            let serve = async {
                let (stream, _) = listener.accept().await.unwrap();
                match acceptor.accept(stream).into_fallible().await {
                    Ok(mut session) => {
                        assert_eq!(copy(&mut session, &mut sink()).await.unwrap(), 0);
                    }
                    Err((_, mut stream)) => drop(copy(&mut stream, &mut sink()).await),
                }
            };
            let backend = None;
            let attempt = Attempt { check, backend };
            let (result, ()) = tokio::join!(attempt.run(0), serve);
            let expected = alert.map(|alert| {
                format!("TLS: the endpoint rejects the agent's client certificate ({alert})")
            });
            assert_eq!(result.unwrap().err(), expected);
        }
    }
}
