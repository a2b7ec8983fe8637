//! Integration tests that exercise several modules of the agent together, through their external
//! interfaces.

pub(crate) mod agent;
pub(crate) mod control;
mod handover;
mod logging;
pub(crate) mod pki;
mod probing;
mod proxy;
mod stream;
