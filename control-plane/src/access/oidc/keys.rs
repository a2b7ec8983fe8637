//! Reads a provider's public keys: regularly, and when a token has a new one.

use std::{
    path::PathBuf,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use jsonwebtoken::jwk::{Jwk, PublicKeyUse};
use network::fetch::Client;
use serde_json::Value;
use tokio::{
    sync::Notify,
    task::spawn_blocking,
    time::{sleep, timeout},
};

/// How often the keys are read.
const READ_EVERY: Duration = Duration::from_mins(10);

/// The same after a failure.
const RETRY_EVERY: Duration = Duration::from_secs(10);

/// Least time between two reads, as anybody can show a token with an unknown key.
const PAUSE: Duration = Duration::from_secs(2);

/// How long such a call waits for the keys.
const WAIT: Duration = Duration::from_secs(5);

/// Kubernetes serves its keys only as the first.
const ACCEPT: &str = "application/jwk-set+json, application/json";

/// One provider's keys.
#[derive(Default)]
pub(super) struct Keys {
    /// Authorities that are trusted beside the system's.
    pub(super) ca_file: Option<PathBuf>,
    /// The bearer token that the provider wants.
    pub(super) token_file: Option<PathBuf>,
    state: Mutex<State>,
    wanted: Notify,
    read_ended: Notify,
}

#[derive(Default)]
struct State {
    keys: Arc<[Jwk]>,
    /// Reads that have begun, and ended.
    begun: u64,
    ended: u64,
    /// Why the last read failed.
    problem: Option<String>,
}

impl Keys {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Those of the last read that succeeded.
    pub(super) fn current(&self) -> Arc<[Jwk]> {
        self.state().keys.clone()
    }

    /// Whether the last read succeeded.
    pub(super) fn are_current(&self) -> bool {
        let state = self.state();
        state.ended > 0 && state.problem.is_none()
    }

    /// Asks for a read, and waits a while for its end.
    pub(super) async fn refresh(&self) {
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
    pub(super) async fn keep_current(&self, issuer: &str) {
        loop {
            self.update(issuer).await;
            sleep(PAUSE).await;
            let every = if self.are_current() {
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

    pub(super) async fn update(&self, issuer: &str) {
        self.state().begun += 1;
        let read = self.read(issuer).await;
        let mut state = self.state();
        let problem = read.map(|keys| state.keys = keys).err();
        match &problem {
            Some(why) if state.problem != problem => tracing::error!("{issuer}: {why}"),
            None if state.problem.is_some() => tracing::info!("{issuer} answers again"),
            _ => {}
        }
        state.problem = problem;
        state.ended += 1;
        self.read_ended.notify_waiters();
    }

    async fn read(&self, issuer: &str) -> Result<Arc<[Jwk]>, String> {
        let ca_file = self.ca_file.clone();
        let client = spawn_blocking(move || Client::new(ca_file.as_deref())).await;
        let client = client.map_err(|error| error.to_string())??;
        let about = format!(
            "{}/.well-known/openid-configuration",
            issuer.trim_end_matches('/')
        );
        let about = self.json(&client, &about).await?;
        if about["issuer"] != issuer {
            return Err(format!(
                "it calls itself {}: use that as --oidc-issuer",
                about["issuer"]
            ));
        }
        let url = about["jwks_uri"].as_str().ok_or("it names no jwks_uri")?;
        let set = self.json(&client, url).await?;
        let keys = set["keys"].as_array().ok_or("its jwks_uri has no keys")?;
        let keys = keys
            .iter()
            .filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Ok(keys
            .filter(|key| key.common.public_key_use != Some(PublicKeyUse::Encryption))
            .collect())
    }

    async fn json(&self, client: &Client, url: &str) -> Result<Value, String> {
        let mut token = None;
        if let Some(file) = &self.token_file {
            let read = tokio::fs::read_to_string(file).await;
            token = Some(read.map_err(|error| format!("{}: {error}", file.display()))?);
        }
        let read = client
            .get(url, ACCEPT, token.as_deref().map(str::trim))
            .await;
        let bytes = read.map_err(|why| format!("{url}: {why}{}", hint(&why)))?;
        serde_json::from_slice(&bytes).map_err(|error| format!("{url}: {error}"))
    }
}

fn hint(error: &str) -> &'static str {
    if error.contains("UnknownIssuer") {
        "; name its authority with --oidc-ca"
    } else if error.contains("401 ") || error.contains("403 ") {
        "; if it wants a token, name one with --oidc-token-file"
    } else {
        ""
    }
}
