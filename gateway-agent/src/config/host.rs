//! Loads the host file together with the certificates that it refers to, and reloads them all when
//! any of them changes.
//!
//! A connection keeps the [`Host`] that was active when it was accepted, so changes apply only to
//! new connections.

mod files;
mod gateway_secrets;

use std::{
    hash::{BuildHasher, RandomState},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use agent_core::{
    config::configuration::cut,
    fleet::drive::{Shared, stopped},
};
use arc_swap::ArcSwap;
use fleet_config::{HostConfig, HostLimits, Scheme};
use identity::expiry::{Expiry, check_replacement};
use tokio::{
    sync::{Notify, watch},
    time::{MissedTickBehavior, interval},
};

use self::{files::Files, gateway_secrets::GatewaySecrets};
use crate::serve::tls::{self, ServerTls};

/// How often to check the host file and its certificates for changes.
const CHECK_EVERY: Duration = Duration::from_secs(5);

/// A shared handle to the active settings from the host file (`--host-config`), which are swapped
/// when the file is reloaded.
pub type SharedHost = Arc<ArcSwap<Host>>;

/// This machine's settings, loaded from the host file (`--host-config`): listeners, limits and
/// trusted proxies.
#[derive(Debug, Default)]
pub struct Host {
    /// The listeners, in the order of the host file. If empty, the agent has one plain HTTP
    /// listener at the address from the command line.
    pub(crate) listeners: Vec<Listener>,
    /// The limits on client connections and requests.
    pub limits: HostLimits,
    /// The parsed host file.
    pub config: HostConfig,
    /// The validity periods of the certificates that the host file refers to.
    pub(crate) expiries: Vec<Expiry>,
    /// The secrets of which a gateway must send one, or `None` if its address is proof enough.
    pub(crate) gateway_secrets: Option<GatewaySecrets>,
}

/// Settings of one listener.
#[derive(Debug, Clone, Default)]
pub(crate) struct Listener {
    /// Whether connections begin with a PROXY protocol v2 header.
    pub(crate) proxy_protocol: bool,
    /// The TLS settings, if the listener uses TLS. The handshake follows any PROXY protocol header.
    pub(crate) tls: Option<ServerTls>,
    /// The scheme that clients use to reach the load balancer in front of this listener, if
    /// configured.
    pub(crate) forwarded_proto: Option<Scheme>,
}

impl Host {
    /// Returns the addresses of the host file's listeners. If there are none, the address from the
    /// command line applies.
    pub fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.config
            .listeners
            .iter()
            .map(|listener| listener.address)
    }

    /// Returns the settings of the listener whose index in the host file is `index`, or the default
    /// settings if there is no such listener.
    pub(crate) fn listener(&self, index: usize) -> Listener {
        self.listeners.get(index).cloned().unwrap_or_default()
    }

    /// Returns whether `client` is a trusted proxy, whose `Forwarded` and `X-Forwarded-*` headers
    /// are accepted.
    pub(crate) fn trusts(&self, client: std::net::IpAddr) -> bool {
        let mut trusted = self.config.trusted_proxies.iter();
        trusted.any(|range| range.contains(client)) || self.is_gateway(client)
    }

    /// Returns whether the address `client` alone proves that a gateway has sent a request.
    pub(crate) fn is_gateway(&self, client: std::net::IpAddr) -> bool {
        self.gateway_secrets.is_none() && self.may_be_gateway(client)
    }

    /// Returns whether `client` is listed under `behind_gateway`.
    pub(crate) fn may_be_gateway(&self, client: std::net::IpAddr) -> bool {
        let mut gateways = self.config.behind_gateway.iter();
        gateways.any(|range| range.contains(client))
    }

    fn load(path: &Path, config: HostConfig, files: &Files) -> Result<Self, String> {
        let listener = |listener: &fleet_config::Listener| {
            let address = listener.address;
            let tls = listener.tls.as_ref();
            let tls = tls.map(|tls| tls::load(tls, |path| files.bytes(path)));
            let tls = tls.transpose();
            Ok(Listener {
                proxy_protocol: listener.proxy_protocol,
                forwarded_proto: listener.forwarded_proto,
                tls: tls
                    .map_err(|error| format!("{}: listener {address}: {error}", path.display()))?,
            })
        };
        let listeners: Result<_, String> = config.listeners.iter().map(listener).collect();
        for warning in &config.warnings {
            tracing::warn!("{}: {warning}", path.display());
        }
        let expiries = files.expiries(&config);
        for why in expiries.iter().filter_map(|expiry| expiry.check().err()) {
            tracing::error!("{why}: clients will reject this certificate");
        }
        let secrets = config.gateway_secret_file.as_ref().map(|file| {
            let secrets = GatewaySecrets::parse(&files.text(file)?);
            secrets.map_err(|why| format!("gateway_secret_file {}: {why}", file.display()))
        });
        Ok(Self {
            gateway_secrets: secrets.transpose()?,
            expiries,
            listeners: listeners?,
            limits: config.limits.clone(),
            config,
        })
    }
}

