//! Verifies JSON Web Tokens from external issuers, for logins at the control plane and for `access`
//! rules at agents. An issuer's public keys are reloaded periodically, and whenever a token names
//! an unknown key.

mod key;
mod signatures;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use network::fetch::Client;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    sync::{Notify, Semaphore},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use self::key::Key;

pub use self::key::{Expected, TokenFault};

/// How often a token issuer's public keys are fetched again from their URL after a successful load.
const READ_EVERY: Duration = Duration::from_mins(10);

/// The interval between reloads of a token issuer's public keys after a load has failed. Keys from
/// a file are always reloaded at this interval.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// The minimum time between two reloads of a token issuer's public keys. The limit is needed
/// because anyone can trigger a reload by presenting a token with an unknown key.
const PAUSE: Duration = Duration::from_secs(2);

/// How long a request waits for the issuer's public keys to be reloaded when its token names an
/// unknown key.
const WAIT: Duration = Duration::from_secs(5);

/// The maximum size of a key file, in bytes.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The `Accept` header for fetching keys. `application/jwk-set+json` must be listed, because
/// Kubernetes serves its keys only as that type.
const ACCEPT: &str = "application/jwk-set+json, application/json";

/// Where an issuer's public keys are loaded from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeySource {
    /// An issuer's URL, from which the keys are located by OpenID Connect Discovery.
    Issuer(String),
    /// The URL of a JWKS document.
    Url(String),
    /// A file that contains a JWKS document, or public keys in PEM.
    File(PathBuf),
}

impl fmt::Display for KeySource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Issuer(url) | Self::Url(url) => f.write_str(without_query(url)),
            Self::File(path) => path.display().fmt(f),
        }
    }
}

/// Limits how many key sources a process fetches at a time. Each fetch needs a file descriptor, and
/// many sources may hang at once.
static READS: Semaphore = Semaphore::const_new(16);

/// The next number to assign as a [`Keys::version`]. The counter is global, so that no two key sets
/// ever have the same version.
static VERSIONS: AtomicU64 = AtomicU64::new(1);

/// The public keys of one token issuer.
pub struct Keys {
    source: KeySource,
    /// A file of CA certificates to trust, in addition to the system's CAs, when fetching the
    /// issuer's keys over HTTPS.
    pub ca_file: Option<PathBuf>,
    /// A file with the bearer token that the issuer requires for fetching its keys.
    pub token_file: Option<PathBuf>,
    /// A function that takes the error message of a failed key load, and returns advice to append
    /// to that message.
    pub hint: fn(&str) -> &'static str,
    /// The issuer's public keys from the last successful load. A failed load leaves them in place.
    keys: ArcSwap<Vec<Key>>,
    version: AtomicU64,
    state: Mutex<State>,
    wanted: Notify,
    read_ended: Notify,
}

#[derive(Default)]
struct State {
    /// The number of times that loading the issuer's keys has started. `ended` counts the loads
    /// that have finished.
    begun: u64,
    ended: u64,
    /// The error message from the last load of the issuer's keys, or `None` if that load succeeded.
    problem: Option<String>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys of {}", self.source)
    }
}

impl Keys {
    /// Creates the set of public keys for `source`. Keys in a file are read immediately. Keys at a
    /// URL are not fetched yet, so the caller must run [`keep_current`](Self::keep_current).
    pub fn new(source: KeySource) -> Self {
        signatures::install();
        let keys = Self {
            source,
            ca_file: None,
            token_file: None,
            hint: |_| "",
            keys: ArcSwap::default(),
            version: AtomicU64::new(0),
            state: Mutex::default(),
            wanted: Notify::new(),
            read_ended: Notify::new(),
        };
        if let KeySource::File(path) = &keys.source {
            keys.state.lock().begun += 1;
            keys.finish(read_file(path));
        }
        keys
    }

    /// Verifies a token for this issuer and audience, and returns its claims. `leeway` is the
    /// tolerated clock skew.
    ///
    /// # Errors
    /// Fails if the token is not valid.
    pub fn verify(
        &self,
        token: &str,
        issuer: &str,
        audience: &str,
        leeway: Duration,
    ) -> Result<Value, TokenFault> {
        self.check(token, &Expected::new(issuer, audience, leeway))
    }

    /// Verifies a token against the `expected` issuers and audiences, and returns its claims.
    ///
    /// # Errors
    /// Fails if the token is not valid.
    pub fn check(&self, token: &str, expected: &Expected) -> Result<Value, TokenFault> {
        key::verify(&self.keys.load(), token, expected)
    }

    /// Returns a number that changes after each load of the keys, so that callers can detect a
    /// reload. No other key set in the process has the same number.
    pub fn version(&self) -> u64 {
        self.version.load(Acquire)
    }

