//! The released items of `control_plane::adapters`.

pub use crate::agent_streams::adapters::{AdapterOptions, HaProxyOptions, Sender};
