//! Tests the agent's background task in virtual time.

mod alone;
mod avoided;
mod baselines;
mod contingency;
mod cut_off;
mod ejections;
mod fleets;
mod gate;
mod leases;
mod long_polls;
mod many;
mod moves;
mod obeying;
mod once;
mod plans;
mod reporting;
mod serving;
mod write_regions;

include!("rig.rs");
