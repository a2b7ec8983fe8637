//! Opens the in-memory or Redis store that a URL names.

use std::sync::Arc;

use super::{EventsKept, ReplicaId, Store, memory};

/// The PEM-encoded certificates for connecting to a store over TLS.
#[derive(Clone, Default)]
pub struct StoreTls {
    /// The certificate of the CA that signed the store's certificate. `None` uses the system's
    /// trusted CAs.
    pub authority: Option<Vec<u8>>,
    /// The client certificate and its private key, for a store that requires client authentication.
    pub client: Option<(Vec<u8>, Vec<u8>)>,
}

impl StoreTls {
    /// Returns whether a CA certificate or a client certificate is set.
    pub fn is_given(&self) -> bool {
        self.authority.is_some() || self.client.is_some()
    }
}

/// Opens the store at `url` on behalf of `replica`. The URL has one of these forms, with `rediss`
/// in place of `redis` for TLS:
///
/// * `memory`
/// * `redis://[USER:PASSWORD@]HOST[:PORT][/DB]`
/// * `redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/MASTER[/DB]`
/// * `redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]`
///
/// An unreachable Redis is not an error: the control plane starts without it, serves what it knows,
/// and connects in the background. A server that responds but cannot be used is an error, because
/// waiting will not fix it.
pub async fn open(url: &str, replica: ReplicaId) -> Result<Arc<dyn Store>, OpenError> {
    open_with(url, &StoreTls::default(), replica).await
}

/// Opens the store at `url` like [`open`], but connects with the certificates in `tls`.
pub async fn open_with(
    url: &str,
    tls: &StoreTls,
    replica: ReplicaId,
) -> Result<Arc<dyn Store>, OpenError> {
    open_keeping(EventsKept::default(), url, tls, replica).await
}

/// Opens the store at `url` like [`open_with`], but with `kept` as the retention policy for events.
pub async fn open_keeping(
    kept: EventsKept,
    url: &str,
    tls: &StoreTls,
    replica: ReplicaId,
) -> Result<Arc<dyn Store>, OpenError> {
    match url {
        "memory" => Ok(Arc::new(memory::MemoryStore::keeping(kept, replica))),
        _ => Ok(crate::store::redis::RedisStore::open_keeping(kept, url, tls, replica).await?),
    }
}

/// The reason why a store cannot be opened.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The store's URL is invalid.
    #[error("store {url:?}: {reason}")]
    Url {
        /// The URL as given, with its password hidden.
        url: String,
        /// What is wrong with the URL, and which forms are allowed.
        reason: String,
    },
    /// The server responds, but is not a Redis that the control plane can use.
    #[error("store {url}: {reason}")]
    Wrong {
        /// The URL as given, with its password hidden.
        url: String,
        /// What the server responded, and how to fix the problem.
        reason: String,
    },
}
