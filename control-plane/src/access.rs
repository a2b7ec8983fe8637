//! Who may call what: TLS, certificates, tokens and roles.
//!
//! `agents/accept.rs` learns who is at the other end of a connection ([`Peer`]); [`Guard`] decides
//! for each call whether that is enough, and leaves [`Who`] in the request for its handler.

mod ending;
mod guard;
mod oidc;
mod peer;
mod pki;
mod refusals;
mod revoking;
mod rules;

use std::{
    net::IpAddr,
    path::Path,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use http::{HeaderMap, header};
use identity::{Claims, Holder, PersonToken, Role};
use tokio::sync::watch;
use tonic::Status;

pub(crate) use self::ending::until_ended;
pub use self::{
    guard::{Guard, Guarded},
    oidc::{Oidc, RoleRule},
    peer::{Peer, Proof},
    pki::Pki,
    refusals::{Refusals, RefusedCaller},
    revoking::{Subject, change, run},
};
use crate::store::AccessRecord;
use rules::{Need, need};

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
    plain_text: PlainText,
    requires_login: bool,
    oidc: Option<Oidc>,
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
            plain_text: PlainText::Everywhere,
            requires_login: false,
            oidc: None,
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
            refusals: Refusals::default(),
            synced: Mutex::default(),
            plain_text: options.plain_text,
            requires_login: options.requires_login,
            oidc: options.oidc,
        })
    }

    /// Whether a call may go on, and who makes it.
    ///
    /// # Errors
    /// It may not, with what would help.
    pub fn authorise(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<Who, Status> {
        let need = need(path);
        let who = match bearer(headers) {
            // A wrong token is an error even where none is needed.
            Some(token) => self.with_token(token, peer, now),
            None => match self.without_token(need, peer, now) {
                Err(_) if need == Need::Nothing => Ok(Who::Anybody),
                who => who,
            },
        };
        let who = who.map_err(Status::unauthenticated)?;
        let may = self.may(need, &who, peer);
        may.map(|()| who).map_err(Status::permission_denied)
    }

    /// What a caller may do who shows neither a token nor a certificate; `None`: nothing.
    pub fn role_without_token(&self, peer: &Peer) -> Option<Role> {
        let is_trusted = matches!(peer.proof, Proof::Plain) && self.expects(peer);
        is_trusted.then_some(match self.requires_login {
            true => Role::Viewer,
            false => Role::Admin,
        })
    }

    /// Whether a connection can be of somebody with a right to it: others have few places.
    pub fn expects(&self, peer: &Peer) -> bool {
        match &peer.proof {
            Proof::Certificate(_) => true,
            Proof::Plain => self.plain_text == PlainText::Everywhere || peer.is_local(),
            Proof::Nothing | Proof::Refused(_) => false,
        }
    }

    /// Whether this replica knows all that was revoked before a certificate would begin.
    pub fn knows_revocations(&self) -> bool {
        let synced = *self.synced.lock().unwrap_or_else(PoisonError::into_inner);
        synced.is_some_and(|at| at.elapsed() < SYNCED_WITHIN)
    }

    /// Whether a page of the HTTP port may be read.
    ///
    /// # Errors
    /// It may not, with what would help.
    pub fn authorise_page(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<(), String> {
        let is_plain = matches!(peer.proof, Proof::Plain);
        let is_probe = matches!(path, "/healthz" | "/readyz");
        if !self.requires_login || is_probe || (is_plain && peer.is_local()) {
            return Ok(());
        }
        match bearer(headers) {
            Some(token) if !is_plain => self.with_token(token, peer, now).map(drop),
            _ => Err(
                "a token is needed, over https://, as \"Authorization: Bearer TOKEN\": make one \
                 with rampctl token create --role viewer"
                    .to_owned(),
            ),
        }
    }

    fn with_token(&self, token: &str, peer: &Peer, now: SystemTime) -> Result<Who, String> {
        let Some(pki) = &self.pki else {
            return Err("this control plane knows no tokens: it runs without --pki".to_owned());
        };
        if matches!(peer.proof, Proof::Plain) && !peer.is_local() {
            return Err(
                "this token came in plain text, for others to read: revoke it, and use \
                        https://"
                    .to_owned(),
            );
        }
        let known = match &self.oidc {
            Some(oidc) if Oidc::is_token(token) => oidc.check(token)?,
            _ => {
                let checked = PersonToken::check(token, &pki.current().roots, now);
                let token = checked.map_err(|error| error.to_string())?;
                Known {
                    holder: token.holder(),
                    made: token.made,
                    until: token.until,
                    token: Some(token.id),
                }
            }
        };
        self.still_counts(&known, now)?;
        Ok(Who::Known(known))
    }

    /// Whether a proof has neither expired nor been revoked.
    ///
    /// # Errors
    /// It has.
    pub fn still_counts(&self, known: &Known, now: SystemTime) -> Result<(), String> {
        let what = match known.token {
            Some(_) => "token",
            None => "certificate",
        };
        if known.until <= now {
            return Err(format!("the {what} has expired"));
        }
        self.check_revoked(known)
            .map_err(|why| format!("the {what} was revoked by {why}"))
    }

    fn check_revoked(&self, known: &Known) -> Result<(), String> {
        let record = self.record.borrow();
        let token = known.token.as_deref().map(Subject::Token);
        for subject in [token, Subject::of(&known.holder)].into_iter().flatten() {
            if let Some(revoked) = subject.revocation(&record, known.made) {
                let then = match known.holder {
                    Holder::Agent { .. } => "; a new join token lets the agent back in",
                    _ => "",
                };
                return Err(format!("{}: {}{then}", revoked.actor, revoked.reason));
            }
        }
        Ok(())
    }

    fn without_token(&self, need: Need, peer: &Peer, now: SystemTime) -> Result<Who, String> {
        match &peer.proof {
            Proof::Plain if self.plain_text == PlainText::Everywhere || peer.is_local() => {
                Ok(Who::Anybody)
            }
            Proof::Plain => Err(
                "plain text is accepted only on 127.0.0.1 of the control plane's machine. People: \
                 rampctl login --control-plane https://HOST:PORT. Agents: start with the command \
                 that rampctl join create prints"
                    .to_owned(),
            ),
            Proof::Nothing => Err(match need {
                Need::Agent | Need::Certificate => {
                    "an agent needs a certificate: make a join token \
                                                    with rampctl join create"
                }
                _ => {
                    "a token is needed, as \"authorization: Bearer TOKEN\": make one with \
                      rampctl token create"
                }
            }
            .to_owned()),
            Proof::Refused(why) => Err(why.to_string()),
            Proof::Certificate(certificate) => {
                let known = Known {
                    holder: certificate.holder.clone(),
                    token: None,
                    made: certificate.from,
                    until: certificate.until,
                };
                let checked = match need {
                    // It may have expired.
                    Need::Certificate => self
                        .check_revoked(&known)
                        .map_err(|why| format!("the certificate was revoked by {why}")),
                    _ => self.still_counts(&known, now),
                };
                checked.map(|()| Who::Known(known))
            }
        }
    }

    fn may(&self, need: Need, who: &Who, peer: &Peer) -> Result<(), String> {
        match (need, who.holder()) {
            (Need::Nothing, _)
            | (Need::Agent, None | Some(Holder::Agent { .. }))
            | (Need::Certificate, Some(Holder::Agent { .. })) => Ok(()),
            (Need::Agent | Need::Certificate, _) => {
                Err("this call is for agents, with their certificates".to_owned())
            }
            (Need::Role(role), None) => match self.requires_login && role > Role::Viewer {
                true => Err(format!(
                    "a token is needed even from {}, as the control plane runs with \
                     --require-login: rampctl login",
                    peer.shown()
                )),
                false => Ok(()),
            },
            (Need::Role(needed), Some(Holder::Person { role, .. })) if *role >= needed => Ok(()),
            (Need::Role(needed), Some(holder)) => Err(format!(
                "{} may not do this: it needs the role {needed}",
                holder.in_words()
            )),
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
