//! Manages the certificate with which the agent authenticates to the control plane. The agent
//! obtains it with a join token, and renews it automatically.
//!
//! `cert.pem` holds both the certificate and its key, so that a crash cannot leave them mismatched.
//! A team that runs its own CA may keep the key in `key.pem`, and must renew both itself.

pub(crate) mod admin;
mod files;
mod shared_folder;

use std::{
    fmt,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::{Duration, SystemTime},
};

use fleet_rules::{AgentId, PopId};
use identity::{
    AUTHORITY, CERTIFICATE, Certificate, Claims, Folder, Holder, JoinToken, Own, Roots,
    SigningRequest, Trust, expiry::Expiry,
};
use parking_lot::Mutex;
use rampmeter_api::v1::{self, identity_service_client::IdentityServiceClient};
use tokio::{
    sync::Notify,
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};
use tower::service_fn;

use self::{
    admin::AdminGuard,
    files::{Files, InUse},
};
use crate::{
    dice::uniform,
    fleet::{
        local::Identity,
        stream::{End, PATIENCE, ended_by, with_causes},
    },
};

/// The name of the file that records how this agent last joined the fleet. It holds the join
/// token's ID, the POP and the control plane's address.
const JOINED: &str = "joined-with";

/// The name of a temporary file that is written to check that the directory is writable.
const PROBE: &str = "probe";

/// How often a connected agent checks whether its certificate needs renewal.
const CHECK_EVERY: Duration = Duration::from_secs(60);

/// The period over which agents randomly spread their certificate renewals after the fleet's CA has
/// changed, so that they do not all renew at once.
const SPREAD: Duration = Duration::from_secs(10);

/// How long to wait before retrying a failed certificate renewal.
const AFTER_FAILURE: Duration = Duration::from_mins(10);

/// The agent's certificate, and the CAs that it trusts to identify control planes.
pub struct Credentials {
    folder: Folder,
    /// The join token, both parsed and as its original text.
    token: Option<(JoinToken, String)>,
    /// Whether the join token was rejected, and the agent uses its existing certificate instead.
    refused: AtomicBool,
    admin: AdminGuard,
    in_use: Mutex<InUse>,
    /// Notified when the set of trusted CAs changes.
    trusts_others: Notify,
}

/// Prints only the credentials' directory, to keep secrets out of logs.
impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Credentials").field(&self.folder).finish()
    }
}

/// How this agent last joined the fleet: the join token's ID, the POP and the control plane's
/// address.
struct Joined {
    token: String,
    pop: String,
    host: String,
}

impl Joined {
    /// Reads the record of the last join, or returns `None` if this agent has never joined.
    fn read(folder: &Folder) -> Option<Self> {
        let text = folder.read(JOINED).ok()??;
        let mut words = text.split_whitespace().map(str::to_owned);
        Some(Self {
            token: words.next()?,
            pop: words.next()?,
            host: words.next()?,
        })
    }
}

impl Credentials {
    /// Opens the credentials in `dir`, or prepares to obtain them with a join token. An agent that
    /// has joined before starts even if its credentials are unusable, because it has requests to
    /// serve.
    ///
    /// # Errors
    /// Fails if the agent has never joined, and has neither a certificate nor a valid token. Also
    /// fails if the directory belongs to a control plane.
    pub fn open(dir: &Path, token: Option<&str>) -> Result<Self, String> {
        let read = token.map(JoinToken::unchecked).transpose();
        let credentials = Self {
            folder: Folder::open(dir).map_err(|error| error.to_string())?,
            token: match (&read, token) {
                (Ok(Some((read, _))), Some(text)) => Some((read.clone(), text.to_owned())),
                _ => None,
            },
            refused: AtomicBool::new(false),
            admin: AdminGuard::default(),
            in_use: Mutex::default(),
            trusts_others: Notify::new(),
        };
        if credentials.token.is_some() {
            shared_folder::check(&credentials.folder)?;
        }
        let problem = match (read, credentials.files()) {
            (Ok(Some(_)), _) | (Ok(None), Ok(_)) => return Ok(credentials),
            (Err(why), _) => format!("--join: {why}"),
            (Ok(None), Err(why)) => format!(
                "{why}; create a join token with rampctl join create, and start the agent with \
                 --join TOKEN@HOST:PORT"
            ),
        };
        if Joined::read(&credentials.folder).is_none() {
            return Err(problem);
        }
        tracing::error!("{problem}; starting anyway, because this agent has joined before");
        Ok(credentials)
    }

