//! Identifies the client of each gRPC call or HTTP page, and checks that the client is allowed to
//! access it.

use std::time::SystemTime;

use fleet_rules::AgentId;
use http::HeaderMap;
use identity::{Certificate, Claims, Holder, JoinToken, OwnerToken, PersonToken, Role};
use tonic::Status;

use super::{
    Access, Known, Oidc, Peer, Pki, Proof, Subject, Who, aliases, bearer,
    oidc::provider_of,
    revocations::lockout,
    rules::{Need, is_health_check, need},
};

impl Access {
    /// Authenticates the client of the gRPC call at `path`, and checks that it may make the call.
    ///
    /// # Errors
    /// Returns `UNAUTHENTICATED` or `PERMISSION_DENIED`, with a message that says how to gain
    /// access.
    pub fn authorise(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<Who, Status> {
        if !is_health_check(path) {
            self.check_tls(peer).map_err(Status::unauthenticated)?;
        }
        let need = need(path);
        let who = match bearer(headers) {
            // If the client sent a token, always verify it. An invalid token is rejected even on a
            // call that needs no token.
            Some(token) if need == Need::Envoy => self.with_join_token(token, peer, now),
            Some(token) => self.with_token(token, peer, now),
            None => match self.without_token(need, headers, peer, now) {
                Err(_) if need == Need::Nothing => Ok(Who::Anybody),
                who => who,
            },
        };
        let who = who.map_err(Status::unauthenticated)?;
        may_call(need, &who).map_err(Status::permission_denied)?;
        Ok(who)
    }

    /// Returns the role of a client that presents neither a token nor a certificate, or `None` if
    /// such a client has no access.
    pub fn role_without_token(&self, peer: &Peer) -> Option<Role> {
        let is_trusted = matches!(peer.proof, Proof::Plain) && self.expects(peer);
        is_trusted.then_some(Role::Admin)
    }

    /// Returns whether a connection is trusted, meaning that it has a valid certificate or uses
    /// plain text from an allowed address. Untrusted connections share a much smaller connection
    /// limit.
    pub fn expects(&self, peer: &Peer) -> bool {
        match &peer.proof {
            Proof::Certificate(_) => true,
            Proof::Plain => self.is_insecure || self.pki.is_none() && peer.is_local(),
            Proof::Nothing | Proof::Refused(_) => false,
        }
    }

    /// Checks that the client may read the page at `path` on the HTTP port.
    ///
    /// # Errors
    /// Returns a message that says how to gain access.
    pub fn authorise_page(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<(), String> {
        if matches!(path, "/healthz" | "/readyz") || self.has_public_metrics && path == "/metrics" {
            return Ok(());
        }
        self.check_tls(peer)?;
        if self.is_insecure
            || self.pki.is_none() && peer.is_local() && !network::is_forwarded(headers)
        {
            return Ok(());
        }
        if self.pki.is_none() {
            let why = "without --pki, only the control plane's own machine may read this page. To \
                 let everyone read /metrics, add --public-metrics";
            return Err(why.to_owned());
        }
        let need = Need::Role(Role::Viewer);
        let who = match (bearer(headers), &peer.proof) {
            (Some(token), _) => self.with_token(token, peer, now)?,
            (None, Proof::Plain | Proof::Nothing) => {
                let why = "this page needs a token, sent over https:// as \"Authorization: Bearer \
                     TOKEN\": create one with rampctl token create --role viewer";
                return Err(why.to_owned());
            }
            (None, _) => self.without_token(need, headers, peer, now)?,
        };
        may_call(need, &who)
    }

    /// Rejects plain text if the control plane has a CA. An address proves nothing then, because a
    /// proxy or a sidecar on this machine connects from the loopback address too.
    pub(crate) fn check_tls(&self, peer: &Peer) -> Result<(), String> {
        if self.pki.is_some() && !self.is_insecure && matches!(peer.proof, Proof::Plain) {
            let why = "this control plane runs with --pki, so use https:// with a token or a \
                 certificate. On the control plane's machine, you can run rampctl --local-pki \
                 DIR, where DIR is its --pki directory. To connect an agent, use the command \
                 that rampctl join create prints";
            return Err(why.to_owned());
        }
        Ok(())
    }

    /// Returns the PKI (the fleet's CA and keys) with which to verify a client's token. Fails if
    /// the control plane runs without a PKI, or if the token crossed the network in plain text.
    fn pki_for_token(&self, peer: &Peer) -> Result<&Pki, String> {
        let Some(pki) = &self.pki else {
            return Err(
                "this control plane does not accept tokens, because it runs without --pki"
                    .to_owned(),
            );
        };
        let has_crossed_network = !peer.ip().is_some_and(|ip| ip.is_loopback());
        if matches!(peer.proof, Proof::Plain) && has_crossed_network {
            let why = "the token was sent in plain text: use https://, including between a proxy and \
                 this port. Revoke the token if it could have been intercepted";
            return Err(why.to_owned());
        }
        Ok(pki)
    }

    /// Authenticates an Envoy by its join token (the token that admits new agents to the fleet).
    /// Other agents exchange the join token for a certificate. An Envoy cannot do that, so it sends
    /// the token with every call. The token's ID serves as the agent name until the Envoy's node ID
    /// is known.
    fn with_join_token(&self, token: &str, peer: &Peer, now: SystemTime) -> Result<Who, String> {
        let checked = JoinToken::check(token, &self.pki_for_token(peer)?.current().roots, now);
        let token = checked.map_err(|error| error.to_string())?;
        if token.uses.is_some() {
            return Err(
                "Envoys cannot use a join token with a usage limit: create the token without \
                 --uses"
                    .to_owned(),
            );
        }
        let agent = AgentId::new(&token.id).map_err(|error| error.to_string())?;
        let known = Known {
            holder: Holder::Agent {
                pop: token.pop,
                agent,
            },
            made: token.made,
            until: token.until,
            token: Some(token.id),
        };
        self.still_counts(&known, now).map(|()| Who::Known(known))
    }

    fn with_token(&self, token: &str, peer: &Peer, now: SystemTime) -> Result<Who, String> {
        let pki = self.pki_for_token(peer)?;
        if Oidc::is_token(token) && !self.providers.is_empty() {
            let known = provider_of(&self.providers, token)?.check(token)?;
            for alias in aliases(&known, Some(token)) {
                self.check_locked_out(&alias.holder)?;
                self.still_counts(&alias, now)?;
            }
            return Ok(Who::Known(known));
        }
        let roots = &pki.current().roots;
        let checked = if token.starts_with(OwnerToken::KIND) {
            OwnerToken::check(token, roots, now).map(|limited| PersonToken {
                role: Role::Viewer,
                ..limited.person
            })
        } else {
            PersonToken::check(token, roots, now)
        };
        let token = checked.map_err(|error| error.to_string())?;
        let known = Known {
            holder: token.holder(),
            made: token.made,
            until: token.until,
            token: Some(token.id),
        };
        self.still_counts(&known, now)?;
        Ok(Who::Known(known))
    }

    /// Checks that a token or certificate is still valid.
    ///
    /// # Errors
    /// Fails if the credential has expired or was revoked.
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
                    Holder::Agent { .. } => "; the agent needs a new join token to rejoin",
                    _ => "",
                };
                return Err(format!("{}: {}{then}", revoked.actor, revoked.reason));
            }
        }
        Ok(())
    }

    /// Rejects a person or agent that has been revoked indefinitely, even if the credential was
    /// issued after the revocation. This is needed because external issuers renew credentials
    /// automatically, and a renewal must not restore access. Only an admin can lift such a
    /// revocation.
    fn check_locked_out(&self, holder: &Holder) -> Result<(), String> {
        let subject = Subject::of(holder)
            .map(|subject| subject.to_string())
            .unwrap_or_default();
        let record = self.record.borrow();
        match lockout(&record, &subject) {
            None => Ok(()),
            Some((subject, revoked)) => Err(format!(
                "{subject} was revoked by {}: {}; an admin can undo this with rampctl revoke \
                 lift {subject}",
                revoked.actor, revoked.reason
            )),
        }
    }

    /// Returns the identity that a client's certificate proves. A client that presents this
    /// replica's own certificate is treated as an admin, because that client evidently has access
    /// to the `--pki` directory.
    fn holder_of(&self, certificate: &Certificate) -> Holder {
        let is_own = self
            .pki
            .as_ref()
            .is_some_and(|pki| pki.current().certificate == *certificate);
        match &certificate.holder {
            Holder::Replica(name) if is_own => Holder::Person {
                role: Role::Admin,
                name: format!("admin@{name}"),
            },
            holder => holder.clone(),
        }
    }

    fn without_token(
        &self,
        need: Need,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<Who, String> {
        match &peer.proof {
            Proof::Plain if self.is_insecure => Ok(Who::Anybody),
            Proof::Plain if need == Need::Envoy && self.expects(peer) && network::is_forwarded_for_this_machine(headers) => Ok(Who::Anybody),
            Proof::Plain if network::is_forwarded(headers) => Err(
                "this call came through a proxy, so it needs a credential: start the control plane with --pki".to_owned(),
            ),
            Proof::Plain if self.expects(peer) => Ok(Who::Anybody),
            Proof::Plain | Proof::Nothing if need == Need::Envoy => Err(
                "an Envoy on another machine needs TLS and a join token: see rampctl envoy bootstrap --help".to_owned(),
            ),
            Proof::Plain => Err(
                "plain text is accepted only on 127.0.0.1 of the control plane's machine: start \
                 the control plane with --pki, and use https://"
                    .to_owned(),
            ),
            Proof::Nothing => Err(match need {
                Need::Agent | Need::Certificate => {
                    "an agent needs a certificate: create a join token with rampctl join create"
                }
                _ => {
                    "this call needs a token, sent as \"authorization: Bearer TOKEN\": create \
                     one with rampctl token create"
                }
            }
            .to_owned()),
            Proof::Refused(why) => Err(why.to_string()),
            Proof::Certificate(certificate) => {
                self.check_locked_out(&certificate.holder)?;
                let known = Known {
                    holder: self.holder_of(certificate),
                    token: None,
                    made: certificate.from,
                    until: certificate.until,
                };
                let checked = match need {
                    // The client is renewing its certificate, which is allowed even if the
                    // certificate has expired. So check only whether the certificate was revoked.
                    Need::Certificate => self
                        .check_revoked(&known)
                        .map_err(|why| format!("the certificate was revoked by {why}")),
                    _ => self.still_counts(&known, now),
                };
                checked.map(|()| Who::Known(known))
            }
        }
    }
}

fn may_call(need: Need, who: &Who) -> Result<(), String> {
    match (need, who.holder()) {
        (Need::Nothing, _)
        | (Need::Agent | Need::Envoy | Need::Role(_), None)
        | (Need::Agent | Need::Envoy | Need::Certificate, Some(Holder::Agent { .. })) => Ok(()),
        (Need::Agent | Need::Envoy | Need::Certificate, _) => {
            Err("only agents may make this call, using their certificates".to_owned())
        }
        (Need::Role(needed), Some(Holder::Person { role, .. })) if *role >= needed => Ok(()),
        (Need::Role(needed), Some(holder)) => Err(format!(
            "{} may not make this call: it needs the role {needed}",
            holder.in_words()
        )),
    }
}
