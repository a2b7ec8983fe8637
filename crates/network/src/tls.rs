//! Chooses the cryptography for every TLS connection.

use rustls::crypto::{CryptoProvider, ring};

/// Returns the cryptography provider of all of Rampmeter's TLS clients and servers.
///
/// rustls deprecates ring because it has no post-quantum key exchange. The alternative, AWS-LC, is a
/// large C library that every user of the tower layer would have to compile.
#[expect(deprecated)]
pub fn provider() -> CryptoProvider {
    ring::default_provider()
}
