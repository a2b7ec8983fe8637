//! Manages the `--pki` directory, which holds the fleet's CA and this replica's certificate. The
//! files are reloaded periodically, so that they can be rotated without a restart.
//!
//! * `ca.pem`, `ca.key`: created at the first start, and shared by all replicas. The key belongs to
//!   one of the certificates in `ca.pem`. The other certificates there are trusted too.
//! * `voucher.pem`: a certificate with which the previous CA vouches for the current one.
//! * `cert.pem`, `key.pem`: used instead of `ca.key` by teams that run their own CA. cert-manager's
//!   `ca.crt`, `tls.crt` and `tls.key` also work.
//! * `revoked`: a copy of the revocations, in case the store loses them.
//!
//! An agent of an earlier release may have left its own `cert.pem` here. That file is ignored.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime},
};

use identity::{
    AUTHORITY, AUTHORITY_KEY, Authority, Certificate, Folder, FolderError, Holder, Own, Roots,
    SigningRequest, Use, VOUCHER, Validity, expiry::Expiry,
};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;

use crate::{
    state::{StateContext, shutdown::pause},
    store::{AccessRecord, codec},
};

/// The interval at which the PKI files are reloaded.
const CURRENT_EVERY: Duration = Duration::from_secs(5);

/// The name of the file in the PKI directory that holds a copy of the list of revoked credentials,
/// in case the store loses the list.
const REVOKED: &str = "revoked";

/// The host names in every control plane's certificate. Clients that verify the host name can use
/// these regardless of the replica's address.
const NAMES: [&str; 4] = ["control-plane.rampmeter", "localhost", "127.0.0.1", "::1"];

/// The `--pki` directory, and the certificates that were loaded from it.
pub struct Pki {
    folder: Folder,
    name: String,
    names: Vec<String>,
    current: watch::Sender<Arc<Current>>,
}

/// The certificates and keys that are currently loaded from the PKI directory.
pub struct Current {
    /// The trusted CAs.
    pub roots: Roots,
    /// The CA that signs new certificates, or `None` if its key is kept elsewhere.
    pub authority: Option<Authority>,
    /// The TLS acceptor for the gRPC port.
    pub tls: TlsAcceptor,
    /// The TLS acceptor for the HTTP port.
    pub pages: TlsAcceptor,
    /// This replica's own certificate.
    pub certificate: Certificate,
    /// This replica's certificate and private key, in PEM form.
    pub(crate) own: Own,
    files: Files,
    renew_at: SystemTime,
}

#[derive(Clone, PartialEq, Eq)]
struct Files {
    /// The names of the files in the PKI directory that hold the CA, the replica's certificate and
    /// its private key, in that order. They are chosen by [`Folder::names`].
    names: [&'static str; 3],
    authority: Option<String>,
    authority_key: Option<String>,
    certificate: Option<String>,
    key: Option<String>,
    voucher: Option<String>,
}

impl Files {
    fn read(folder: &Folder) -> Result<Self, FolderError> {
        let names @ [authority, certificate, key] = folder.names();
        let mut files = Self {
            names,
            authority: folder.read(authority)?,
            authority_key: folder.read(AUTHORITY_KEY)?,
            certificate: folder.read(certificate)?,
            key: folder.read(key)?,
            voucher: folder.read(VOUCHER)?,
        };
        // Ignore a certificate that an agent left in the PKI directory. This replica has the CA's
        // key, so it can issue a certificate for itself.
        if files.authority_key.is_some() && files.key.is_none() {
            files.certificate.take_if(|pem| is_of_agent(pem));
        }
        Ok(files)
    }

    fn are_missing(&self) -> bool {
        [
            &self.authority,
            &self.authority_key,
            &self.certificate,
            &self.key,
            &self.voucher,
        ]
        .into_iter()
        .all(Option::is_none)
    }

