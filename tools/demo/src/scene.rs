//! Defines the demo's fleet: three POPs with two agents each, two services and three backends.
//!
//! The POP `sin1` may send payments only to us-east, so its clients are rejected while that backend
//! is down. The other POPs fail over to us-west. One outage therefore shows both behaviours.

use std::{io, net::SocketAddr, time::Duration};

use serde_json::json;

use crate::{
    backend::ScriptedBackend,
    load::{Load, Target},
};

/// The names of the demo's POPs, each of which has two agents.
pub const POPS: [&str; 3] = ["fra1", "iad1", "sin1"];

/// The POP that may use only us-east, and so cannot fail over.
pub const BOUND_POP: &str = "sin1";

/// The number of agents in each POP.
pub const AGENTS_PER_POP: usize = 2;

/// The backend that the demo breaks.
pub const VICTIM: &str = "payments/us-east";

/// The request rate for the payments service, per second. The rate is low enough for an unoptimised
/// build to run the clients, agents and backends together on about half a core.
pub const PAYMENTS_RATE: f64 = 120.0;
/// The request rate for the search service, per second.
pub const SEARCH_RATE: f64 = 30.0;

/// The number of pending requests at which a load of the main demo waits. Its backends respond at
/// once, so only a starved machine reaches this number.
pub(crate) const MAX_PENDING: u32 = 32;

/// How long a breaker stays open before a trial request. The demo shortens this from the default of
/// 30 s.
pub const OPEN: Duration = Duration::from_secs(3);
/// How long traffic takes to ramp up after recovery. The demo shortens this from the default of 30
/// s.
pub const RAMP: Duration = Duration::from_secs(8);

/// The demo's three scripted backends.
#[derive(Debug)]
pub struct Backends {
    /// The backend `payments/us-east`, which the demo breaks.
    pub east: ScriptedBackend,
    /// The backend `payments/us-west`, which receives the traffic that fails over.
    pub west: ScriptedBackend,
    /// The backend `search/us-east`, which the outage must not affect.
    pub search: ScriptedBackend,
}

impl Backends {
    /// Starts the three backends on free ports.
    ///
    /// # Errors
    ///
    /// Fails if no port is free.
    pub async fn start() -> io::Result<Self> {
        let anywhere = SocketAddr::from(([127, 0, 0, 1], 0));
        let start = async |name| ScriptedBackend::start_remote(anywhere, name).await;
        Ok(Self {
            east: start(VICTIM).await?,
            west: start("payments/us-west").await?,
            search: start("search/us-east").await?,
        })
    }

    /// Returns the demo's fleet file, with the addresses of these backends.
    pub fn fleet_file(&self) -> String {
        let endpoint = |backend: &ScriptedBackend| json!({ "endpoints": [format!("http://{}", backend.address())] });
        let file = json!({
            "pops": {
                "fra1": { "region_order": ["us-east", "us-west"] },
                "iad1": { "region_order": ["us-east", "us-west"] },
                "sin1": { "region_order": ["us-east"] },
            },
            "defaults": { "breaker": {
                "open_duration": seconds(OPEN), "max_open_duration": seconds(OPEN), "ramp_duration": seconds(RAMP),
                // The backends share this machine with everything else, so their latency means nothing.
                "slow_call_factor": 0,
            } },
            "services": {
                "payments": {
                    "routes": [{ "path_prefix": "/payments" }],
                    // The demo's backends store nothing, so any region can serve any request.
                    "failover": { "interchangeable": true },
                    "backends": { "us-east": endpoint(&self.east), "us-west": endpoint(&self.west) },
                },
                "search": {
                    "routes": [{ "path_prefix": "/search" }],
                    "backends": { "us-east": endpoint(&self.search) },
                },
            },
        });
        format!("{file:#}")
    }
}

fn seconds(duration: Duration) -> String {
    format!("{}s", duration.as_secs())
}

/// Returns the name and POP of each of the demo's agents.
pub fn agents() -> impl Iterator<Item = (String, &'static str)> {
    POPS.into_iter()
        .flat_map(|pop| (1..=AGENTS_PER_POP).map(move |number| (format!("{pop}-{number}"), pop)))
}

/// Returns a load for `service` that is spread over all `agents`.
pub fn load(agents: &[(String, SocketAddr)], service: &str, rate: f64, seed: u64) -> Load {
    let targets = agents
        .iter()
        .map(|(name, address)| Target::new(name, *address))
        .collect();
    Load {
        rate,
        seed,
        path: format!("/{service}/"),
        ..Load::new(targets)
    }
}
