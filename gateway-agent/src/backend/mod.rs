//! The upstream side of the proxy: connections to endpoints, forwarding a request to one of them,
//! and recording the outcome for the backend.

pub(crate) mod auth_pool;
pub(crate) mod broken;
pub(crate) mod connection;
pub(crate) mod connections;
pub(crate) mod deliver;
pub(crate) mod dial;
pub(crate) mod discovery;
pub(crate) mod endpoints;
pub(crate) mod exchange;
pub(crate) mod failure;
pub(crate) mod forward;
pub(crate) mod header_timeout;
pub(crate) mod http2_state;
pub(crate) mod pinned;
pub(crate) mod pool;
pub(crate) mod relay;
pub(crate) mod replay_body;
pub(crate) mod reset_on_close;
pub(crate) mod retry;
pub(crate) mod retry_copy;
pub(crate) mod send;
pub(crate) mod still_readable;
pub(crate) mod tls;
pub(crate) mod upload;
pub(crate) mod watchdog;
