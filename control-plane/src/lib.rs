//! The Rampmeter control plane: it receives reports from agents and sends them decisions.
//!
//! A replica aggregates its agents' reports ([`figures`]), shares the result with the other
//! replicas through the [`store`], makes and commits decisions ([`decide`]), and sends any changes
//! to its agents ([`agents`]). Replicas have no leader, and keep no state that cannot be recovered
//! from the store or the agents, so any replica can be restarted at any time.
//!
//! | module | purpose |
//! |---|---|
//! | `cli`, `serve` | parses the command line; starts a replica's servers and background tasks |
//! | `plane` | the state that all tasks of a replica share |
//! | `clock` | estimates the store's clock, which all replicas use as their common time |
//! | `access` | authentication and authorisation: TLS, certificates, tokens and roles |
//! | `agents` | agents' connections and streams, and the table of decisions sent to them |
//! | `adapters` | lets Envoy and HAProxy act as agents |
//! | `ingest`, `figures` | validates agents' reports and aggregates them into statistics |
//! | `decide` | evaluates breakers, failover plans, drills and the candidate configuration, and assigns health checks |
//! | `usage` | runs the fleet's adaptive concurrency limiter, and tracks other shared resources such as `fleet_concurrency` slots |
//! | `quota` | enforces fleet-wide rate limits |
//! | `store` | the state that replicas share, in memory or in Redis |
//! | `peers` | tracks the other replicas and their agents |
//! | `config` | the fleet file, its revisions and the candidate configuration |
//! | `rollouts` | applies a new fleet file in stages |
//! | `traffic` | tracks which routes are in use, to check a new fleet file against real requests |
//! | `journal` | records that replicas share and merge, such as rollbacks, drains, outages, hosts and tokens |
//! | `orders` | keeps overrides and region drains in the journal, so that they survive a loss of data |
//! | `endpoint_drains` | the endpoints that operators have drained |
//! | `splits` | the traffic splits that have been rolled back |
//! | `backup` | backups that agents keep in case the store loses its data, and reports of what could not be restored |
//! | `events` | builds the events for the event log |
//! | `outages`, `graphs` | each backend's outage history and recent statistics, for operators |
//! | `what_if` | predicts the effect of losing a region, or of switching from SHADOW to ENFORCE |
//! | `board` | the most recently evaluated state of each backend and service, for the read APIs |
//! | `metrics` | the replica's own counters and histograms |
//! | `api` | the gRPC services for operators, the dashboard, `/metrics`, `/healthz` and `/readyz` |
//! | `status` | builds the gRPC errors returned to clients |
//! | `simulation` | runs a replica without sockets; not used by the `control-plane` program |
//! | `released` | keeps the first release's public paths available |

pub mod access;
pub mod adapters;
pub mod agents;
pub mod api;
mod backup;
pub mod board;
pub mod cli;
pub mod clock;
pub mod config;
pub mod decide;
mod endpoint_drains;
pub mod events;
pub mod figures;
mod graphs;
mod ingest;
mod journal;
pub mod metrics;
mod orders;
mod outages;
pub mod peers;
pub mod plane;
pub mod quota;
mod released;
mod rollouts;
pub mod serve;
pub mod simulation;
mod splits;
pub mod status;
pub mod store;
mod traffic;
mod usage;
mod what_if;

#[doc(hidden)]
pub use released::*;
pub use serve::{Beside, Listeners, Options, serve, serve_adapters, serve_beside, serve_with};
