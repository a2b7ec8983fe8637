//! Combines [`Args`] with the newer flags to form the whole command line. `Args` is a released
//! public struct, so it cannot gain fields.

use std::{path::Path, sync::Arc, time::Duration};

use breaker_core::ids::RegionName;
use clap::{ArgMatches, Args as _, Command, CommandFactory, FromArgMatches};

use super::{Args, adapters::AdapterFlags, providers::Providers};
use crate::{
    agent_streams::adapters,
    auth::{Access, Pki},
    store::{
        OpenError, ReplicaId, Store, memory,
        redis::{RedisStore, Settings, Timeouts},
    },
};

/// How often `--wait-for-pki` checks whether the `--pki` directory contains valid certificates yet.
const WAIT_EVERY: Duration = Duration::from_millis(500);

/// All flags of `control-plane`.
pub struct Flags {
    /// The flags that the first releases had.
    pub args: Args,
    newer: Newer,
    providers: Providers,
    adapters: AdapterFlags,
}

#[derive(clap::Args)]
struct Newer {
    #[command(flatten)]
    log_format: program::log::LogFormat,

    /// Refuse to start unless every client needs TLS, which means with --pki and without --insecure
    #[arg(long, env = "RAMPMETER_REQUIRE_TLS", requires = "pki")]
    require_tls: bool,

    /// Allow anyone to read /metrics, without TLS or a token
    #[arg(long, env = "RAMPMETER_PUBLIC_METRICS")]
    public_metrics: bool,

    /// Do not create a CA in --pki. Instead, wait until another program has put valid files there
    #[arg(long, env = "RAMPMETER_WAIT_FOR_PKI", requires = "pki")]
    wait_for_pki: bool,

    /// Region that this replica runs in, as named in the fleet file. `rampctl survive` warns if one
    /// region holds every replica
    #[arg(long, value_name = "NAME", env = "RAMPMETER_REGION", value_parser = RegionName::new)]
    region: Option<RegionName>,

    /// Allow a store on another machine without TLS or a password. Anyone who can reach that store,
    /// or watch its network, can then read the fleet file's secrets
    #[arg(long, env = "RAMPMETER_TRUST_STORE_NETWORK")]
    trust_store_network: bool,

    /// Timeout for each call to the store. Defaults to four round trips, within 300ms to 2s
    #[arg(long, value_name = "DURATION", env = "RAMPMETER_STORE_TIMEOUT", value_parser = timeout)]
    store_timeout: Option<Duration>,

    /// Timeout for connecting to the store. Defaults to 500ms, doubled after each timeout up to 4s
    #[arg(long, value_name = "DURATION", env = "RAMPMETER_STORE_CONNECT_TIMEOUT", value_parser = timeout)]
    store_connect_timeout: Option<Duration>,

    /// User name for the Redis sentinels
    #[arg(
        long,
        value_name = "NAME",
        env = "RAMPMETER_STORE_SENTINEL_USER",
        requires = "store_sentinel_password"
    )]
    store_sentinel_user: Option<String>,

    /// Password for the Redis sentinels, if it differs from the one in --store
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "RAMPMETER_STORE_SENTINEL_PASSWORD",
        hide_env_values = true
    )]
    store_sentinel_password: Option<String>,
}

/// The reason why a control plane failed to start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A flag or a file is invalid, so restarting will not help.
    #[error("{0}")]
    Usage(String),
    /// The failure may be temporary, so restarting may help.
    #[error("{0}")]
    Temporary(String),
}

impl Flags {
    /// Returns the clap command with all flags.
    pub fn command() -> Command {
        AdapterFlags::augment_args(Providers::augment(Newer::augment_args(Args::command())))
    }

    /// Returns the region that this replica runs in, if one was given.
    pub fn region(&self) -> Option<RegionName> {
        self.newer.region.clone()
    }

    /// Returns whether logs are written as JSON.
    pub fn logs_json(&self) -> bool {
        self.newer.log_format.is_json()
    }

