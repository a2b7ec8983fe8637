//! Tests with hostile peers: request smuggling, floods, compression bombs, and clients that tie up
//! connections. Tests for known vulnerabilities in other software are named after the advisory.

mod accidents;
mod backends;
mod desync;
mod downgrade;
mod floods;
mod limits;
pub(super) mod raw_h2;
mod recorder;
mod responses;
