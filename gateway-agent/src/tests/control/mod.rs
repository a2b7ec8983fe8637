//! Tests of the agent's control logic in virtual time, including the admin port's pages and the
//! proxy's timers.

#![allow(
    dead_code,
    unused_imports,
    reason = "the fleet client's tests use the rest of the rig"
)]

mod diversions;
mod listing;
mod slow;

include!("../../../../crates/agent-core/src/tests/control/rig.rs");