    /// Returns the `HOST:PORT` of the control plane through which this agent last joined the fleet,
    /// as recorded in the credentials directory `dir`.
    pub fn last_host(dir: &Path) -> Option<String> {
        let folder = dir.is_dir().then(|| Folder::open(dir).ok())??;
        Joined::read(&folder).map(|joined| joined.host)
    }

    /// Returns the POP that the join token or the certificate was issued for.
    pub fn pop(&self) -> Option<PopId> {
        let of_token = self.token.as_ref().map(|(token, _)| token.pop.clone());
        let of_certificate = || match self.files().ok()?.certificate.holder {
            Holder::Agent { pop, .. } => Some(pop),
            _ => None,
        };
        let of_join = || PopId::new(&Joined::read(&self.folder)?.pop).ok();
        of_token.or_else(of_certificate).or_else(of_join)
    }

    /// Returns the agent name that the certificate was issued for.
    pub fn agent(&self) -> Option<AgentId> {
        match self.files().ok()?.certificate.holder {
            Holder::Agent { agent, .. } => Some(agent),
            _ => None,
        }
    }

    fn files(&self) -> Result<Files, String> {
        let mut in_use = self.in_use.lock();
        let read = Files::read(&self.folder);
        // Skip the validity check if the agent joined with a token. Its certificate then comes from
        // the control plane, and clock skew can make a new certificate appear not yet valid.
        if self.token.is_some() || Joined::read(&self.folder).is_some() {
            read
        } else {
            in_use.replace(read)
        }
    }

    /// Returns the expiry times of the certificates in use.
    pub fn expiries(&self) -> Vec<Expiry> {
        self.files().map(|files| files.expiries).unwrap_or_default()
    }

    /// Returns the agent's own certificate.
    pub fn certificate(&self) -> Option<Certificate> {
        self.files().ok().map(|files| files.certificate)
    }

    /// Returns a TLS acceptor for the admin port, or `None` if the agent has no certificate yet.
    pub fn acceptor(&self) -> Option<TlsAcceptor> {
        let files = self.files().ok()?;
        let config = identity::server(&files.roots, &files.own, "http/1.1").ok()?;
        Some(TlsAcceptor::from(config))
    }

    /// Connects to a control plane as `who`, first joining the fleet or renewing the certificate if
    /// necessary.
    pub(crate) async fn connect(&self, to: &Endpoint, who: &Identity) -> Result<Channel, End> {
        let files = match self.new_token() {
            Some((token, text)) => match self.join(to, who, token, text).await {
                Ok(files) => files,
                Err(end) => self.without(token, end, who)?,
            },
            None => self.files().map_err(End::Lost)?,
        };
        let files = self.check(files, who)?;
        let channel = open(to, Trust::Roots(files.roots.clone()), Some(&files.own)).await?;
        let now = SystemTime::now();
        if !files.is_due(now) {
            return Ok(channel);
        }
        match self.renew(channel.clone()).await {
            Ok(new) if files.certificate.until <= now => {
                open(to, Trust::Roots(new.roots), Some(&new.own)).await
            }
            Err(end) if files.certificate.until <= now => Err(end),
            Err(end) => {
                tracing::debug!(
                    ?end,
                    "could not renew the certificate, but it is still valid"
                );
                Ok(channel)
            }
            Ok(_) => Ok(channel),
        }
    }