    fn expiry(&self, folder: &Folder) -> Option<Expiry> {
        Expiry::of_chain(
            &folder.path(self.names[1]),
            self.certificate.as_ref()?.as_bytes(),
        )
    }
}

fn is_of_agent(pem: &str) -> bool {
    let certificate = Certificate::from_pem(pem.as_bytes());
    certificate.is_ok_and(|certificate| matches!(certificate.holder, Holder::Agent { .. }))
}

impl Pki {
    /// Opens the PKI directory for the replica `name`, which clients reach at the host names in
    /// `names`. Creates a CA if the directory has no PKI files.
    pub(super) fn open(dir: &Path, name: &str, names: &[String]) -> Result<Self, String> {
        let open = || {
            let folder = Folder::open(dir)?;
            // Lock the directory, because replicas that share it may start at the same time.
            let lock = folder.lock()?;
            let mut files = Files::read(&folder)?;
            if files.are_missing() {
                create(&folder)?;
                files = Files::read(&folder)?;
            }
            drop(lock);
            Ok((folder, files))
        };
        let (folder, files) = open().map_err(|error: Failed| format!("--pki: {error}"))?;
        let own = folder.path(files.names[1]);
        if files.certificate.is_none() && own.exists() {
            tracing::warn!(
                "--pki: ignoring {}, which is an agent's certificate. Give that agent another --state-dir",
                own.display()
            );
        }
        let host = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let all = names
            .iter()
            .map(String::as_str)
            .chain([host.trim()])
            .chain(NAMES);
        let mut names: Vec<_> = all.filter(|n| !n.is_empty()).map(str::to_owned).collect();
        names.sort_unstable();
        names.dedup();
        let current = Current::of(files, name, &names);
        let current = current.map_err(|error| format!("--pki {}: {error}", dir.display()))?;
        Ok(Self {
            folder,
            name: name.to_owned(),
            names,
            current: watch::Sender::new(Arc::new(current)),
        })
    }

    /// Checks that a PKI directory has all required files, without creating any.
    pub(crate) fn check_filled(dir: &Path) -> Result<(), String> {
        let files = Files::read(&Folder::at(dir)).map_err(|error| error.to_string())?;
        Current::of(files, "check", &[]).map(drop)
    }

    /// Returns whether the certificate in `dir` has expired or is not valid yet.
    pub(crate) fn awaits_renewal(dir: &Path) -> bool {
        let folder = Folder::at(dir);
        let expiry = Files::read(&folder)
            .ok()
            .and_then(|files| files.expiry(&folder));
        expiry.is_some_and(|expiry| expiry.check().is_err())
    }

    /// Returns the expiry times of the loaded CA file and certificate file, for export as metrics.
    pub(super) fn expiries(&self) -> impl Iterator<Item = Expiry> {
        let current = self.current();
        let file = self.folder.path(current.files.names[0]);
        let authorities = Expiry::of_authorities(&file, current.roots.pem().as_bytes());
        authorities
            .into_iter()
            .chain(current.files.expiry(&self.folder))
    }

    /// Returns the currently loaded certificates and keys.
    pub fn current(&self) -> Arc<Current> {
        self.current.borrow().clone()
    }

    /// Returns a receiver that is notified whenever the certificates are reloaded.
    pub fn changes(&self) -> watch::Receiver<Arc<Current>> {
        self.current.subscribe()
    }

    /// Reloads the PKI files when they change, and renews this replica's certificate. Runs until
    /// shutdown.
    pub(crate) async fn keep_reloading(&self, ctx: &StateContext) {
        let mut failed = None;
        while pause(ctx, CURRENT_EVERY).await {
            match self.renew() {
                Ok(()) => failed = None,
                Err(error) => {
                    if failed.as_ref() != Some(&error) {
                        tracing::error!(
                            "--pki: {error}; continuing with the previous certificates"
                        );
                    }
                    failed = Some(error);
                }
            }
        }
    }

