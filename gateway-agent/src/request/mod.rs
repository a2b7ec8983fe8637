//! Handles one request: validates it, routes it, and either forwards it to a backend or responds
//! directly. Start reading at `proxy.rs`.

pub(crate) mod affinity;
pub(crate) mod agent_error;
pub(crate) mod answer;
pub(crate) mod attempts;
pub(crate) mod body;
pub(crate) mod broken_call;
mod cacheable;
mod cached;
mod call_end;
mod client_address;
pub(crate) mod client_request;
pub(crate) mod context;
pub(crate) mod counting;
pub(crate) mod deadline;
pub(crate) mod destination;
mod drill;
pub(crate) mod field_lists;
pub(crate) mod filter;
pub(crate) mod framed;
pub(crate) mod hanging;
mod header_aliases;
pub(crate) mod headers;
pub(crate) mod hints;
mod max_forwards;
mod outage;
pub(crate) mod proxy;
mod read_ahead;
mod redirect_port;
pub(crate) mod rejection;
pub(crate) mod retries;
pub(crate) mod rewrite;
mod routing;
pub(crate) mod trip;
pub(crate) mod upgrade;
pub(crate) mod validate;
mod waiting;