    /// Returns the join token if it has not been used yet. A new token takes precedence over the
    /// certificate on disk, which may be revoked or belong to another fleet.
    fn new_token(&self) -> Option<&(JoinToken, String)> {
        let token = self
            .token
            .as_ref()
            .filter(|_| !self.refused.load(Relaxed))?;
        let last = Joined::read(&self.folder);
        let has_joined = last.is_some_and(|last| last.token == token.0.id) && self.files().is_ok();
        (!has_joined).then_some(token)
    }

    /// Falls back to the certificate on disk after the control plane has rejected the join token.
    /// Fails unless that certificate belongs to this agent.
    fn without(&self, token: &JoinToken, end: End, who: &Identity) -> Result<Files, End> {
        let End::Refused(why) = &end else {
            return Err(end);
        };
        let files = self
            .files()
            .ok()
            .and_then(|files| self.check(files, who).ok());
        let Some(files) = files else {
            return Err(end);
        };
        // Stop using the rejected join token. The exception is a rejection because another agent
        // has the same name: that agent may be shutting down, so a later attempt with the token can
        // succeed.
        if why.code() != Code::AlreadyExists {
            self.refused.store(true, Relaxed);
            let token = &token.id;
            let why = why.message();
            tracing::warn!(
                token,
                "--join: {why}; continuing with the existing certificate"
            );
        }
        Ok(files)
    }

    fn check(&self, files: Files, who: &Identity) -> Result<Files, End> {
        let wanted = Holder::Agent {
            pop: who.pop.clone(),
            agent: who.agent.clone(),
        };
        if files.certificate.holder == wanted {
            Ok(files)
        } else {
            Err(End::Refused(Status::permission_denied(format!(
                "{} is for {}, but this agent runs as {}: remove --id and --pop, or join with a new \
                 join token",
                self.folder.path(self.folder.names()[1]).display(),
                files.certificate.holder.in_words(),
                wanted.in_words()
            ))))
        }
    }

    async fn join(
        &self,
        to: &Endpoint,
        who: &Identity,
        token: &JoinToken,
        text: &str,
    ) -> Result<Files, End> {
        let refused =
            |why: &dyn fmt::Display| End::Refused(Status::unauthenticated(why.to_string()));
        let (_, authority) = JoinToken::unchecked(text).map_err(|why| refused(&why))?;
        // Check first that the directory is writable. Otherwise the agent would keep requesting
        // certificates that it cannot save.
        let probe = self.folder.write(PROBE, "");
        let probe = probe.and_then(|()| self.folder.remove(PROBE));
        probe.map_err(|why| refused(&why))?;
        // Trust only the CA that the join token names, so that the token's secret is sent only to
        // control planes certified by that CA.
        let channel = open(to, Trust::Pinned(authority.to_owned()), None).await?;
        let request = SigningRequest::new().map_err(|why| refused(&why))?;
        let join = v1::JoinRequest {
            token: text.to_owned(),
            agent: who.agent.to_string(),
            signing_request: request.pem.clone(),
        };
        let mut client = IdentityServiceClient::new(channel);
        let answer = timeout(PATIENCE, client.join(join)).await.map_err(late)?;
        let answer = answer.map_err(ended_by)?.into_inner();
        let files = self.keep(&answer.certificate, &request.key, &answer.authorities)?;
        let host = to
            .uri()
            .authority()
            .map_or("", |authority| authority.as_str());
        let joined = format!("{} {} {host}", token.id, token.pop);
        let joined = self.folder.write(JOINED, joined);
        joined.map_err(|why| refused(&why))?;
        tracing::info!(
            "joined the fleet as {}",
            files.certificate.holder.in_words()
        );
        Ok(files)
    }