    fn renew(&self) -> Result<(), String> {
        let files = Files::read(&self.folder).map_err(|error| error.to_string())?;
        let current = self.current();
        if files == current.files && SystemTime::now() < current.renew_at {
            return Ok(());
        }
        let next = Current::of(files, &self.name, &self.names)?;
        tracing::info!(
            authorities = next.roots.fingerprints(),
            "loaded new certificates"
        );
        self.current.send_replace(Arc::new(next));
        Ok(())
    }

    /// Returns the age of the fleet's CA, or `None` if an external CA is in use.
    pub(crate) fn age(&self) -> Option<Duration> {
        let roots = &self.current().roots;
        let expiry = Expiry::of_authorities(&self.folder.path(AUTHORITY), roots.pem().as_bytes())?;
        (!roots.has_external()).then(|| expiry.age())
    }

    /// Returns whether the PKI directory is writable, so that [`Self::keep`] can save the list of
    /// revoked credentials there.
    pub(super) fn is_writable(&self) -> bool {
        // Test the directory by writing and removing a file. Give the file a unique name, because
        // several replicas may share the directory.
        let probe = format!(".probe-{}", uuid::Uuid::new_v4());
        self.folder
            .write(&probe, "")
            .and_then(|()| self.folder.remove(&probe))
            .is_ok()
    }

    /// Reads the revocations that were saved in the PKI directory before the last shutdown.
    pub(super) fn kept(&self) -> AccessRecord {
        let read = self
            .folder
            .read_bytes(REVOKED)
            .map_err(|error| error.to_string());
        let kept = read.and_then(|bytes| {
            let decoded = bytes.as_deref().map(codec::decode_access).transpose();
            decoded.map_err(|error| error.to_string())
        });
        kept.unwrap_or_else(|error| {
            tracing::warn!("--pki: ignoring the saved revocations, which cannot be read: {error}");
            None
        })
        .unwrap_or_default()
    }

    /// Saves the list of revoked credentials in the PKI directory, in case the store loses the
    /// list.
    ///
    /// # Errors
    ///
    /// Fails if the directory is not writable, for example because it is a mounted secret.
    pub fn keep(&self, record: &AccessRecord) -> Result<(), FolderError> {
        self.folder.write(REVOKED, codec::encode_access(record))
    }
}

type Failed = Box<dyn std::error::Error + Send + Sync>;

fn create(folder: &Folder) -> Result<(), Failed> {
    let (authority, key) = Authority::create(SystemTime::now())?;
    folder.write(AUTHORITY_KEY, key)?;
    folder.write(AUTHORITY, authority.pem())?;
    tracing::info!(
        folder = %folder.path("").display(), authority = authority.public().fingerprint(),
        "created the fleet's CA: back it up, and share it with the other control plane replicas"
    );
    Ok(())
}

impl Current {
    /// Returns the fingerprint of the CA that signs the fleet's certificates. If this replica does
    /// not have a CA's private key, the first trusted CA is used.
    pub fn authority(&self) -> String {
        match &self.authority {
            Some(authority) => authority.public().fingerprint(),
            None => self.roots.authorities()[0].fingerprint(),
        }
    }