    /// Reads the flags from the matches of [`Self::command`].
    ///
    /// # Errors
    /// Fails if a flag is invalid.
    pub fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            args: Args::from_arg_matches(matches)?,
            newer: Newer::from_arg_matches(matches)?,
            providers: Providers::read(matches)?,
            adapters: AdapterFlags::from_arg_matches(matches)?,
        })
    }

    /// Returns the settings for Envoy and HAProxy, with the HAProxy ports bound.
    ///
    /// # Errors
    /// Fails if a flag is invalid or a port is in use.
    pub async fn adapters(&self) -> Result<adapters::AdapterOptions, StartError> {
        self.adapters.open().await
    }

    /// Sets up access control for the replica called `name`.
    ///
    /// # Errors
    /// Fails if a flag or a file is invalid.
    pub async fn access(&self, name: &str) -> Result<Access, StartError> {
        // Check here that `--require-tls` and `--insecure` are not both set. If clap checked this,
        // it would silently let a flag override the other setting's environment variable.
        if self.newer.require_tls && self.args.insecure {
            let why =
                "--require-tls (RAMPMETER_REQUIRE_TLS) and --insecure cannot be used together";
            return Err(StartError::Usage(why.to_owned()));
        }
        // This variable used to restrict `--insecure`, so ignoring it would make everyone an admin.
        if self.args.insecure && std::env::var_os("RAMPMETER_REQUIRE_LOGIN").is_some() {
            let why = "RAMPMETER_REQUIRE_LOGIN no longer restricts --insecure: remove one of them";
            return Err(StartError::Usage(why.to_owned()));
        }
        let providers = self.providers.open().map_err(StartError::Usage)?;
        let pki = self.args.pki.as_deref();
        if let Some(dir) = pki.filter(|_| self.newer.wait_for_pki) {
            wait_for(dir).await;
        }
        let mut access = self.args.access(name).map_err(|why| {
            if pki.is_some_and(Pki::awaits_renewal) {
                StartError::Temporary(why)
            } else {
                StartError::Usage(why)
            }
        })?;
        access.providers = providers;
        access.has_public_metrics = self.newer.public_metrics;
        access.store_files = Some(Arc::new(
            self.args.store_files().map_err(StartError::Usage)?,
        ));
        Ok(access)
    }

    /// Opens the store, using the certificates that [`Self::access`] has read.
    ///
    /// # Errors
    /// Fails if the store's URL is invalid, or the server is not a usable Redis.
    pub async fn store(
        &self,
        access: &Access,
        name: ReplicaId,
    ) -> Result<Arc<dyn Store>, StartError> {
        let Self { args, newer, .. } = self;
        let files = access.store_files.clone();
        let settings = Settings {
            tls: files
                .as_ref()
                .map(|files| files.in_use().clone())
                .unwrap_or_default(),
            files,
            sentinel: newer
                .store_sentinel_password
                .clone()
                .map(|password| (newer.store_sentinel_user.clone(), password)),
            trusts_network: newer.trust_store_network || args.insecure,
            timeouts: Timeouts {
                connect: newer.store_connect_timeout,
                call: newer.store_timeout,
            },
        };
        if args.store == "memory" {
            return Ok(Arc::new(memory::MemoryStore::keeping(
                args.events_kept(),
                name,
            )));
        }
        match RedisStore::open_as(settings, args.events_kept(), &args.store, name).await {
            Ok(store) => Ok(store),
            Err(error @ OpenError::Url { .. }) => {
                Err(StartError::Usage(format!("--store: {error}")))
            }
            Err(error) => Err(StartError::Temporary(format!("--store: {error}"))),
        }
    }
}

async fn wait_for(dir: &Path) {
    let mut logged = String::new();
    while let Err(why) = Pki::check_filled(dir) {
        // Log the error only when it changes. Ignore digits in the comparison, because the message
        // for an expired certificate contains an age that changes constantly.
        let kind = why.replace(char::is_numeric, "");
        if std::mem::replace(&mut logged, kind) != logged {
            tracing::warn!("waiting for --pki {}: {why}", dir.display());
        }
        tokio::time::sleep(WAIT_EVERY).await;
    }
}

fn timeout(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(10)..=Duration::from_secs(60);
    let parsed = fleet_config::parse_duration(text).filter(|limit| allowed.contains(limit));
    parsed.ok_or_else(|| "use a duration from 10ms to 60s".to_owned())
}
