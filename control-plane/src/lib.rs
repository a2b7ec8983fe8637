//! Agents' streams in, decisions out.
//!
//! A replica counts what its agents report ([`figures`]), shares it with the other replicas
//! through the [`store`], decides and commits ([`decide`]), and sends what changed to its agents
//! ([`agents`]). Replicas have no leader and keep no state that the store or the agents could not
//! give back.
//!
//! | folder | what |
//! |---|---|
//! | `access` | who may call what: TLS, certificates, tokens, roles |
//! | `agents` | agents' connections, streams, and the table of decisions that they are sent |
//! | `adapters` | Envoys and HAProxys as agents |
//! | `ingest`, `figures` | what agents of any kind report: taken in, and added up |
//! | `decide` | backends, services, drills, the candidate, and the health checks of each agent |
//! | `store` | what replicas share: in memory or in Redis |
//! | `config` | the fleet file, its revisions and its candidate |
//! | `rollouts`, `traffic` | a new file in stages; the requests that it is held against |
//! | `quota` | rate limits over the fleet |
//! | `journal` | records that replicas share and merge: rollbacks, drains, `orders`, outages, hosts, tokens |
//! | `backup` | what agents keep for a store that loses its data; what is lost all the same |
//! | `outages`, `graphs` | what happened to each backend, for people |
//! | `board`, `metrics`, `status` | the state for readers, counters, and errors of calls |
//! | `api` | gRPC services for people, the dashboard, `/metrics`, `/healthz`, `/readyz` |
//! | `simulation` | a replica without sockets; the program does not call it |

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
