//! JSON Web Tokens of other issuers: reads their public keys, regularly and when a token has a new one, and checks
//! tokens by them. For logins at the control plane, and for `access` at agents.

mod key;
mod signatures;

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{
            AtomicU64,
            Ordering::{Acquire, Relaxed, Release},
        },
    },
    time::Duration,
};

use arc_swap::ArcSwap;
use network::fetch::Client;
use serde_json::Value;
use tokio::{
    sync::{Notify, Semaphore},
    task::spawn_blocking,
    time::{sleep, timeout},
};

use self::key::Key;
pub use self::key::{Expected, TokenFault};

/// How often the keys are read.
const READ_EVERY: Duration = Duration::from_mins(10);

/// The same after a failure, and from a file.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// Least time between two reads, as anybody can show a token with an unknown key.
const PAUSE: Duration = Duration::from_secs(2);

/// How long such a call waits for the keys.
const WAIT: Duration = Duration::from_secs(5);

/// Largest file of keys.
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Kubernetes serves its keys only as the first.
const ACCEPT: &str = "application/jwk-set+json, application/json";

/// Where keys are read.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum KeySource {
    /// Where this issuer says, by OpenID Connect Discovery.
    Issuer(String),
    /// A JWKS document.
    Url(String),
    /// A JWKS document, or public keys in PEM.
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

/// Sources that a process reads over the network at a time, however many hang. Each needs a descriptor.
static READS: Semaphore = Semaphore::const_new(16);

/// The next [`Keys::version`].
static VERSIONS: AtomicU64 = AtomicU64::new(1);

/// One issuer's keys.
pub struct Keys {
    source: KeySource,
    /// Authorities that are trusted beside the system's.
    pub ca_file: Option<PathBuf>,
    /// The bearer token that the issuer wants.
    pub token_file: Option<PathBuf>,
    /// Advice to append to an error.
    pub hint: fn(&str) -> &'static str,
    /// Those of the last read that succeeded.
    keys: ArcSwap<Vec<Key>>,
    version: AtomicU64,
    state: Mutex<State>,
    wanted: Notify,
    read_ended: Notify,
}

#[derive(Default)]
struct State {
    /// Reads that have begun, and ended.
    begun: u64,
    ended: u64,
    /// Why the last read failed.
    problem: Option<String>,
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "keys of {}", self.source)
    }
}

impl Keys {
    /// Reads a file at once; other sources need [`keep_current`](Self::keep_current).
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
            keys.state().begun += 1;
            keys.finish(read_file(path));
        }
        keys
    }

    /// The claims of a token for this audience. Its times may be off by `leeway`.
    ///
    /// # Errors
    /// It does not count.
    pub fn verify(
        &self,
        token: &str,
        issuer: &str,
        audience: &str,
        leeway: Duration,
    ) -> Result<Value, TokenFault> {
        self.check(token, &Expected::new(issuer, audience, leeway))
    }

    /// The claims of an expected token.
    ///
    /// # Errors
    /// It does not count.
    pub fn check(&self, token: &str, expected: &Expected) -> Result<Value, TokenFault> {
        key::verify(&self.keys.load(), token, expected)
    }

    /// Changes after each read of the keys, to a value that no other keys have.
    pub fn version(&self) -> u64 {
        self.version.load(Acquire)
    }

    /// Whether no key is known.
    pub fn is_empty(&self) -> bool {
        self.keys.load().is_empty()
    }

    /// Whether the last read succeeded.
    pub fn are_current(&self) -> bool {
        let state = self.state();
        state.ended > 0 && state.problem.is_none()
    }

    /// Why the last read failed, with its source.
    pub fn problem(&self) -> Option<String> {
        self.state().problem.clone()
    }

    /// Asks for a read, and waits a while for its end.
    pub async fn refresh(&self) {
        let begun = self.state().begun;
        self.wanted.notify_one();
        let read = async {
            loop {
                let ended = self.read_ended.notified();
                if self.state().ended > begun {
                    return;
                }
                ended.await;
            }
        };
        // The token is then judged by the keys that are known.
        let _ = timeout(WAIT, read).await;
    }

    /// Reads for ever.
    pub async fn keep_current(&self) {
        loop {
            self.update().await;
            sleep(PAUSE).await;
            let every = match self.are_current() && !matches!(self.source, KeySource::File(_)) {
                true => READ_EVERY,
                false => RETRY_EVERY,
            };
            tokio::select! {
                () = sleep(every.saturating_sub(PAUSE)) => {}
                () = self.wanted.notified() => {}
            }
        }
    }

    /// Reads once.
    pub async fn update(&self) {
        self.state().begun += 1;
        self.finish(self.read().await);
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn finish(&self, read: Result<Vec<Key>, String>) {
        let (mut state, source) = (self.state(), &self.source);
        let problem = read.map(|keys| self.keys.store(Arc::new(keys))).err();
        self.version.store(VERSIONS.fetch_add(1, Relaxed), Release);
        let problem = problem.map(|why| format!("{source}: {why}{}", (self.hint)(&why)));
        match &problem {
            Some(why) if state.problem != problem => tracing::error!("{why}"),
            None if state.problem.is_some() => tracing::info!("{source} answers again"),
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

    /// The URL of an issuer's keys.
    async fn discover(&self, client: &Client, issuer: &str) -> Result<String, String> {
        let about = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let about = self.json(client, &about).await?;
        if about["issuer"] != issuer {
            return Err(format!("it calls itself {}", about["issuer"]));
        }
        let url = about["jwks_uri"].as_str().ok_or("it names no jwks_uri")?;
        Ok(url.to_owned())
    }

    async fn json(&self, client: &Client, url: &str) -> Result<Value, String> {
        let mut token = None;
        if let Some(file) = &self.token_file {
            let path = file.clone();
            let read = spawn_blocking(move || {
                small_file::read_to_string(&path, small_file::MAX_TOKEN_BYTES)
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
    let read = small_file::read(path, MAX_FILE_BYTES);
    key::from_file(&read.map_err(|error| format!("it cannot be read: {error}"))?)
}

/// A query may have a secret.
fn without_query(url: &str) -> &str {
    url.split_once('?').map_or(url, |(before, _)| before)
}
