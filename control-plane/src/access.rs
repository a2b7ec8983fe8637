//! Who may call what: TLS, certificates, tokens and roles.
//!
//! `agents/accept.rs` learns who is at the other end of a connection ([`Peer`]); [`Guard`] decides
//! for each call whether that is enough, and leaves [`Who`] in the request for its handler.

mod authorise;
pub(crate) mod durability;
mod ending;
mod guard;
pub(crate) mod makers;
mod metrics;
mod oidc;
mod owners;
mod peer;
mod pki;
mod refusals;
mod revoking;
mod rules;

use std::{
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicBool},
    time::{Duration, Instant, SystemTime},
};

use http::{HeaderMap, header};
use identity::Holder;
use tokio::sync::watch;

pub(crate) use self::{
    ending::until_ended,
    guard::LearnKeys,
    oidc::{MAX_NAME, aliases},
    owners::{OnlyOwners, OwnerRoles},
    revoking::{REVOKED_FOR, change_here, lift, restore, sync, until_lifted},
};
pub use self::{
    guard::{Guard, Guarded},
    oidc::{Oidc, RoleRule},
    peer::{Peer, Proof},
    pki::Pki,
    refusals::{Refusals, RefusedCaller},
    revoking::{Subject, change, run},
};
use crate::store::{AccessRecord, StoreFiles};

/// Certificates begin 5 minutes ago, as clocks differ. What was revoked since then must be known.
const SYNCED_WITHIN: Duration = Duration::from_mins(4);

/// Who calls, as far as that is known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    /// Somebody on a connection that needs no proof.
    Anybody,
    /// The holder of a token or a certificate.
    Known(Known),
}

/// The holder of a token or a certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    /// Who it is.
    pub holder: Holder,
    /// The token's id; `None`: it is a certificate.
    pub token: Option<String>,
    /// When that was made.
    pub made: SystemTime,
    /// When it expires.
    pub until: SystemTime,
}

impl Who {
    /// The holder with its proof, if it is known.
    pub fn known(&self) -> Option<&Known> {
        match self {
            Self::Anybody => None,
            Self::Known(known) => Some(known),
        }
    }

    /// The holder, if it is known.
    pub fn holder(&self) -> Option<&Holder> {
        self.known().map(|known| &known.holder)
    }
}

/// From where plain text is taken.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PlainText {
    /// Everywhere: the network is trusted.
    Everywhere,
    /// This machine.
    ThisMachine,
}

/// How a replica is started.
pub struct AccessOptions<'a> {
    /// The folder with the authority; `None`: there is no TLS.
    pub pki: Option<&'a Path>,
    /// The replica's name.
    pub name: &'a str,
    /// Where agents reach the control planes: `HOST:PORT`.
    pub addresses: Vec<String>,
    /// Where it listens.
    pub listen: IpAddr,
    /// From where plain text is taken.
    pub plain_text: PlainText,
    /// Changes need a token from this machine, too.
    pub requires_login: bool,
    /// The team's own identity provider.
    pub oidc: Option<Oidc>,
}

/// Who may call this replica, and who was refused.
pub struct Access {
    /// Certificates; `None`: there is no TLS.
    pub pki: Option<Pki>,
    /// Where agents reach the control planes: `HOST:PORT`.
    pub addresses: Vec<String>,
    /// What was revoked.
    pub record: watch::Sender<Arc<AccessRecord>>,
    /// Who was refused.
    pub refusals: Refusals,
    /// When the store said last what was revoked.
    pub synced: Mutex<Option<Instant>>,
    /// Neither the store nor `--pki` keeps revocations over a restart.
    forgets: AtomicBool,
    plain_text: PlainText,
    requires_login: bool,
    /// No address is trusted, and plain text gets only health checks.
    pub(crate) requires_tls: bool,
    /// Everybody may read `/metrics`.
    pub(crate) has_public_metrics: bool,
    pub(crate) providers: Vec<Oidc>,
    /// For the metrics of their certificates.
    pub(crate) store_files: Option<Arc<StoreFiles>>,
}

/// Believes everybody, as on a trusted network.
impl Default for Access {
    fn default() -> Self {
        Self {
            pki: None,
            addresses: Vec::new(),
            record: watch::Sender::default(),
            refusals: Refusals::default(),
            synced: Mutex::default(),
            forgets: AtomicBool::new(false),
            plain_text: PlainText::Everywhere,
            requires_login: false,
            requires_tls: false,
            has_public_metrics: false,
            providers: Vec::new(),
            store_files: None,
        }
    }
}

impl Access {
    /// Opens the folder with the authority, which is made at the first start.
    ///
    /// # Errors
    /// A file there is missing or wrong.
    pub fn open(options: AccessOptions<'_>) -> Result<Self, String> {
        let mut names: Vec<_> = options.addresses.iter().map(|a| host(a)).collect();
        if !options.listen.is_unspecified() {
            names.push(options.listen.to_string());
        }
        let open = |dir| Pki::open(dir, options.name, &names);
        let pki = options.pki.map(open).transpose()?;
        let kept = pki.as_ref().map(Pki::kept).unwrap_or_default();
        Ok(Self {
            pki,
            addresses: options.addresses,
            record: watch::Sender::new(Arc::new(kept)),
            plain_text: options.plain_text,
            requires_login: options.requires_login,
            providers: options.oidc.into_iter().collect(),
            ..Self::default()
        })
    }

    /// Whether this replica knows all that was revoked before a certificate would begin.
    pub fn knows_revocations(&self) -> bool {
        let synced = *self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        synced.is_some_and(|at| at.elapsed() < SYNCED_WITHIN)
    }

    /// Whether the store has ever said what was revoked.
    pub(crate) fn has_synced(&self) -> bool {
        self.synced
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some()
    }

    /// Waits for a provider's new key, if the caller's token needs one.
    pub(crate) async fn learn_key(&self, headers: &HeaderMap) {
        if let Some(token) = bearer(headers).filter(|token| Oidc::is_token(token))
            && let Ok(provider) = oidc::provider_of(&self.providers, token)
        {
            provider.learn_key_of(token).await;
        }
    }

    /// Whether others than control planes may issue this subject's tokens or certificates.
    pub(crate) fn has_other_issuers(&self, subject: Subject<'_>) -> bool {
        let current = self.pki.as_ref().map(Pki::current);
        let is_external = current.is_some_and(|current| current.roots.has_external());
        match subject {
            Subject::Agent(_) => is_external,
            Subject::Person(_) => is_external || !self.providers.is_empty(),
            Subject::Token(_) => false,
        }
    }
}

/// The host of `HOST:PORT`.
fn host(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned()
}

/// The token that a caller shows.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

#[cfg(test)]
mod tests;
