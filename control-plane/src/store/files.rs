//! Loads the TLS files given by `--store-ca`, `--store-cert` and `--store-key`, and detects changes
//! so that certificates can be rotated without a restart.

use std::path::{Path, PathBuf};

use identity::expiry::{Expiry, check_replacement};
use parking_lot::{Mutex, MutexGuard};

use super::StoreTls;

/// The paths of the TLS files for the store connection, and the contents currently in use.
pub(crate) struct StoreFiles {
    authority: Option<PathBuf>,
    /// The paths of the client certificate and its private key.
    client: Option<(PathBuf, PathBuf)>,
    in_use: Mutex<StoreTls>,
}

impl StoreFiles {
    pub(crate) fn open(
        authority: Option<PathBuf>,
        client: Option<(PathBuf, PathBuf)>,
    ) -> Result<Self, String> {
        let files = Self {
            authority,
            client,
            in_use: Mutex::default(),
        };
        *files.in_use() = files.read()?;
        Ok(files)
    }

    pub(crate) fn in_use(&self) -> MutexGuard<'_, StoreTls> {
        self.in_use.lock()
    }

    /// Rereads the TLS files and returns their new contents, or `None` if they have not changed.
    pub(super) fn changed(&self) -> Result<Option<StoreTls>, String> {
        let next = self.read()?;
        let in_use = self.in_use().clone();
        if next.authority == in_use.authority && next.client == in_use.client {
            return Ok(None);
        }
        check_replacement(&self.expiries_of(&in_use), &self.expiries_of(&next))?;
        Ok(Some(next))
    }

    pub(crate) fn expiries(&self) -> Vec<Expiry> {
        self.expiries_of(&self.in_use())
    }

    fn expiries_of(&self, tls: &StoreTls) -> Vec<Expiry> {
        let authority = self.authority.as_ref().zip(tls.authority.as_ref());
        let authority = authority.and_then(|(file, pem)| Expiry::of_authorities(file, pem));
        let client = self.client.as_ref().zip(tls.client.as_ref());
        let client = client.and_then(|((file, _), (pem, _))| Expiry::of_chain(file, pem));
        authority.into_iter().chain(client).collect()
    }

    fn read(&self) -> Result<StoreTls, String> {
        let read = |flag: &str, file: &Path| {
            bounded_files::read_argument(file, bounded_files::MAX_PEM_BYTES)
                .map_err(|error| format!("{flag} {}: {error}", file.display()))
        };
        let mut tls = StoreTls::default();
        if let Some((certificate, key)) = &self.client {
            tls.client = Some((
                read("--store-cert", certificate)?,
                read("--store-key", key)?,
            ));
        }
        if let Some(file) = &self.authority {
            tls.authority = Some(read("--store-ca", file)?);
        }
        Ok(tls)
    }
}
