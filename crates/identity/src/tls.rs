//! The client and server sides of TLS between the machines of a fleet. Host names are not checked;
//! instead, the certificate's URI shows whether its holder is a control plane.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use http::Uri;
use hyper_util::rt::TokioIo;
use rustls::{
    ClientConfig, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName, UnixTime,
        pem::{self, PemObject},
    },
    server::{
        NoServerSessionStorage,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{
    authority::{AuthorityError, files},
    holder::Holder,
    trust::{Roots, Use},
};

/// Which control planes a client trusts.
#[derive(Debug, Clone)]
pub enum Trust {
    /// Trust control planes whose certificate was issued by one of these CAs.
    Roots(Roots),
    /// Trust control planes whose certificate was issued by the CA with this fingerprint. A client
    /// that has no CA certificate yet takes the fingerprint from its token.
    Pinned(String),
}

/// A program's own certificate and private key, in PEM, with which it identifies itself to peers.
#[derive(Clone, PartialEq, Eq)]
pub struct Own {
    /// The certificate, followed by any intermediates that link it to a CA.
    pub certificate: String,
    /// The certificate's private key.
    pub key: String,
}

impl Own {
    pub(crate) fn chain(&self) -> Result<Vec<CertificateDer<'static>>, AuthorityError> {
        let chain = CertificateDer::pem_slice_iter(self.certificate.as_bytes());
        let chain: Result<Vec<_>, pem::Error> = chain.collect();
        chain.map_err(|error| files("certificate", error))
    }

    pub(crate) fn key(&self) -> Result<PrivateKeyDer<'static>, AuthorityError> {
        let key = PrivateKeyDer::from_pem_slice(self.key.as_bytes());
        key.map_err(|error| files("key", error))
    }
}

/// Builds the TLS configuration for connecting to control planes.
///
/// # Errors
/// Fails if the client's own certificate or key is unusable.
pub fn client(trust: Trust, own: Option<&Own>) -> Result<Arc<ClientConfig>, AuthorityError> {
    let provider = Arc::new(network::tls::provider());
    let verifier = ControlPlanes {
        trust,
        provider: provider.clone(),
    };
    let builder = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|error| files("key", error))?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match own {
        Some(own) => builder
            .with_client_auth_cert(own.chain()?, own.key()?)
            .map_err(|error| files("certificate", error))?,
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    config.resumption = Resumption::disabled();
    Ok(Arc::new(config))
}

/// Builds a server's TLS configuration. `protocol` is `h2` or `http/1.1`.
///
/// Client certificates are optional, and are not verified during the handshake. The calling code
/// must verify them with [`Roots::check`], which lets it tell the client what is wrong.
///
/// # Errors
/// Fails if the server's certificate or key is unusable.
pub fn server(
    roots: &Roots,
    own: &Own,
    protocol: &str,
) -> Result<Arc<ServerConfig>, AuthorityError> {
    let provider = Arc::new(network::tls::provider());
    let mut chain = own.chain()?;
    // Send the CA certificates too, because a joining client knows only the CA's fingerprint.
    chain.extend(roots.der().iter().cloned());
    let mut config = ServerConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| files("key", error))?
        .with_client_cert_verifier(Arc::new(Anybody(provider)))
        .with_single_cert(chain, own.key()?)
        .map_err(|error| files("certificate", error))?;
    config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
    // Disable session resumption, so that the client's certificate is checked on every connection.
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

/// A connection to a control plane.
#[derive(Debug)]
pub struct Connection(TlsStream<TcpStream>);

/// Connects to the host and port of `uri`, for tonic's `connect_with_connector`.
///
/// # Errors
/// Fails if the connection cannot be established, or the server is not a control plane of this
/// fleet.
pub async fn connect(uri: Uri, tls: Arc<ClientConfig>) -> io::Result<TokioIo<Connection>> {
    let host = network::host_of(&uri);
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let connector = TlsConnector::from(tls);
    let handshake = |stream| {
        let connecting = connector.connect(name.clone(), stream);
        async { connecting.await.map_err(in_a_sentence) }
    };
    let connected =
        network::connect_verified(host, uri.port_u16().unwrap_or(443), handshake).await?;
    Ok(TokioIo::new(Connection(connected)))
}

fn in_a_sentence(error: io::Error) -> io::Error {
    let cause = error.get_ref().and_then(|e| e.downcast_ref::<Error>());
    let text = match cause {
        Some(Error::General(why)) => why.clone(),
        Some(Error::InvalidMessage(_)) => {
            "the server does not speak TLS at this address".to_owned()
        }
        Some(Error::AlertReceived(alert)) => {
            format!("the control plane aborted the TLS handshake: {alert:?}")
        }
        _ if error.kind() == io::ErrorKind::UnexpectedEof => {
            "the server closed the connection during the TLS handshake: does it run with --pki?"
                .to_owned()
        }
        _ => return error,
    };
    io::Error::other(text)
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}

/// A certificate verifier that accepts only the control planes of one fleet.
#[derive(Debug)]
struct ControlPlanes {
    trust: Trust,
    provider: Arc<CryptoProvider>,
}

impl ControlPlanes {
    fn check(&self, chain: &[CertificateDer<'_>], now: SystemTime) -> Result<(), String> {
        let pinned;
        let roots = match &self.trust {
            Trust::Roots(roots) => roots,
            Trust::Pinned(fingerprint) => {
                let found = Roots::pinned(fingerprint, chain);
                pinned = found.map_err(|_| {
                    format!(
                        "the server is a control plane of another fleet: the token is for the CA \
                         {fingerprint}"
                    )
                })?;
                &pinned
            }
        };
        let checked = roots.check(chain, Use::Server, now);
        let certificate =
            checked.map_err(|why| format!("the control plane is not trusted: {why}"))?;
        match certificate.holder {
            Holder::Replica(_) => Ok(()),
            other => Err(format!(
                "the server is not a control plane, but {}",
                other.in_words()
            )),
        }
    }
}

impl ServerCertVerifier for ControlPlanes {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let mut chain = vec![end_entity.clone()];
        chain.extend(intermediates.iter().cloned());
        let now = UNIX_EPOCH + Duration::from_secs(now.as_secs());
        let checked = self.check(&chain, now).map_err(Error::General);
        checked.map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let algorithms = &self.provider.signature_verification_algorithms;
        algorithms.supported_schemes()
    }
}

/// A TLS verifier that accepts any client, with or without a certificate, because client
/// certificates are verified after the handshake. A client that presents a certificate must still
/// prove that it has the private key.
#[derive(Debug)]
struct Anybody(Arc<CryptoProvider>);

impl ClientCertVerifier for Anybody {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls12_signature(message, certificate, signed, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        let algorithms = &self.0.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signed, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}
