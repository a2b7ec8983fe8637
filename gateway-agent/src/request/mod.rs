//! The path of one request: validated, routed, and passed to a backend or answered here. Start
//! with `proxy.rs`.

pub(crate) mod affinity;
pub(crate) mod agent_error;
pub(crate) mod answer;
pub(crate) mod attempts;
pub(crate) mod body;
pub(crate) mod broken_call;
mod cacheable;
mod cached;
mod client_address;
pub(crate) mod client_request;
mod cors;
pub(crate) mod deadline;
mod drill;
pub(crate) mod field_lists;
pub(crate) mod framed;
pub(crate) mod hanging;
mod header_aliases;
pub(crate) mod headers;
pub(crate) mod hints;
mod max_forwards;
mod outage;
pub(crate) mod path;
pub(crate) mod proxy;
pub(crate) mod ranking;
mod redirect_port;
pub(crate) mod rejection;
pub(crate) mod retries;
pub(crate) mod rewrite;
pub(crate) mod router;
pub(crate) mod trip;
pub(crate) mod upgrade;
pub(crate) mod validate;
mod waiting;
