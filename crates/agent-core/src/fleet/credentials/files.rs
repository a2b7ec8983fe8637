//! Reads the files that hold the agent's certificate and the fleet's CA certificates.

use std::time::SystemTime;

use identity::{
    Certificate, Folder, Own, Roots, Trust,
    expiry::{Expiry, check_replacement},
};
use rustls::pki_types::{CertificateDer, pem::PemObject};

/// The parsed contents of the agent's certificate and CA files.
#[derive(Clone)]
pub(super) struct Files {
    pub(super) roots: Roots,
    pub(super) own: Own,
    pub(super) certificate: Certificate,
    pub(super) expiries: Vec<Expiry>,
    /// Whether the agent's certificate was signed by the CA that currently issues certificates. If
    /// `false`, the certificate is due for renewal.
    is_current: bool,
}

impl Files {
    pub(super) fn read(folder: &Folder) -> Result<Self, String> {
        let read = |name: &str| {
            let text = folder.read(name).map_err(|error| error.to_string())?;
            text.ok_or_else(|| format!("{} is missing", folder.path(name).display()))
        };
        let [authority_file, file, key_file] = folder.names();
        let certificate = read(file)?;
        let key = read(key_file).unwrap_or_else(|_| certificate.clone());
        let roots = Roots::from_pem(&read(authority_file)?).map_err(|error| error.to_string())?;
        let der = CertificateDer::from_pem_slice(certificate.as_bytes());
        let der = der.map_err(|error| format!("{file}: {error}"))?;
        let read = Certificate::from_der(&der).map_err(|error| format!("{file}: {error}"))?;
        let expiries = [
            Expiry::of_authorities(&folder.path(authority_file), roots.pem().as_bytes()),
            Expiry::of_chain(&folder.path(file), certificate.as_bytes()),
        ];
        Ok(Self {
            expiries: expiries.into_iter().flatten().collect(),
            is_current: roots.first_signed(&der),
            own: Own { certificate, key },
            roots: roots.within(&read.domain),
            certificate: read,
        })
    }

    pub(super) fn is_due(&self, now: SystemTime) -> bool {
        !self.is_current || now >= self.certificate.renew_at()
    }
}

/// Keeps the last valid certificate files of an agent that uses an external CA, so that a broken
/// replacement does not take effect.
#[derive(Default)]
pub(super) struct InUse {
    files: Option<Files>,
    /// The last logged reason for rejecting new certificate files. It is kept so that the same
    /// error is not logged repeatedly.
    refused: Option<String>,
}

impl InUse {
    /// Switches to the newly read certificate files, unless they are broken or outside their
    /// validity period. Returns the files that are in use afterwards.
    pub(super) fn replace(&mut self, read: Result<Files, String>) -> Result<Files, String> {
        let Some(in_use) = &mut self.files else {
            return read.inspect(|files| self.files = Some(files.clone()));
        };
        let usable = read.and_then(|next| {
            check_replacement(&in_use.expiries, &next.expiries)?;
            let pair = identity::client(Trust::Roots(next.roots.clone()), Some(&next.own));
            pair.map(|_| next).map_err(|error| error.to_string())
        });
        let refused = usable.map(|next| *in_use = next).err();
        if let Some(why) = refused.as_ref().filter(|_| refused != self.refused) {
            tracing::error!("--pki: {why}; continuing with the previous certificate files");
        }
        self.refused = refused;
        Ok(in_use.clone())
    }
}
