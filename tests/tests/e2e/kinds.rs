//! Tests the other kinds of agent: real Envoys, real HAProxys, and services with the tower layer.

#![allow(clippy::unwrap_used, reason = "all of it is test code")]

mod envoy;
mod haproxy;
mod layer;
mod reports;
mod site;
mod write_regions;
