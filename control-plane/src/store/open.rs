//! Opens the store that a URL names.

use std::sync::Arc;

use super::{EventsKept, ReplicaId, Store, memory, redis};

/// Certificates for a store that is reached over TLS, in PEM.
#[derive(Clone, Default)]
pub struct StoreTls {
    /// Of the authority that signed the store's certificate; `None`: the system's.
    pub authority: Option<Vec<u8>>,
    /// Ours with its key, for a store that wants one.
    pub client: Option<(Vec<u8>, Vec<u8>)>,
}

impl StoreTls {
    /// Whether any is given.
    pub fn is_given(&self) -> bool {
        self.authority.is_some() || self.client.is_some()
    }
}

/// Opens the store that `url` names, as `replica`: `memory`,
/// `redis://[USER:PASSWORD@]HOST[:PORT][/DB]`,
/// `redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/MASTER[/DB]` or
/// `redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]`; over TLS with `rediss`.
///
/// A Redis that is out of reach is no error: the control plane starts without
/// it, serves what it knows, and the store comes to life by itself. One that
/// answers, but not as it must, is an error: waiting will not cure it.
pub async fn open(url: &str, replica: ReplicaId) -> Result<Arc<dyn Store>, OpenError> {
    open_with(url, &StoreTls::default(), replica).await
}

/// [`open`], with certificates.
pub async fn open_with(
    url: &str,
    tls: &StoreTls,
    replica: ReplicaId,
) -> Result<Arc<dyn Store>, OpenError> {
    open_keeping(EventsKept::default(), url, tls, replica).await
}

/// [`open_with`], with what to keep of the events.
pub async fn open_keeping(
    kept: EventsKept,
    url: &str,
    tls: &StoreTls,
    replica: ReplicaId,
) -> Result<Arc<dyn Store>, OpenError> {
    match url {
        "memory" => Ok(Arc::new(memory::MemoryStore::keeping(kept, replica))),
        _ => Ok(redis::RedisStore::open_keeping(kept, url, tls, replica).await?),
    }
}

/// Why a store cannot be used at all.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum OpenError {
    /// The URL makes no sense.
    #[error("store {url:?}: {reason}")]
    Url {
        /// As given, without its password.
        url: String,
        /// What is wrong, and what is allowed.
        reason: String,
    },
    /// It answers, but not as a Redis we can use.
    #[error("store {url}: {reason}")]
    Wrong {
        /// As given, without its password.
        url: String,
        /// What it answered, and what to do.
        reason: String,
    },
}
