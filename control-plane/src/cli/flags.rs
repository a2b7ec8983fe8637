//! The whole command line: [`Args`], which is released and gains no field, and the newer flags.

use std::{path::Path, sync::Arc, time::Duration};

use clap::{ArgMatches, Args as _, Command, CommandFactory, FromArgMatches};

use super::{Args, adapters::AdapterFlags, providers::Providers};
use crate::{
    access::{Access, Pki},
    store::{
        self, OpenError, ReplicaId, Store,
        redis::{RedisStore, Settings, Timeouts},
    },
};

/// How often an unfilled `--pki` is read.
const WAIT_EVERY: Duration = Duration::from_millis(500);

/// All flags of `control-plane`.
pub struct Flags {
    /// Those of the first releases.
    pub args: Args,
    newer: Newer,
    providers: Providers,
    adapters: AdapterFlags,
}

#[derive(clap::Args)]
struct Newer {
    #[command(flatten)]
    log_format: program::log::LogFormat,

    /// Trust no address, not even 127.0.0.1: plain text gets only health checks. Needed behind any
    /// proxy or sidecar. This machine's admin uses `rampctl --local-pki DIR`
    #[arg(long, env = "RAMPMETER_REQUIRE_TLS", requires = "pki")]
    require_tls: bool,

    /// Let everybody read /metrics, in spite of --require-tls and --require-login
    #[arg(long, env = "RAMPMETER_PUBLIC_METRICS")]
    public_metrics: bool,

    /// Make no authority in --pki: wait until something else has put valid files there
    #[arg(long, env = "RAMPMETER_WAIT_FOR_PKI", requires = "pki")]
    wait_for_pki: bool,

    /// How long a call to the store may take; without it four round trips, 300ms to 2s
    #[arg(long, value_name = "DURATION", env = "RAMPMETER_STORE_TIMEOUT", value_parser = timeout)]
    store_timeout: Option<Duration>,

    /// How long connecting to it may take; without it 500ms, doubled after each time-out up to 4s
    #[arg(long, value_name = "DURATION", env = "RAMPMETER_STORE_CONNECT_TIMEOUT", value_parser = timeout)]
    store_connect_timeout: Option<Duration>,

    /// User at the sentinels
    #[arg(
        long,
        value_name = "NAME",
        env = "RAMPMETER_STORE_SENTINEL_USER",
        requires = "store_sentinel_password"
    )]
    store_sentinel_user: Option<String>,

    /// Password of the sentinels, if it is not that of --store
    #[arg(
        long,
        value_name = "PASSWORD",
        env = "RAMPMETER_STORE_SENTINEL_PASSWORD",
        hide_env_values = true
    )]
    store_sentinel_password: Option<String>,
}

/// Why a control plane does not start.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// A flag or a file is wrong.
    #[error("{0}")]
    Usage(String),
    /// Starting again may help.
    #[error("{0}")]
    Temporary(String),
}

impl Flags {
    /// For the parser.
    pub fn command() -> Command {
        AdapterFlags::augment_args(Providers::augment(Newer::augment_args(Args::command())))
    }

    /// Whether the log is JSON.
    pub fn logs_json(&self) -> bool {
        self.newer.log_format.is_json()
    }

    /// From what [`Self::command`] has parsed.
    ///
    /// # Errors
    /// A flag is wrong.
    pub fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self {
            args: Args::from_arg_matches(matches)?,
            newer: Newer::from_arg_matches(matches)?,
            providers: Providers::read(matches)?,
            adapters: AdapterFlags::from_arg_matches(matches)?,
        })
    }

    /// The settings for Envoys and HAProxys, with their ports bound.
    ///
    /// # Errors
    /// A flag is wrong, or a port is in use.
    pub async fn adapters(&self) -> Result<crate::adapters::AdapterOptions, StartError> {
        self.adapters.open().await
    }

    /// Who may call the replica of this name.
    ///
    /// # Errors
    /// A flag or a file is wrong.
    pub async fn access(&self, name: &str) -> Result<Access, StartError> {
        // Not for the parser to settle, which lets a flag win over the environment.
        if self.newer.require_tls && self.args.insecure {
            let why = "--require-tls (RAMPMETER_REQUIRE_TLS) and --insecure exclude each other";
            return Err(StartError::Usage(why.to_owned()));
        }
        let providers = self.providers.open().map_err(StartError::Usage)?;
        let pki = self.args.pki.as_deref();
        if let Some(dir) = pki.filter(|_| self.newer.wait_for_pki) {
            wait_for(dir).await;
        }
        let mut access =
            self.args
                .access(name)
                .map_err(|why| match pki.is_some_and(Pki::awaits_renewal) {
                    true => StartError::Temporary(why),
                    false => StartError::Usage(why),
                })?;
        if pki.is_some() && !self.newer.require_tls {
            tracing::info!(
                "plain text from 127.0.0.1 is trusted: behind a proxy or a sidecar, add --require-tls"
            );
        }
        access.providers = providers;
        access.requires_tls = self.newer.require_tls;
        access.has_public_metrics = self.newer.public_metrics;
        access.store_files = Some(Arc::new(
            self.args.store_files().map_err(StartError::Usage)?,
        ));
        Ok(access)
    }

    /// Opens the store, with the certificates that [`Self::access`] has read.
    ///
    /// # Errors
    /// Its URL is wrong, or it answers as no usable Redis.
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
            timeouts: Timeouts {
                connect: newer.store_connect_timeout,
                call: newer.store_timeout,
            },
        };
        if args.store == "memory" {
            return Ok(Arc::new(store::memory::MemoryStore::keeping(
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
        // Without the age of an expired certificate, which changes all the time.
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
    parsed.ok_or_else(|| "use 10ms to 60s".to_owned())
}
