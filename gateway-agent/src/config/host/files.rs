//! Takes a snapshot of the host file and all the files that it refers to, so that they are compared
//! and loaded as one consistent set.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
};

use fleet_config::HostConfig;
use identity::expiry::{Expiry, check_replacement};

/// The maximum size of the host file, and of each file that it refers to, in bytes.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The contents of the host file and of the certificate and key files that it refers to, keyed by
/// path. An unreadable file is stored as its error message.
#[derive(Default, Hash)]
pub(super) struct Files(BTreeMap<PathBuf, Result<Vec<u8>, String>>);

/// Prints only the paths, because the contents include private keys.
impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Files {
    /// Reads the host file and all files that either it or the `running` configuration refers to.
    pub(super) fn read(path: &Path, running: &HostConfig) -> Self {
        let mut files = Self::default();
        files.0.insert(path.to_owned(), read_host_file(path));
        // Parse errors are ignored here, and reported when the host file is loaded.
        files.add_named_by(&files.config(path).unwrap_or_default());
        files.add_named_by(running);
        files
    }

    /// Returns the validity periods of the certificates that `config` refers to.
    pub(super) fn expiries(&self, config: &HostConfig) -> Vec<Expiry> {
        let mut all = Vec::new();
        for tls in config.listeners.iter().filter_map(|l| l.tls.as_ref()) {
            let own = tls.certificates.iter().map(|pair| &pair.cert_file);
            all.extend(own.filter_map(|file| Expiry::of_chain(file, self.bytes(file).ok()?)));
            all.extend(
                tls.client_ca_file
                    .iter()
                    .filter_map(|file| Expiry::of_authorities(file, self.bytes(file).ok()?)),
            );
        }
        all
    }

    /// Returns, for each certificate that the host file refers to, whether it is valid now. This is
    /// part of detecting changes, because a certificate can expire or become valid while the files
    /// stay the same.
    pub(super) fn validity(&self, path: &Path) -> Vec<bool> {
        let expiries = self.expiries(&self.config(path).unwrap_or_default());
        expiries
            .iter()
            .map(|expiry| expiry.check().is_ok())
            .collect()
    }

    /// Undoes certificate changes that would install an expired or not yet valid certificate. Each
    /// such certificate and its key are replaced with the versions from `in_use`, so that one bad
    /// renewal does not block the other renewals. Returns an error message for each rejected
    /// certificate.
    pub(super) fn keep_valid(&mut self, in_use: &Self, running: &HostConfig) -> Vec<String> {
        let before = in_use.expiries(running);
        let mut refused = Vec::new();
        for new in self.expiries(running) {
            let Err(why) = check_replacement(&before, std::slice::from_ref(&new)) else {
                continue;
            };
            refused.push(why);
            let pairs = running
                .listeners
                .iter()
                .flat_map(|l| &l.tls)
                .flat_map(|tls| &tls.certificates);
            let keys = pairs
                .filter(|pair| pair.cert_file == new.file())
                .map(|pair| &*pair.key_file);
            for file in keys.chain([new.file()]) {
                self.0
                    .insert(file.to_owned(), in_use.bytes(file).map(Vec::from));
            }
        }
        refused
    }

    fn add_named_by(&mut self, config: &HostConfig) {
        if let Some(path) = &config.gateway_secret_file {
            self.add(path);
        }
        for tls in config.listeners.iter().filter_map(|l| l.tls.as_ref()) {
            for pair in &tls.certificates {
                self.add(&pair.cert_file);
                self.add(&pair.key_file);
            }
            if let Some(path) = &tls.client_ca_file {
                self.add(path);
            }
        }
    }

    fn add(&mut self, path: &Path) {
        if !self.0.contains_key(path) {
            let read = bounded_files::read(path, MAX_FILE_BYTES);
            self.0
                .insert(path.to_owned(), read.map_err(|error| error.to_string()));
        }
    }

    pub(super) fn bytes(&self, path: &Path) -> Result<&[u8], String> {
        match self.0.get(path) {
            Some(Ok(bytes)) => Ok(bytes),
            Some(Err(error)) => Err(format!("{} cannot be read: {error}", path.display())),
            None => Err(format!("{} was not read", path.display())),
        }
    }

    pub(super) fn config(&self, path: &Path) -> Result<HostConfig, String> {
        HostConfig::parse(&self.text(path)?, &path.display().to_string())
            .map_err(|errors| errors.to_string())
    }

    pub(super) fn text(&self, path: &Path) -> Result<String, String> {
        let text = fleet_config::decode(self.bytes(path)?);
        text.map_err(|error| format!("{}: {error}", path.display()))
    }
}

/// Reads the host file. Its path comes from the command line, and may be a special file such as
/// `/dev/null`.
fn read_host_file(path: &Path) -> Result<Vec<u8>, String> {
    bounded_files::read_argument(path, MAX_FILE_BYTES).map_err(|error| error.to_string())
}
