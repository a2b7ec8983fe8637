//! Parses and validates the fleet file and an agent's host file.
//!
//! A [`model::Fleet`] contains only valid settings: every reference resolves and every number is in
//! range, so later code need not check again. An invalid file is rejected as a whole, with all
//! errors reported at once, because fixing one error per attempt would prolong an outage.
//!
//! This crate is internal to Rampmeter and is not an API. Other projects should depend on
//! `rampmeter-tower` or `rampmeter-api`.

#[macro_use]
mod keys;

mod access;
mod backends;
mod cors;
mod diff;
mod discovery;
mod empty_keys;
mod encoding;
mod envoy;
mod error;
pub mod features;
pub mod files;
mod filters;
mod fleet;
mod gateway_bypass;
mod guard;
mod headers;
mod host;
mod kind;
mod located;
mod log;
mod matcher;
pub mod model;
mod naming;
pub mod owners;
pub mod paths;
mod pattern;
pub mod reach;
mod read;
mod redirect;
mod references;
mod repeatable;
mod respond;
mod rewrite;
mod rollout;
mod router;
mod routes;
pub mod secrets;
mod service_header;
mod settings;
mod slips;
mod spelling;
mod split;
pub mod three_way;
mod ties;
mod tree;
mod units;
mod values;
mod write_region;

pub use access::{Access, ForwardAuth, Jwt};
pub use cors::Cors;
pub use diff::listing::ServiceListing;
pub use discovery::KubernetesService;
pub use encoding::decode;
pub use envoy::EnvoyBootstrap;
pub use error::{ConfigError, ConfigErrors};
pub use filters::Filters;
pub use headers::{FieldValue, HeaderChanges, read_value};
pub use host::{
    AccessLog, AddressRange, CacheBytes, ClientAuth, Cluster, HostConfig, HostLimits, Listener,
    ListenerTls, RejectionStatus, Tracing, UpstreamLimits,
};
pub use keys::schema::Schema;
pub use kind::{Capabilities, Kind};
pub use log::log_filter;
pub use matcher::PathMatcher;
pub use model::{Endpoint, HostPattern, LoadReport, Pop, Scheme};
pub use naming::HostHeader;
pub use redirect::{Location, Redirect};
pub use repeatable::Repeatable;
pub use respond::Respond;
pub use rewrite::with_services_of;
pub use router::{RouteRequest, Router};
pub use service_header::SERVICE_HEADER;
pub use settings::{
    Ejection, Failover, FailoverMode, Fallback, HealthCheck, KeyPair, Limits, Priority,
    PriorityRule, Probe, Quota, RequestKey, Retry, Timeouts, UpstreamProtocol, UpstreamTls,
};
pub use split::Shares;
pub use tree::MAX_FILE_BYTES;
pub use units::{duration as parse_duration, share as parse_share, show_duration};
