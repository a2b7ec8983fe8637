//! Authenticates and authorises API calls, using TLS, certificates, tokens and roles.
//!
//! `api/listener.rs` identifies the other end of each connection ([`Peer`]). `api/guard.rs` then
//! applies this part's rules to every call before its handler runs, and stores the client's
//! identity ([`Who`]) in the request for the handler to use.

mod authorise;
pub(crate) mod credentials;
pub(crate) mod durability;
mod metrics;
mod oidc;
mod owners;
mod peer;
mod pki;
mod rejections;
mod revocations;
pub(crate) mod rules;
pub(crate) mod stream_expiry;
pub(crate) mod token_creators;

use std::{
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, PoisonError, atomic::AtomicBool},
    time::{Duration, Instant, SystemTime},
};

use http::{HeaderMap, header};
use identity::Holder;
use tokio::sync::watch;

use crate::{
    state::StateContext,
    store::{AccessRecord, StoreFiles},
};

pub(crate) use self::revocations::run;

pub(crate) use self::revocations::change;

pub(crate) use self::{
    oidc::{Oidc, roles::RoleRule},
    peer::{Peer, Proof},
    pki::Pki,
    rejections::Rejections,
    revocations::Subject,
};
pub(crate) use self::{
    oidc::{aliases, claims::MAX_NAME},
    owners::{OnlyOwners, OwnerRoles},
    revocations::{CHECK_INTERVAL, REVOKED_FOR, change_here, lift, restore, sync, until_lifted},
    stream_expiry::until_ended,
};

/// A replica issues certificates only if it has read the list of revoked credentials from the store
/// within this time. Certificates are backdated by 5 minutes to allow for clock skew, so the
/// replica must know of every revocation that is more than 5 minutes old.
const SYNCED_WITHIN: Duration = Duration::from_mins(4);

/// The identity of the client that makes a call.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Who {
    /// An anonymous client, on a connection that needs no credentials.
    Anybody,
    /// A client that authenticated with a token or a certificate.
    Known(Known),
}

/// An authenticated client, and the token or certificate that it presented.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Known {
    /// The person, agent or replica that the credential was issued to.
    pub holder: Holder,
    /// The token's ID, or `None` if the credential is a certificate.
    pub token: Option<String>,
    /// When the token or certificate was issued.
    pub made: SystemTime,
    /// When the token or certificate expires.
    pub until: SystemTime,
}

impl Who {
    /// Returns the client's identity and credential, or `None` for an anonymous client.
    pub fn known(&self) -> Option<&Known> {
        match self {
            Self::Anybody => None,
            Self::Known(known) => Some(known),
        }
    }

    /// Returns the client's identity, or `None` for an anonymous client.
    pub fn holder(&self) -> Option<&Holder> {
        self.known().map(|known| &known.holder)
    }
}

/// The access control settings that a replica starts with.
pub struct AccessOptions<'a> {
    /// The directory that holds the fleet's CA, or `None` to run without TLS.
    pub pki: Option<&'a Path>,
    /// The replica's name.
    pub name: &'a str,
    /// The `HOST:PORT` addresses at which agents reach the control plane.
    pub addresses: Vec<String>,
    /// The IP address that the replica listens on.
    pub listen: IpAddr,
    /// Whether the network is trusted, so that every client may use plain text without a credential.
    pub is_insecure: bool,
}

/// The access control state of a control plane replica: its certificates, the list of revoked
/// credentials, and statistics on rejected calls.
pub struct Access {
    /// The CA and this replica's certificate, or `None` if TLS is disabled.
    pub pki: Option<Pki>,
    /// The `HOST:PORT` addresses at which agents reach the control plane.
    pub addresses: Vec<String>,
    /// The current record of revoked tokens, people and agents.
    pub record: watch::Sender<Arc<AccessRecord>>,
    /// The count of rejected calls, and the list of recently rejected agents.
    pub refusals: Rejections,
    /// When this replica last read the list of revoked credentials from the store. The replica
    /// stops issuing certificates if that was too long ago.
    pub synced: Mutex<Option<Instant>>,
    /// Whether a restart would lose the list of revoked credentials, because the list is saved to
    /// disk neither by the store nor in the `--pki` directory.
    forgets: AtomicBool,
    is_insecure: bool,
    /// Whether `/metrics` can be read without credentials.
    pub(crate) has_public_metrics: bool,
    pub(crate) providers: Vec<Oidc>,
    /// The TLS files for connecting to the shared store. They are kept here so that their
    /// certificates' expiry times can be exported as metrics.
    pub(crate) store_files: Option<Arc<StoreFiles>>,
}

/// The default allows every call without credentials, as on a trusted network.
impl Default for Access {
    fn default() -> Self {
        Self {
            pki: None,
            addresses: Vec::new(),
            record: watch::Sender::default(),
            refusals: Rejections::default(),
            synced: Mutex::default(),
            forgets: AtomicBool::new(false),
            is_insecure: true,
            has_public_metrics: false,
            providers: Vec::new(),
            store_files: None,
        }
    }
}

impl Access {
    /// Sets up access control from `options`. Opens the PKI directory, and creates the CA there at
    /// the first start.
    ///
    /// # Errors
    /// Fails if a file in the PKI directory is missing or invalid.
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
            is_insecure: options.is_insecure,
            ..Self::default()
        })
    }

    /// Returns whether this replica has read the list of revoked credentials recently enough to
    /// issue a certificate. New certificates are backdated, so the replica must know of every
    /// revocation made before the certificate's start time.
    pub fn knows_revocations(&self) -> bool {
        let synced = *self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        synced.is_some_and(|at| at.elapsed() < SYNCED_WITHIN)
    }

    /// Returns whether this replica has read the list of revoked credentials from the store at
    /// least once.
    pub(crate) fn has_synced(&self) -> bool {
        self.synced
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .is_some()
    }

    /// Reloads the identity provider's keys if the request's token is signed by an unknown key.
    pub(crate) async fn learn_key(&self, headers: &HeaderMap) {
        if let Some(token) = bearer(headers).filter(|token| Oidc::is_token(token))
            && let Ok(provider) = oidc::provider_of(&self.providers, token)
        {
            provider.learn_key_of(token).await;
        }
    }

    /// Returns whether the agent or person `subject` could get credentials from an issuer other
    /// than this control plane, namely an external CA or identity provider.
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

/// Returns the host part of `HOST:PORT`, without the brackets of an IPv6 address.
fn host(address: &str) -> String {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned()
}

/// Returns the bearer token from the `Authorization` header.
pub(crate) fn bearer(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let (scheme, token) = value.split_once(' ')?;
    scheme.eq_ignore_ascii_case("bearer").then(|| token.trim())
}

/// This part's data, which dereferences to the part below it.
pub(crate) struct AuthContext {
    state: Arc<StateContext>,
    /// The certificates, revocations and access rules.
    pub(crate) access: Access,
}

impl AuthContext {
    pub(crate) fn new(state: Arc<StateContext>, access: Access) -> Arc<Self> {
        Arc::new(Self { state, access })
    }
}

builds_on!(AuthContext, state: StateContext);

#[cfg(test)]
mod tests;
