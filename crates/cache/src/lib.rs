//! The response cache. It serves stored responses during outages and, with `fallback.serve_fresh`,
//! also instead of forwarding requests. Services without a `fallback` do not use it.
//!
//! The pure functions in `sharing`, `directives`, `freshness`, `keeping`, `key` and `conditional`
//! decide what may be stored, for how long and for which clients. `store` holds the responses of
//! all cores within one memory limit. `flight` lets concurrent misses on one core wait for the
//! first. The agent's `request/cached.rs` ties these together for each request.
//!
//! The cache implements RFC 9111 (caching), RFC 5861 (stale responses), RFC 9211 (`Cache-Status`)
//! and RFC 9213 (`CDN-Cache-Control`) as a shared cache.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

#![cfg_attr(test, allow(clippy::disallowed_methods))]

pub mod conditional;
pub mod directives;
pub mod flight;
pub mod freshness;
mod harmless;
pub mod kept;
pub mod key;
pub mod sharing;
pub mod store;
pub mod url_headers;
