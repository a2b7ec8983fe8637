//! The other end of a connection.

use std::{
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::{Duration, SystemTime},
};

use identity::{Certificate, Holder, Refusal, Roots, Use};
use rustls::pki_types::CertificateDer;

/// How long an expired certificate can be renewed: a machine may have been off.
const RENEWABLE: Duration = Duration::from_hours(90 * 24);

/// The other end of a connection.
#[derive(Debug, Clone)]
pub struct Peer {
    /// Its address; `None`: it was gone at once.
    pub address: Option<SocketAddr>,
    /// What it has proved.
    pub proof: Proof,
}

/// What the other end of a connection has proved.
#[derive(Debug, Clone)]
pub enum Proof {
    /// It speaks plain text.
    Plain,
    /// It speaks TLS, and showed no certificate.
    Nothing,
    /// It has this certificate, signed by a trusted authority. It may have expired.
    Certificate(Arc<Certificate>),
    /// It has a certificate that does not count.
    Refused(Arc<Refusal>),
}

impl Peer {
    /// Whether it connects from 127.0.0.1 or ::1.
    pub fn is_local(&self) -> bool {
        self.address
            .is_some_and(|address| network::is_this_machine(address.ip()))
    }

    /// Its host.
    pub fn ip(&self) -> Option<IpAddr> {
        self.address.map(|address| address.ip().to_canonical())
    }

    /// The agent that its certificate names; empty without one.
    pub fn name(&self) -> String {
        match &self.proof {
            Proof::Certificate(certificate) => match &certificate.holder {
                Holder::Agent { agent, .. } => agent.to_string(),
                other => other.in_words(),
            },
            _ => String::new(),
        }
    }

    /// Its address, for people.
    pub fn shown(&self) -> String {
        let address = self.address.map(|address| address.to_string());
        address.unwrap_or_else(|| "unknown".to_owned())
    }
}

impl Proof {
    /// From what was shown in a TLS handshake.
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