    /// Returns whether no keys have been loaded.
    pub fn is_empty(&self) -> bool {
        self.keys.load().is_empty()
    }

    /// Returns whether the last attempt to load the issuer's keys succeeded.
    pub fn are_current(&self) -> bool {
        let state = self.state.lock();
        state.ended > 0 && state.problem.is_none()
    }

    /// Returns why the last load of the issuer's keys failed, prefixed with their URL or path.
    /// Returns `None` if the load succeeded.
    pub fn problem(&self) -> Option<String> {
        self.state.lock().problem.clone()
    }

    /// Requests a reload of the keys, and waits a limited time for it to finish.
    pub async fn refresh(&self) {
        let begun = self.state.lock().begun;
        self.wanted.notify_one();
        let read = async {
            loop {
                let ended = self.read_ended.notified();
                if self.state.lock().ended > begun {
                    return;
                }
                ended.await;
            }
        };
        // Ignore a timeout of the key reload, because the token can still be checked against the
        // keys that are already loaded.
        let _ = timeout(WAIT, read).await;
    }

    /// Reloads the keys periodically and on request. Never returns.
    pub async fn keep_current(&self) {
        loop {
            self.update().await;
            sleep(PAUSE).await;
            let every = if self.are_current() && !matches!(self.source, KeySource::File(_)) {
                READ_EVERY
            } else {
                RETRY_EVERY
            };
            tokio::select! {
                () = sleep(every.saturating_sub(PAUSE)) => {}
                () = self.wanted.notified() => {}
            }
        }
    }

    /// Loads the issuer's public keys once. If the load fails, the previous keys stay in use.
    pub async fn update(&self) {
        self.state.lock().begun += 1;
        self.finish(self.read().await);
    }

    fn finish(&self, read: Result<Vec<Key>, String>) {
        let mut state = self.state.lock();
        let source = &self.source;
        let problem = read.map(|keys| self.keys.store(Arc::new(keys))).err();
        self.version.store(VERSIONS.fetch_add(1, Relaxed), Release);
        let problem = problem.map(|why| format!("{source}: {why}{}", (self.hint)(&why)));
        match &problem {
            Some(why) if state.problem != problem => tracing::error!("{why}"),
            None if state.problem.is_some() => {
                tracing::info!("the keys from {source} can be loaded again");
            }
            _ => {}
        }
        state.problem = problem;
        state.ended += 1;
        self.read_ended.notify_waiters();
    }

    async fn read(&self) -> Result<Vec<Key>, String> {
        let (KeySource::Issuer(url) | KeySource::Url(url)) = &self.source else {
            let path = PathBuf::from(self.source.to_string());
            let read = spawn_blocking(move || read_file(&path)).await;
            return read.map_err(|error| error.to_string())?;
        };
        let _turn = READS.acquire().await;
        let ca_file = self.ca_file.clone();
        let client = spawn_blocking(move || Client::new(ca_file.as_deref())).await;
        let client = client.map_err(|error| error.to_string())??;
        let url = match self.source {
            KeySource::Issuer(_) => &self.discover(&client, url).await?,
            _ => url,
        };
        key::from_jwks(&self.json(&client, url).await?)
    }

    /// Finds the URL of an issuer's keys by OpenID Connect Discovery.
    async fn discover(&self, client: &Client, issuer: &str) -> Result<String, String> {
        let about = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let about = self.json(client, &about).await?;
        if about["issuer"] != issuer {
            return Err(format!("it calls itself {}", about["issuer"]));
        }
        let url = about["jwks_uri"]
            .as_str()
            .ok_or("the discovery document has no jwks_uri")?;
        Ok(url.to_owned())
    }

    async fn json(&self, client: &Client, url: &str) -> Result<Value, String> {
        let mut token = None;
        if let Some(file) = &self.token_file {
            let path = file.clone();
            let read = spawn_blocking(move || {
                bounded_files::read_to_string(&path, bounded_files::MAX_TOKEN_BYTES)
            });
            let read = read.await.map_err(|error| error.to_string())?;
            token = Some(read.map_err(|error| format!("{}: {error}", file.display()))?);
        }
        let read = client
            .get(url, ACCEPT, token.as_deref().map(str::trim))
            .await;
        let url = without_query(url);
        let bytes = read.map_err(|why| format!("{url}: {why}"))?;
        serde_json::from_slice(&bytes).map_err(|error| format!("{url}: {error}"))
    }
}

fn read_file(path: &Path) -> Result<Vec<Key>, String> {
    let read = bounded_files::read(path, MAX_FILE_BYTES);
    key::from_file(&read.map_err(|error| format!("the file cannot be read: {error}"))?)
}

/// Strips the query from a URL for use in messages, because the query may contain a secret.
fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(before, _)| before)
}
