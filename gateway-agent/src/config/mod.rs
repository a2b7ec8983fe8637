//! Loads the agent's configuration: the host file, a local fleet file, and the resources that the
//! fleet file refers to.

pub(crate) mod bootstrap;
pub(crate) mod external;
pub mod host;
pub mod local_file;
