//! The host file and all files that it names, read at one moment.

use std::{
    collections::BTreeMap,
    fmt, fs,
    path::{Path, PathBuf},
};

use fleet_config::{HostConfig, HostOptions};
use identity::expiry::{Expiry, check_replacement};

/// Largest file that is read.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// Their bytes, or why they cannot be read.
#[derive(Default, Hash)]
pub(super) struct Files(BTreeMap<PathBuf, Result<Vec<u8>, String>>);

/// The private keys stay out.
impl fmt::Debug for Files {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

impl Files {
    /// Reads the host file and all files named by it or by the running configuration.
    pub(super) fn read(path: &Path, running: &HostConfig) -> Self {
        let mut files = Self::default();
        files.0.insert(path.to_owned(), read_host_file(path));
        // Errors are reported by loading.
        files.add_named_by(&files.config(path).unwrap_or_default());
        files.add_named_by(running);
        files
    }

    /// Of the certificates that `config` names.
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

    /// Which certificates of the host file are valid now. That changes while the files do not.
    pub(super) fn validity(&self, path: &Path) -> Vec<bool> {
        let expiries = self.expiries(&self.config(path).unwrap_or_default());
        expiries
            .iter()
            .map(|expiry| expiry.check().is_ok())
            .collect()
    }

    /// Goes back to the certificate `in_use`, with its key, wherever the new one is not valid now.
    /// So one bad renewal holds up no other. Returns what is wrong with each.
    pub(super) fn keep_valid(&mut self, in_use: &Self, running: &HostConfig) -> Vec<String> {
        let (before, mut refused) = (in_use.expiries(running), Vec::new());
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
            let read = small_file::read(path, MAX_FILE_BYTES);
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
        self.parse(path).map(|(config, _)| config)
    }

    /// The other settings of a valid host file.
    pub(super) fn options(&self, path: &Path) -> HostOptions {
        self.parse(path).unwrap_or_default().1
    }

    fn parse(&self, path: &Path) -> Result<(HostConfig, HostOptions), String> {
        let named = path.display().to_string();
        let text = fleet_config::decode(self.bytes(path)?.to_vec());
        let text = text.map_err(|error| format!("{named}: {error}"))?;
        HostConfig::parse_with_options(&text, &named).map_err(|errors| errors.to_string())
    }
}

/// The command line names this file, and may name a special one such as `/dev/null`.
fn read_host_file(path: &Path) -> Result<Vec<u8>, String> {
    let length = fs::metadata(path).map_err(|error| error.to_string())?.len();
    if length > MAX_FILE_BYTES {
        return Err(format!("its {length} bytes are more than {MAX_FILE_BYTES}"));
    }
    fs::read(path).map_err(|error| error.to_string())
}
