//! The fleet file, and the file of an agent's host: read as typed, then validated
//! once.
//!
//! A [`FleetConfig`] has valid settings only: every reference resolves, every number is in its
//! range, and nothing downstream checks again. An invalid file is refused whole, with every
//! mistake named at once, because an operator who fixes one error per attempt makes the outage
//! longer.
//!
//! A [`FleetFile`] is a [`FleetConfig`] with the settings that it has no field for.

mod backends;
mod cors;
mod diff;
mod encoding;
mod error;
pub mod features;
mod fleet;
mod host;
mod log;
mod model;
mod naming;
mod options;
mod read;
mod references;
mod rewrite;
mod routes;
pub mod secrets;
mod sections;
mod settings;
mod slips;
mod spelling;
mod thresholds;
mod ties;
mod tree;
mod units;
mod values;

pub use cors::Cors;
pub use diff::{diff, diff_with_options, settings, settings_with_options};
pub use encoding::decode;
pub use error::{ConfigError, ConfigErrors};
pub use host::{
    AccessLog, AddressRange, CacheBytes, ClientAuth, HostConfig, HostLimits, Listener, ListenerTls,
    Tracing, UpstreamLimits,
};
pub use log::log_filter;
pub use model::{
    Backend, Endpoint, FleetConfig, HostPattern, PathMatch, Pop, Route, Scheme, Service,
};
pub use naming::HostHeader;
pub use options::{FleetFile, FleetOptions, LoadReport, ServiceOptions};
pub use rewrite::with_services_of;
#[doc(hidden)]
pub use settings::Quota as Throttle;
pub use settings::{
    Affinity, Ejection, Failover, FailoverMode, Fallback, HealthCheck, KeyPair, Limits, Priority,
    PriorityRule, Probe, Quota, RequestKey, Retry, Timeouts, UpstreamProtocol, UpstreamTls,
};
pub use tree::MAX_FILE_BYTES;
pub use units::{duration as parse_duration, share as parse_share};
