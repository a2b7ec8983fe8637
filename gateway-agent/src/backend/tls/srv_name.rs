//! Lets an endpoint discovered through SRV records present a certificate for the service's name
//! instead of its IP address.
//!
//! The SRV target's own host name is not accepted, because an attacker who forges a DNS response
//! could name a host that they control (RFC 9525, 6.1.1).

use std::sync::Arc;

use rustls::{
    DigitallySignedStruct, Error, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};

/// Extracts the service's domain from an SRV name, for example `shop.example` from
/// `_https._tcp.shop.example`.
pub(super) fn service_name(srv: &str) -> Option<ServerName<'static>> {
    let labels = srv
        .trim_end_matches('.')
        .split('.')
        .skip_while(|label| label.starts_with('_'));
    Vec::from_iter(labels).join(".").try_into().ok()
}

#[derive(Debug)]
pub(super) struct AddressOrName {
    pub(super) verifier: Arc<WebPkiServerVerifier>,
    pub(super) name: ServerName<'static>,
}

impl ServerCertVerifier for AddressOrName {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        chain: &[CertificateDer<'_>],
        dialed: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verify = |name: &ServerName<'_>| {
            self.verifier
                .verify_server_cert(certificate, chain, name, ocsp, now)
        };
        match dialed {
            ServerName::IpAddress(_) => verify(dialed).or_else(|_| verify(&self.name)),
            _ => verify(dialed),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verifier
            .verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}
