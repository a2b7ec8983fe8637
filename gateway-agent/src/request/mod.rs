//! The path of one request: validated, routed, and passed to a backend or answered here. Start
//! with `proxy.rs`.

pub(crate) mod affinity;
pub(crate) mod agent_error;
pub(crate) mod answer;
pub(crate) mod asked;
pub(crate) mod attempts;
pub(crate) mod body;
pub(crate) mod broken_call;
mod cacheable;
mod cached;
mod client_address;
mod cors;
pub(crate) mod deadline;
mod disguised;
mod drill;
pub(crate) mod field_lists;
pub(crate) mod framed;
pub(crate) mod hanging;
pub(crate) mod headers;
pub(crate) mod hints;
pub(crate) mod intake;
mod max_forwards;
pub(crate) mod naming;
mod outage;
pub(crate) mod path;
pub(crate) mod proxy;
pub(crate) mod ranking;
pub(crate) mod rejection;
pub(crate) mod retries;
pub(crate) mod router;
pub(crate) mod trip;
pub(crate) mod upgrade;
mod waiting;