/// The host settings, together with the state needed to reload them from the host file.
#[derive(Debug, Default)]
pub struct HostFile {
    path: Option<PathBuf>,
    /// The hash of the host file and its certificate files as of the last load, whether or not they
    /// were valid. It is used to detect changes.
    seen: u64,
    /// The contents of the host file and its certificate files from which the active settings were
    /// loaded. If a renewed certificate is not valid, the version kept here stays in use.
    in_use: Files,
    hasher: RandomState,
    host: SharedHost,
}

impl HostFile {
    /// Loads the host file given with `--host-config`, or uses the default settings if `path` is
    /// `None`.
    ///
    /// # Errors
    ///
    /// Returns a message for the file's author if the file is invalid.
    pub fn open(path: Option<PathBuf>) -> Result<Self, String> {
        let Some(path) = path else {
            return Ok(Self::default());
        };
        let files = Files::read(&path, &HostConfig::default());
        let host = Host::load(&path, files.config(&path)?, &files)?;
        let hasher = RandomState::new();
        Ok(Self {
            seen: hasher.hash_one((&files, files.validity(&path))),
            path: Some(path),
            in_use: files,
            hasher,
            host: Arc::new(ArcSwap::from_pointee(host)),
        })
    }

    /// Returns the handle to the active host settings.
    pub fn host(&self) -> &SharedHost {
        &self.host
    }

    /// Reloads the host file and its certificates if any of them has changed. Returns whether there
    /// was a change.
    ///
    /// # Errors
    ///
    /// Returns a message, once per change, if the new file is invalid. The previous file stays
    /// active, but its certificates are still renewed, so that an uncorrected mistake does not let
    /// them expire.
    pub fn reload(&mut self) -> Result<bool, String> {
        let Some(path) = &self.path else {
            return Ok(false);
        };
        let running = self.host.load_full();
        let mut files = Files::read(path, &running.config);
        let seen = self.hasher.hash_one((&files, files.validity(path)));
        if seen == std::mem::replace(&mut self.seen, seen) {
            return Ok(false);
        }
        let refused = files.keep_valid(&self.in_use, &running.config);
        let config = files.config(path);
        let config = config.and_then(|config| fits(path, &running, config));
        let config = config.and_then(|config| {
            check_replacement(&running.expiries, &files.expiries(&config)).map(|()| config)
        });
        match config.and_then(|config| Host::load(path, config, &files)) {
            Ok(next) => {
                self.host.store(Arc::new(next));
                self.in_use = files;
                if refused.is_empty() {
                    Ok(true)
                } else {
                    Err(refused.join("; "))
                }
            }
            Err(error) => {
                if let Ok(renewed) = Host::load(path, running.config.clone(), &files) {
                    self.host.store(Arc::new(renewed));
                    self.in_use = files;
                }
                Err(error)
            }
        }
    }
}

