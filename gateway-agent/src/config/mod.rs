//! Where an agent's configuration comes from, and what it keeps on disk to start
//! without the control plane.

pub(crate) mod external;
pub mod host;
pub mod local_file;

pub use fleet_client::config::{configuration, persist, state_dir};

// Where these were at the first release.
#[doc(hidden)]
pub use self::{local_file as alone, persist as memory};
