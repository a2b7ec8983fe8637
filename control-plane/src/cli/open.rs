//! Opens what the flags name: the CA, the identity providers, the store and the HAProxy ports.

use std::{path::Path, sync::Arc, time::Duration};

use super::Args;
use crate::{
    agent_streams::adapters,
    auth::{Access, AccessOptions, Pki},
    store::{
        OpenError, ReplicaId, Store, memory,
        redis::{RedisStore, Settings, Timeouts},
    },
};

/// How often `--wait-for-pki` checks whether the `--pki` directory contains valid certificates yet.
const WAIT_EVERY: Duration = Duration::from_millis(500);

/// The reason why a control plane failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// A flag or a file is invalid, so restarting will not help.
    #[error("{0}")]
    Usage(String),
    /// The failure may be temporary, so restarting may help.
    #[error("{0}")]
    Temporary(String),
}

impl Args {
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
        if self.require_tls && self.insecure {
            let why =
                "--require-tls (RAMPMETER_REQUIRE_TLS) and --insecure cannot be used together";
            return Err(StartError::Usage(why.to_owned()));
        }
        // This variable used to restrict `--insecure`, so ignoring it would make everyone an admin.
        if self.insecure && std::env::var_os("RAMPMETER_REQUIRE_LOGIN").is_some() {
            let why = "RAMPMETER_REQUIRE_LOGIN no longer restricts --insecure: remove one of them";
            return Err(StartError::Usage(why.to_owned()));
        }
        let providers = self.providers.open().map_err(StartError::Usage)?;
        let pki = self.pki.as_deref();
        if let Some(dir) = pki.filter(|_| self.wait_for_pki) {
            wait_for(dir).await;
        }
        let options = AccessOptions {
            pki,
            name,
            addresses: self.advertise.clone(),
            listen: self.listen.ip(),
            is_insecure: self.insecure,
        };
        let mut access = Access::open(options).map_err(|why| {
            if pki.is_some_and(Pki::awaits_renewal) {
                StartError::Temporary(why)
            } else {
                StartError::Usage(why)
            }
        })?;
        access.providers = providers;
        access.has_public_metrics = self.public_metrics;
        access.store_files = Some(Arc::new(self.store_files().map_err(StartError::Usage)?));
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
        let files = access.store_files.clone();
        let settings = Settings {
            tls: files
                .as_ref()
                .map(|files| files.in_use().clone())
                .unwrap_or_default(),
            files,
            sentinel: self
                .store_sentinel_password
                .clone()
                .map(|password| (self.store_sentinel_user.clone(), password)),
            trusts_network: self.trust_store_network || self.insecure,
            timeouts: Timeouts {
                connect: self.store_connect_timeout,
                call: self.store_timeout,
            },
        };
        if self.store == "memory" {
            return Ok(Arc::new(memory::MemoryStore::keeping(
                self.events_kept(),
                name,
            )));
        }
        match RedisStore::open_as(settings, self.events_kept(), &self.store, name).await {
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