/// Checks that a changed host file has the same listener addresses as the active one, because
/// changing the addresses requires a restart.
fn fits(path: &Path, running: &Host, config: HostConfig) -> Result<HostConfig, String> {
    let addresses = config.listeners.iter().map(|listener| listener.address);
    if addresses.eq(running.addresses()) {
        Ok(config)
    } else {
        Err(format!(
            "{}: the listener addresses have changed; restart the agent to apply this change",
            path.display()
        ))
    }
}

/// Applies each valid change to the host file or its certificates, until `stop` is set.
pub(crate) async fn watch(
    control: Shared,
    mut file: HostFile,
    reload: Arc<Notify>,
    mut stop: watch::Receiver<bool>,
) {
    if file.path.is_none() {
        return;
    }
    let mut tick = interval(CHECK_EVERY);
    tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        tokio::select! {
            _ = tick.tick() => {}
            () = reload.notified() => {}
            () = stopped(&mut stop) => return,
        }
        // Reading files and checking keys can be slow, so keep that work off the control thread.
        let reloaded = tokio::task::spawn_blocking(move || (file.reload(), file)).await;
        let Ok((outcome, same)) = reloaded else {
            tracing::error!(
                "the task that reloads the host file panicked; further changes to the file will \
                 be ignored"
            );
            return;
        };
        file = same;
        match outcome {
            Ok(false) => {}
            Ok(true) => {
                tracing::info!("reloaded the host file and its certificates");
                control.lock().host_error = None;
            }
            Err(error) => {
                tracing::error!(
                    "rejected the changed host file or certificate, keeping the previous one: \
                     {error}"
                );
                control.lock().host_error = Some(cut(error));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use agent_core::fleet::{control::Control, local::Identity};
    use fleet_rules::{AgentId, PopId};
    use test_support::until;

    use super::*;

    fn file(text: &str) -> (tempfile::TempDir, PathBuf) {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("host.yaml");
        fs::write(&path, text).expect("written");
        (dir, path)
    }

    #[test]
    fn without_a_file_everything_is_as_by_default() {
        let mut file = HostFile::open(None).expect("there is nothing to read");
        let host = file.host().load_full();
        assert_eq!(host.limits, HostLimits::default());
        assert_eq!(host.addresses().count(), 0);
        assert!(!host.listener(0).proxy_protocol && host.listener(0).tls.is_none());
        assert_eq!(file.reload(), Ok(false));
    }

    #[test]
    fn an_invalid_file_is_refused_with_all_its_errors() {
        let (_dir, path) = file("limits: {max_headers: 1}\nlisteners: []\n");
        let error = HostFile::open(Some(path)).expect_err("two things are wrong");
        assert!(
            error.contains("max_headers") && error.contains("0 listeners"),
            "{error}"
        );
        let (dir, _) = file("");
        let missing = dir.path().join("missing.yaml");
        let error = HostFile::open(Some(missing)).expect_err("there is none");
        assert!(error.contains("missing.yaml cannot be read"), "{error}");
    }

    #[test]
    fn a_good_change_is_taken_and_a_bad_one_leaves_what_was() {
        let (_dir, path) = file("trusted_proxies: [10.0.0.0/8]\n");
        let mut file = HostFile::open(Some(path.clone())).expect("a good file");
        let client = "10.1.2.3".parse().expect("an address");
        assert!(file.host().load().trusts(client));
        for bad in ["trusted_proxies: [10.0.0.0/99]\n", "\u{0}", "unknown: 1\n"] {
            fs::write(&path, bad).expect("written");
            file.reload().expect_err(bad);
            assert!(file.host().load().trusts(client), "{bad}");
        }
        fs::write(&path, "trusted_proxies: []\n").expect("written");
        assert_eq!(file.reload(), Ok(true));
        assert!(!file.host().load().trusts(client));
    }

    #[test]
    fn an_empty_key_is_rejected_at_the_start_and_later() {
        let (_dir, path) = file("rejection_status:\n");
        assert!(HostFile::open(Some(path.clone())).is_err());
        fs::write(&path, "{}").expect("written");
        let mut file = HostFile::open(Some(path.clone())).expect("a good file");
        for (text, is_accepted) in [
            ("rejection_status: 429\n", true),
            ("rejection_status:\n", false),
            ("rejection_status:\n# Again.\n", false),
        ] {
            fs::write(&path, text).expect("written");
            assert_eq!(file.reload().is_ok(), is_accepted, "{text}");
        }
    }

    #[test]
    fn other_addresses_need_a_restart_and_other_settings_of_a_listener_do_not() {
        let (_dir, path) = file("listeners: [{address: \"127.0.0.1:8080\"}]\n");
        let mut file = HostFile::open(Some(path.clone())).expect("a good file");
        for other in [
            "listeners: [{address: \"127.0.0.1:8081\"}]\n",
            "listeners: [{address: \"127.0.0.1:8080\"}, {address: \"127.0.0.1:8081\"}]\n",
            "limits: {max_headers: 50}\n",
        ] {
            fs::write(&path, other).expect("written");
            let error = file.reload().expect_err(other);
            assert!(
                error.ends_with("restart the agent to apply this change"),
                "{error}"
            );
        }
        let same = "listeners: [{address: \"127.0.0.1:8080\", proxy_protocol: true}]\n";
        fs::write(&path, same).expect("written");
        assert_eq!(file.reload(), Ok(true));
        assert!(file.host().load().listener(0).proxy_protocol);
    }

    #[tokio::test(start_paused = true)]
    async fn a_change_is_found_when_notified_and_by_polling() {
        let (_dir, path) = file("limits: {max_headers: 50}\n");
        let file = HostFile::open(Some(path.clone())).expect("a good file");
        let host = file.host().clone();
        let (stop, stopping) = watch::channel(false);
        let reload = Arc::new(Notify::new());
        let identity = Identity {
            agent: AgentId::new("a1").expect("a name"),
            pop: PopId::new("p").expect("a name"),
        };
        let control = Shared::new(Control::new(identity, 1));
        let watching = super::watch(control.clone(), file, reload.clone(), stopping);
        let watching = tokio::spawn(watching);
        fs::write(&path, "limits: {max_headers: 60}\n").expect("written");
        reload.notify_one();
        until("the host file is seen", || {
            host.load().limits.max_headers == 60
        })
        .await;
        fs::write(&path, "limits: {max_headers: 70}\n").expect("written");
        until("the host file is seen", || {
            host.load().limits.max_headers == 70
        })
        .await;
        fs::write(&path, "limits: {max_headers: 7}\n").expect("written");
        reload.notify_one();
        until("the host file is seen", || {
            control.lock().host_error.is_some()
        })
        .await;
        fs::write(&path, "limits: {max_headers: 80}\n").expect("written");
        reload.notify_one();
        until("the host file is seen", || {
            control.lock().host_error.is_none()
        })
        .await;
        stop.send_replace(true);
        watching.await.expect("it stops");
    }

    #[test]
    fn an_expired_certificate_replaces_no_valid_one_and_holds_up_no_other() {
        let authority = crate::tests::pki::Authority::new();
        authority.sign_for_years("a", 2020..2100);
        authority.sign_for_years("b", 2020..2100);
        let (_dir, path) = file(&authority.host(&["a", "b"], ""));
        let mut file = HostFile::open(Some(path.clone())).expect("a good file");
        let before = file.host().load().expiries.clone();
        authority.sign_for_years("b", 2020..2101);
        for (years, why) in [
            (2020..2021, "a.pem expired at 2021"),
            (2099..2100, "not valid before 2099"),
        ] {
            authority.sign_for_years("a", years);
            assert!(file.reload().expect_err(why).contains(why));
            let now = &file.host().load().expiries;
            assert!(now[0] == before[0] && now[1] != before[1]);
        }
        authority.sign_for_years("a", 2020..2102);
        assert_eq!(file.reload(), Ok(true));
        authority.sign_for_years("c", 2020..2021);
        fs::write(path, authority.host(&["c"], "")).expect("written");
        file.reload().expect_err("under another name");
        assert_eq!(file.host().load().expiries.len(), 2);
    }
}
