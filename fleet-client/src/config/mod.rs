//! Fleet files from other hosts, and what a client keeps on disk to start without the control plane.

pub mod configuration;
pub mod persist;
pub mod state_dir;
