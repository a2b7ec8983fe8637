//! Cached answers: for outages, and with `fallback.serve_fresh` also instead of forwarding.
//!
//! Pure functions decide what may be stored, for how long and for which clients: `sharing`, `directives`,
//! `freshness`, `keeping`, `key`, `conditional`. `store` holds the answers of all cores within
//! one limit; `flight` lets concurrent misses of one core wait for the first. The agent's
//! `request/cached.rs` has the steps of a request.
//! Services without a fallback do not run any of this.
//!
//! RFC 9111 (caching), RFC 5861 (stale answers), RFC 9211 (`Cache-Status`), RFC 9213
//! (`CDN-Cache-Control`), from a shared cache's side.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod conditional;
pub mod directives;
pub mod flight;
pub mod freshness;
mod harmless;
pub mod keeping;
pub mod kept;
pub mod key;
pub mod sharing;
pub mod store;
pub mod stored;