    async fn renew(&self, channel: Channel) -> Result<Files, End> {
        let request = SigningRequest::new().map_err(|error| End::Lost(error.to_string()))?;
        let renew = v1::RenewRequest {
            signing_request: request.pem.clone(),
        };
        let mut client = IdentityServiceClient::new(channel);
        let answer = timeout(PATIENCE, client.renew(renew)).await.map_err(late)?;
        let answer = answer.map_err(ended_by)?.into_inner();
        let files = self.keep(&answer.certificate, &request.key, &answer.authorities)?;
        tracing::info!(
            "renewed the certificate of {}",
            files.certificate.holder.in_words()
        );
        Ok(files)
    }

    fn keep(&self, certificate: &str, key: &str, authorities: &str) -> Result<Files, End> {
        let lost = |error: identity::FolderError| End::Lost(error.to_string());
        // Skip writing the CA file if this directory belongs to a control plane, because the
        // control plane maintains that file itself.
        if !shared_folder::has_ca_key(&self.folder) {
            self.folder.write(AUTHORITY, authorities).map_err(lost)?;
        }
        let both = format!("{certificate}{key}");
        self.folder.write(CERTIFICATE, both).map_err(lost)?;
        self.files().map_err(End::Lost)
    }

    /// Replaces the trusted CAs with those that the control plane has sent.
    pub(crate) fn trust(&self, authorities: &str) {
        // Do not overwrite the CA file if something else maintains it. There are two such cases:
        // the agent never joined with a token and so uses an external CA, or a control plane shares
        // this directory.
        if Joined::read(&self.folder).is_none() || shared_folder::has_ca_key(&self.folder) {
            return;
        }
        let kept = self.folder.read(AUTHORITY).ok().flatten();
        if authorities.is_empty() || kept.as_deref() == Some(authorities) {
            return;
        }
        match Roots::from_pem(authorities) {
            Ok(roots) => {
                let trusted = roots.fingerprints();
                match self.folder.write(AUTHORITY, authorities) {
                    Ok(()) => {
                        tracing::info!(trusted, "the fleet's CA certificates have changed");
                        self.trusts_others.notify_one();
                    }
                    Err(error) => tracing::warn!(%error, "cannot save the fleet's CA certificates"),
                }
            }
            Err(error) => tracing::warn!(%error, "the control plane sent no valid CA certificates"),
        }
    }

    /// Renews the certificate over `channel` whenever renewal is due.
    pub(crate) async fn keep_valid(&self, channel: Channel) -> ! {
        let _connected = self.admin.ask_over(channel.clone());
        while Joined::read(&self.folder).is_none() {
            // This certificate comes from an external CA, so the agent does not renew it. Reread
            // the files regularly anyway, so that an invalid replacement is logged.
            sleep(CHECK_EVERY).await;
            drop(self.files());
        }
        loop {
            tokio::select! {
                () = sleep(CHECK_EVERY.mul_f64(0.5 + uniform())) => {}
                // Wait a random time before renewing the certificate, because all agents learn of a
                // CA change at the same moment.
                () = self.trusts_others.notified() => sleep(SPREAD.mul_f64(uniform())).await,
            }
            if !self
                .files()
                .is_ok_and(|files| files.is_due(SystemTime::now()))
            {
                continue;
            }
            if let Err(end) = self.renew(channel.clone()).await {
                tracing::warn!(
                    ?end,
                    "cannot renew the certificate; trying again in 10 minutes"
                );
                sleep(AFTER_FAILURE).await;
            }
        }
    }
}

fn late(_: tokio::time::error::Elapsed) -> End {
    End::Lost(format!("no response within {PATIENCE:?}"))
}

async fn open(to: &Endpoint, trust: Trust, own: Option<&Own>) -> Result<Channel, End> {
    let tls = identity::client(trust, own).map_err(|error| End::Lost(error.to_string()))?;
    let connector = service_fn(move |uri| identity::connect(uri, Arc::clone(&tls)));
    let connected = timeout(PATIENCE, to.connect_with_connector(connector)).await;
    let connected = connected.map_err(late)?;
    connected.map_err(|error| End::Lost(with_causes(&error)))
}
