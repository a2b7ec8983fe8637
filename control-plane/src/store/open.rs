//! The certificates with which a store is opened, and the reasons why it cannot be.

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
