//! Parses a certificate to find its holder and validity period.

use std::time::{Duration, SystemTime};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use x509_parser::{extensions::GeneralName, prelude::*};

use crate::holder::{Holder, HolderError, domain_of};

/// The parts of an X.509 certificate that Rampmeter uses: the holder, validity period, trust domain
/// and public key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Certificate {
    /// The agent, replica or person that the certificate identifies.
    pub holder: Holder,
    /// The start of the validity period.
    pub from: SystemTime,
    /// The end of the validity period.
    pub until: SystemTime,
    /// The trust domain, which is the host part of the certificate's `spiffe://` URI. It
    /// distinguishes fleets that share one CA.
    pub domain: String,
    /// The holder's public key.
    pub key: Vec<u8>,
}

/// Why a certificate is not a valid Rampmeter certificate.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CertificateError {
    /// The certificate cannot be parsed.
    #[error("the certificate cannot be parsed: {0}")]
    Malformed(String),
    /// The certificate does not have exactly one URI among its subject alternative names, so its
    /// holder cannot be identified.
    #[error("the certificate must have exactly one URI name, which identifies its holder")]
    Nameless,
    /// The certificate's URI does not identify a valid holder.
    #[error(transparent)]
    Holder(#[from] HolderError),
}

impl Certificate {
    /// Parses a certificate in PEM.
    ///
    /// # Errors
    /// Fails if the input is not a certificate, or does not identify a holder.
    pub fn from_pem(pem: &[u8]) -> Result<Self, CertificateError> {
        let der = CertificateDer::from_pem_slice(pem);
        let der = der.map_err(|error| CertificateError::Malformed(error.to_string()))?;
        Self::from_der(&der)
    }

    /// Parses a certificate in DER.
    ///
    /// # Errors
    /// Fails if the input is not a certificate, or does not identify a holder.
    pub fn from_der(der: &[u8]) -> Result<Self, CertificateError> {
        let parsed = X509Certificate::from_der(der);
        let (_, certificate) =
            parsed.map_err(|error| CertificateError::Malformed(error.to_string()))?;
        let names = certificate.subject_alternative_name().ok().flatten();
        let names = names.iter().flat_map(|names| &names.value.general_names);
        let mut uris = names.filter_map(|name| match name {
            GeneralName::URI(uri) => Some(*uri),
            _ => None,
        });
        let (Some(uri), None) = (uris.next(), uris.next()) else {
            return Err(CertificateError::Nameless);
        };
        let at = |time: ASN1Time| {
            let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
            SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
        };
        let validity = certificate.validity();
        Ok(Self {
            holder: Holder::from_uri(uri)?,
            from: at(validity.not_before),
            until: at(validity.not_after),
            domain: domain_of(uri).to_owned(),
            key: certificate.public_key().subject_public_key.data.to_vec(),
        })
    }

    /// Returns the start and end of the validity period, in Unix seconds.
    pub fn unix_seconds(&self) -> [u64; 2] {
        [self.from, self.until].map(|time| {
            let since = time.duration_since(SystemTime::UNIX_EPOCH);
            since.unwrap_or_default().as_secs()
        })
    }

    /// Returns when the certificate should be renewed, which is halfway through its validity
    /// period.
    pub fn renew_at(&self) -> SystemTime {
        let life = self.until.duration_since(self.from).unwrap_or_default();
        self.from + life / 2
    }
}
