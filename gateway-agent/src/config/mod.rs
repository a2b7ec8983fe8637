//! Loads the agent's configuration: the host file, a local fleet file, and the resources that the
//! fleet file refers to. Also re-exports the code that saves state to disk for starting without the
//! control plane.

pub(crate) mod external;
pub mod host;
pub mod local_file;

pub use fleet_client::config::{configuration, persist, state_dir};

// Re-exported so that code that uses the module paths of the first release keeps compiling.
#[doc(hidden)]
pub use self::{local_file as alone, persist as memory};
