//! Tests of several parts at once, through their doors.

pub(crate) mod agent;
pub(crate) mod control;
mod handover;
mod logging;
pub(crate) mod pki;
mod probing;
mod proxy;
mod stream;
