//! Describes the client at the other end of a connection: its address, and what it proved in the
//! TLS handshake.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use identity::{Certificate, Holder, Refusal, Roots, Use};
use rustls::pki_types::CertificateDer;

/// How long after its expiry a certificate can still be renewed. This lets an agent come back after
/// its machine was switched off for a long time.
const RENEWABLE: Duration = Duration::from_hours(90 * 24);

/// The client at the other end of a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    /// The client's address, or `None` if it disconnected before the address was read.
    pub address: Option<SocketAddr>,
    /// The result of the client's TLS authentication.
    pub proof: Proof,
}

/// How a client authenticated when it connected.
#[derive(Debug, Clone)]
pub enum Proof {
    /// The client does not use TLS.
    Plain,
    /// The client uses TLS, but presented no certificate.
    Nothing,
    /// The client presented this certificate, signed by a trusted CA. The certificate may have
    /// expired.
    Certificate(Arc<Certificate>),
    /// The client presented a certificate that was rejected for this reason.
    Refused(Arc<Refusal>),
}

impl Peer {
    /// Returns whether the client connects from 127.0.0.1 or ::1.
    pub fn is_local(&self) -> bool {
        self.address
            .is_some_and(|address| network::is_this_machine(address.ip()))
    }

    /// Returns the client's IP address.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip().to_canonical())
    }

    /// Returns the name in the client's certificate, or an empty string if it has no certificate.
    pub fn name(&self) -> String {
        match &self.proof {
            Proof::Certificate(certificate) => match &certificate.holder {
                Holder::Agent { agent, .. } => agent.to_string(),
                other => other.in_words(),
            },
            _ => String::new(),
        }
    }

    /// Formats the client's address for logs and error messages.
    pub fn shown(&self) -> String {
        let address = self.address.map(|address| address.to_string());
        address.unwrap_or_else(|| "unknown".to_owned())
    }
}

impl Proof {
    /// Verifies the certificate chain that a client presented in the TLS handshake.
    pub fn of(chain: Option<&[CertificateDer<'_>]>, roots: &Roots, now: SystemTime) -> Self {
        let Some(chain) = chain.filter(|chain| !chain.is_empty()) else {
            return Self::Nothing;
        };
        match roots.check(chain, Use::Client, now) {
            Ok(certificate) => Self::Certificate(Arc::new(certificate)),
            Err(Refusal::Expired(by)) if by < RENEWABLE => match Certificate::from_der(&chain[0]) {
                Ok(certificate) => Self::Certificate(Arc::new(certificate)),
                Err(error) => Self::Refused(Arc::new(error.into())),
            },
            Err(refusal) => Self::Refused(Arc::new(refusal)),
        }
    }
}
