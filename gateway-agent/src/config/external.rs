//! Loads the external resources that the fleet file refers to: header values stored in files, JWT
//! keys and CA certificates.
//!
//! All cores share these resources. If one is missing on a host, the agent reports the problem and
//! rejects only the requests that need it.

use std::{
    collections::BTreeMap,
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use arc_swap::ArcSwapOption;
use fleet_config::{ForwardAuth, Jwt, model::Fleet};
use http::HeaderValue;
use identity::jwt::{KeySource, Keys};
use network::fetch::Authorities;
use parking_lot::Mutex;

/// The resources outside the fleet file that one configuration refers to: header values stored in
/// files, JWT keys and CA certificates.
#[derive(Debug, Clone, Default)]
pub(crate) struct External {
    values: BTreeMap<PathBuf, Arc<FileValue<HeaderValue>>>,
    /// The trusted CAs, keyed by `ca_file`. The key `None` stands for the system's CAs.
    authorities: BTreeMap<Option<PathBuf>, Arc<FileValue<Authorities>>>,
    /// The JWT verification keys, keyed by their source and `ca_file`.
    keys: BTreeMap<(KeySource, Option<PathBuf>), Arc<Keys>>,
}

impl External {
    /// Loads the header values, JWT keys and CA certificates that the new configuration `fleet`
    /// refers to. Those already loaded in `self` are reused instead of being read again.
    pub(crate) fn next(&self, fleet: &Fleet) -> Self {
        let mut next = Self::default();
        for path in fleet.value_files() {
            let file = path.clone();
            let new = || FileValue::new(move || header_value(&file));
            next.values
                .insert(path.clone(), self.value(path).unwrap_or_else(new));
        }
        for access in fleet.filters().flat_map(|filters| &filters.access) {
            if let Some(auth) = access.forward_auth.as_ref().filter(|auth| speaks_tls(auth)) {
                let file = auth.ca_file.clone();
                let new = || FileValue::new(move || Authorities::read(file.as_deref()));
                let entry = next.authorities.entry(auth.ca_file.clone());
                entry.or_insert_with(|| self.authorities(auth).unwrap_or_else(new));
            }
            if let Some(jwt) = &access.jwt {
                let entry = next.keys.entry(key_source(jwt));
                entry.or_insert_with(|| self.keys(jwt).unwrap_or_else(|| new_keys(jwt)));
            }
        }
        next
    }

    pub(crate) fn value(&self, path: &Path) -> Option<Arc<FileValue<HeaderValue>>> {
        self.values.get(path).cloned()
    }

    /// Returns the CAs to trust for a `forward_auth` service, or `None` if it uses plain HTTP.
    pub(crate) fn authorities(&self, auth: &ForwardAuth) -> Option<Arc<FileValue<Authorities>>> {
        self.authorities
            .get(&auth.ca_file)
            .filter(|_| speaks_tls(auth))
            .cloned()
    }

    pub(crate) fn keys(&self, jwt: &Jwt) -> Option<Arc<Keys>> {
        self.keys.get(&key_source(jwt)).cloned()
    }

    pub(crate) fn all_keys(&self) -> impl Iterator<Item = &Arc<Keys>> {
        self.keys.values()
    }

    /// Reloads the header value files and the CA files. This function blocks on file I/O.
    pub(crate) fn reread(&self) {
        self.values.values().for_each(|file| file.read());
        let of_files = self.authorities.iter().filter(|(file, _)| file.is_some());
        of_files.for_each(|(_, file)| file.read());
    }

    /// Returns an error message for each header value file, CA file or JWT key source that
    /// currently cannot be read.
    pub(crate) fn problems(&self) -> impl Iterator<Item = String> {
        let values = self.values.values().filter_map(|file| file.problem());
        let authorities = self.authorities.values().filter_map(|file| file.problem());
        values
            .chain(authorities)
            .chain(self.all_keys().filter_map(|keys| keys.problem()))
    }
}

fn header_value(path: &Path) -> Result<HeaderValue, String> {
    let value = HeaderValue::try_from(fleet_config::read_value(path)?);
    let mut value = value.map_err(|error| format!("{}: {error}", path.display()))?;
    value.set_sensitive(true);
    Ok(value)
}

fn speaks_tls(auth: &ForwardAuth) -> bool {
    auth.url.starts_with("https:")
}

fn key_source(jwt: &Jwt) -> (KeySource, Option<PathBuf>) {
    let source = match (&jwt.jwks_file, &jwt.jwks_url) {
        (Some(file), _) => KeySource::File(file.clone()),
        (None, Some(url)) => KeySource::Url(url.clone()),
        (None, None) => KeySource::Issuer(jwt.issuer[0].clone()),
    };
    (source, jwt.ca_file.clone())
}

fn new_keys(jwt: &Jwt) -> Arc<Keys> {
    let (source, ca_file) = key_source(jwt);
    let mut keys = Keys::new(source);
    keys.ca_file = ca_file;
    keys.hint = |error| {
        if error.contains("UnknownIssuer") {
            "; set access.jwt.ca_file to the CA that signed its certificate"
        } else {
            ""
        }
    };
    Arc::new(keys)
}

/// A value loaded from a file that is reread from time to time. If a read fails, the last valid
/// value stays in use.
pub(crate) struct FileValue<T> {
    load: Box<dyn Fn() -> Result<T, String> + Send + Sync>,
    value: ArcSwapOption<T>,
    /// The error from the latest read of the file, if that read failed. Requests never take this
    /// lock, so it cannot delay them.
    problem: Mutex<Option<String>>,
}

/// Leaves the file's content out of the debug output, because it may be a secret.
impl<T> fmt::Debug for FileValue<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("FileValue").finish_non_exhaustive()
    }
}

impl<T: PartialEq> FileValue<T> {
    fn new(load: impl Fn() -> Result<T, String> + Send + Sync + 'static) -> Arc<Self> {
        let file = Self {
            load: Box::new(load),
            value: ArcSwapOption::empty(),
            problem: Mutex::default(),
        };
        file.read();
        Arc::new(file)
    }

    pub(crate) fn is_read(&self) -> bool {
        self.value.load().is_some()
    }

    pub(crate) fn get(&self) -> Option<Arc<T>> {
        self.value.load_full()
    }

    pub(crate) fn with<R>(&self, read: impl FnOnce(&T) -> R) -> Option<R> {
        self.value.load().as_deref().map(read)
    }

    fn problem(&self) -> Option<String> {
        self.problem.lock().clone()
    }

    fn read(&self) {
        let problem = (self.load)().map(|new| {
            if self.with(|old| *old == new) != Some(true) {
                self.value.store(Some(Arc::new(new)));
            }
        });
        let problem = problem.err();
        let mut known = self.problem.lock();
        if let Some(why) = problem.as_ref().filter(|_| *known != problem) {
            if self.is_read() {
                tracing::error!("{why}; keeping the previous content");
            } else {
                tracing::error!("{why}; requests that need this file are rejected with 503");
            }
        }
        *known = problem;
    }
}
