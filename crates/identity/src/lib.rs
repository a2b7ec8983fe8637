//! The identities of agents, control plane replicas and people: certificates, tokens and TLS.
//!
//! A fleet has one certificate authority (CA). Each certificate from the CA names its holder in a
//! URI. The CA also signs tokens, so any replica can verify a token without reading the control
//! plane's shared store.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

mod authority;
mod certificate;
pub mod expiry;
mod folder;
mod holder;
#[cfg(feature = "jwt")]
pub mod jwt;
pub mod rotation;
mod signature;
mod stream;
mod tls;
mod token;
mod trust;

pub use self::{
    authority::{Authority, AuthorityError, SigningRequest, Validity},
    certificate::{Certificate, CertificateError},
    folder::{AUTHORITY, AUTHORITY_KEY, CERTIFICATE, Folder, FolderError, KEY, VOUCHER},
    holder::{Holder, HolderError, Role},
    stream::{Stream, TLS_STARTS_WITH},
    tls::{Connection, Own, Trust, client, connect, server},
    token::{Claims, JoinToken, OwnerToken, PersonToken, Signed, TokenError},
    trust::{Refusal, Roots, Use},
};
