//! Aliases that keep released paths working. New code uses the paths that the aliases point to.

pub use fleet_client::{admit, clock, fleet};
pub use response_cache as cache;

/// The aliases that appear in the crate's `config` module.
pub(crate) mod config {
    pub use fleet_client::config::{configuration, persist, persist as memory, state_dir};

    pub use crate::config::local_file as alone;
}
