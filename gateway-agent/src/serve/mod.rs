//! The client-facing side of the agent. Accepts connections, handles TLS and HTTP framing, and
//! enforces size limits and timeouts, so that slow or malicious clients cannot exhaust the agent.

pub(crate) mod activity;
mod batched;
pub(crate) mod caller;
pub(crate) mod capacity;
pub(crate) mod client_body;
pub(crate) mod client_socket;
pub(crate) mod connection;
pub(crate) mod connection_limit;
mod descriptors;
pub(crate) mod drain;
pub(crate) mod executor;
pub(crate) mod frame_limit;
pub(crate) mod framing;
pub mod handover;
mod idle;
pub(crate) mod interim;
pub mod listener;
pub(crate) mod opening;
pub mod proxy_protocol;
pub(crate) mod refused;
pub mod server;
pub(crate) mod stalled_streams;
pub(crate) mod tls;
pub(crate) mod tunnel;
pub(crate) mod upkeep;
mod websocket;