    fn of(files: Files, name: &str, names: &[String]) -> Result<Self, String> {
        let now = SystemTime::now();
        let text = |error: &dyn std::fmt::Display| error.to_string();
        let [authority_file, certificate_file, key_file] = files.names;
        let missing = |file: &str| format!("{file} is missing");
        let pem = files
            .authority
            .as_deref()
            .ok_or_else(|| missing(authority_file))?;
        let roots = Roots::from_pem(pem).map_err(|e| text(&e))?;
        let key = files.authority_key.as_deref();
        let authority = key.map(|key| Authority::open(pem, key)).transpose();
        let authority = match authority {
            // Ignore the unusable CA key, because it is a leftover: a control plane once created
            // its own CA in this directory, and an external issuer later wrote its files there.
            Err(error) if files.certificate.is_some() && roots.has_external() => {
                tracing::warn!("--pki: ignoring {AUTHORITY_KEY}: {error}");
                None
            }
            authority => authority.map_err(|e| text(&e))?,
        };
        let mut own = match (&files.certificate, &files.key, &authority) {
            (Some(certificate), ..) if is_of_agent(certificate) => {
                return Err(format!(
                    "{certificate_file} is an agent's certificate, but a control plane's URI is \
                     spiffe://DOMAIN/control-plane/NAME. If an agent uses this directory, give it another \
                     --state-dir, and restore the control plane's files from another control plane or a backup"
                ));
            }
            (Some(certificate), Some(key), _) => Own {
                certificate: certificate.clone(),
                key: key.clone(),
            },
            (None, None, Some(authority)) => {
                let request = SigningRequest::new().map_err(|e| text(&e))?;
                let holder = Holder::Replica(name.to_owned());
                let term = Validity::of_machine(now);
                let signed = authority.certify(&request.pem, &holder, names, term);
                Own {
                    certificate: signed.map_err(|e| text(&e))?,
                    key: request.key,
                }
            }
            (None, ..) => return Err(missing(certificate_file)),
            (_, None, _) => return Err(missing(key_file)),
        };
        let certificate = check(certificate_file, &own, &roots, now)?;
        own.certificate
            .push_str(files.voucher.as_deref().unwrap_or_default());
        let tls = |protocol| {
            let tls = identity::server(&roots, &own, protocol).map_err(|e| text(&e))?;
            Ok::<_, String>(TlsAcceptor::from(tls))
        };
        Ok(Self {
            tls: tls("h2")?,
            pages: tls("http/1.1")?,
            roots: roots.within(&certificate.domain),
            authority,
            renew_at: match files.certificate {
                // The certificate was loaded from a file, so renewing it is the job of its external
                // issuer. Put our own renewal far in the future.
                Some(_) => now + Duration::from_hours(24 * 365),
                None => certificate.renew_at(),
            },
            certificate,
            own,
            files,
        })
    }
}

/// Checks that `own`, this replica's certificate, is valid and was issued to a control plane.
/// Agents would reject a replica that presented any other certificate.
fn check(file: &str, own: &Own, roots: &Roots, now: SystemTime) -> Result<Certificate, String> {
    let chain = CertificateDer::pem_slice_iter(own.certificate.as_bytes());
    let chain: Vec<_> = chain.filter_map(Result::ok).collect();
    let checked = roots.check(&chain, Use::Server, now);
    let certificate = checked.map_err(|why| format!("{file}: {why}"))?;
    match &certificate.holder {
        Holder::Replica(_) => Ok(certificate),
        other => Err(format!(
            "{file} was issued to {}, but a control plane's certificate needs the URI \
             spiffe://DOMAIN/control-plane/NAME",
            other.in_words()
        )),
    }
}

#[cfg(test)]
mod tests {
    use fleet_rules::{AgentId, PopId};
    use identity::CERTIFICATE;

    use super::*;

    #[test]
    fn an_agents_certificate_in_the_folder_is_ignored_or_explained() {
        let dir = tempfile::tempdir().unwrap();
        let running = Pki::open(dir.path(), "a", &[]).unwrap();
        let current = running.current();
        let request = SigningRequest::new().unwrap();
        let agent = Holder::Agent {
            pop: PopId::new("fra1").unwrap(),
            agent: AgentId::new("edge").unwrap(),
        };
        let authority = current.authority.as_ref().unwrap();
        let term = Validity::of_machine(SystemTime::now());
        let certificate = authority.certify(&request.pem, &agent, &[], term).unwrap();
        running
            .folder
            .write(CERTIFICATE, certificate + &request.key)
            .unwrap();

        assert_eq!(running.renew(), Ok(()));
        let restarted = Pki::open(dir.path(), "a", &[]).unwrap().current();
        assert_eq!(
            restarted.certificate.holder,
            Holder::Replica("a".to_owned())
        );
        assert_eq!(restarted.authority(), current.authority());

        running.folder.remove(AUTHORITY_KEY).unwrap();
        let error = Pki::open(dir.path(), "a", &[]).err().unwrap();
        assert!(error.contains("another --state-dir"), "{error}");
    }
}
