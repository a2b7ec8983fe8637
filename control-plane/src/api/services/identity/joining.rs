//! Issues agents' certificates, either in exchange for a join token or as a renewal of an existing
//! certificate.

use std::{
    collections::BTreeSet,
    time::{Duration, SystemTime},
};

use fleet_rules::{AgentId, PopId};
use identity::{Claims, Holder, JoinToken, Validity};
use rampmeter_api::v1;
use tonic::Status;

use super::{Identities, cannot_sign};
use crate::{
    auth::{self, Subject},
    grpc_errors,
    store::{AccessRecord, JoinTokenUse},
};

/// How long a joining agent is told to wait before it retries, if a connected agent already has its
/// name.
const RETRY_DUPLICATE: Duration = Duration::from_secs(2);

/// Agents that join the fleet within this period are reported together in one event.
const JOINS_GATHERED: Duration = Duration::from_secs(5);

/// The maximum number of agent joins that are remembered, so that an agent that repeats its join
/// request is not reported twice.
const JOINS_REMEMBERED: usize = 10_000;

/// The host name in every agent's certificate. Clients of an agent's admin port can verify the
/// certificate against this name, whatever the agent's address is.
const AGENT_NAME: &str = "agent.rampmeter";

/// The agents that have joined through this replica.
#[derive(Default)]
pub(super) struct Joined {
    reported: BTreeSet<String>,
    /// Descriptions of the recent agent joins that have not been reported in an event yet.
    waiting: Vec<String>,
}

impl Identities {
    /// Signs a certificate for an agent. Returns the certificate and the trusted CAs, in PEM form.
    pub(super) fn certify(
        &self,
        request: &str,
        holder: &Holder,
    ) -> Result<(String, String), Status> {
        if !self.plane.auth.access.knows_revocations() {
            return Err(Status::unavailable(
                "the store is unreachable: no certificates are issued until the list of \
                 revocations can be read from it",
            ));
        }
        let mut validity = Validity::of_machine(SystemTime::now());
        if let Some(subject) = Subject::of(holder) {
            let record = self.plane.auth.access.record.borrow();
            if let Some(revoked) = record.revoked(&subject.to_string()) {
                validity = validity.after(revoked.at);
            }
        }
        self.with_authority(|authority, roots| {
            let names = [AGENT_NAME.to_owned()];
            let signed = authority.certify(request, holder, &names, validity);
            Ok((signed.map_err(cannot_sign)?, roots.pem().to_owned()))
        })
    }

    /// Counts `agent` against the join token's usage limit, if it has one. Fails if the token is
    /// used up.
    async fn use_up(&self, token: &JoinToken, agent: &AgentId) -> Result<(), Status> {
        let Some(uses) = token.uses else {
            return Ok(());
        };
        let count = |record: &mut AccessRecord| {
            let entry = record.join_tokens.entry(token.id.clone());
            let entry = entry.or_insert_with(|| JoinTokenUse {
                agents: BTreeSet::new(),
                until: token.until,
            });
            // Count each agent name only once, because an agent repeats its join request if the
            // first response was lost.
            let is_new = entry.agents.insert(agent.to_string());
            if is_new && entry.agents.len() > uses as usize {
                return Err(Status::permission_denied(format!(
                    "the join token is used up ({uses} of {uses}): create a new one with {}",
                    JoinToken::MADE_BY
                )));
            }
            Ok(())
        };
        auth::change(&self.plane.auth, count).await
    }

    /// Checks that neither the join token nor the agent was revoked after the token was created.
    fn check_revoked(&self, token: &JoinToken, agent: &AgentId) -> Result<(), Status> {
        let record = self.plane.auth.access.record.borrow();
        for subject in [Subject::Token(&token.id), Subject::Agent(agent.as_str())] {
            if let Some(revoked) = subject.revocation(&record, token.made) {
                return Err(Status::permission_denied(format!(
                    "{subject} was revoked by {}: {}; create a new token with {}",
                    revoked.actor,
                    revoked.reason,
                    JoinToken::MADE_BY
                )));
            }
        }
        Ok(())
    }

    /// Verifies a join request's token, and issues the agent's certificate.
    pub(super) async fn join_checked(
        &self,
        request: &v1::JoinRequest,
    ) -> Result<v1::JoinResponse, Status> {
        let now = SystemTime::now();
        let token = self.with_authority(|_, roots| {
            let token = JoinToken::check(&request.token, roots, now);
            token.map_err(|error| Status::unauthenticated(error.to_string()))
        })?;
        let agent = AgentId::new(&request.agent);
        let agent = agent.map_err(|error| grpc_errors::invalid("agent", error.to_string()))?;
        self.check_revoked(&token, &agent)?;
        self.check_name(&agent, &token.pop)?;
        let holder = Holder::Agent {
            pop: token.pop.clone(),
            agent: agent.clone(),
        };
        // Sign the certificate before counting this use of the join token, so that an invalid
        // signing request does not use up the token.
        let (certificate, authorities) = self.certify(&request.signing_request, &holder)?;
        self.use_up(&token, &agent).await?;
        // If the agent was revoked indefinitely, lift that revocation. An admin created this join
        // token after the revocation, and so has allowed the agent back.
        let subject = Subject::Agent(agent.as_str()).to_string();
        let until = self
            .plane
            .auth
            .access
            .record
            .borrow()
            .revoked(&subject)
            .map(|revoked| revoked.until);
        if until == Some(auth::until_lifted()) {
            auth::change(&self.plane.auth, |record| Ok(auth::lift(record, &subject))).await?;
        }
        self.report_join(&token, &agent);
        Ok(v1::JoinResponse {
            certificate,
            authorities,
        })
    }

    /// Checks that no connected agent, in any POP, already has this name.
    fn check_name(&self, agent: &AgentId, pop: &PopId) -> Result<(), Status> {
        let known = self.plane.peers.agents().into_iter();
        let other = known.map(|(_, a)| a).find(|a| a.agent == *agent);
        match other {
            None => Ok(()),
            Some(other) => Err(grpc_errors::already_exists(
                format!(
                    "agent {agent} is already connected at POP {}, and this token is for {pop}: \
                     stop that agent, or choose another --id",
                    other.pop
                ),
                RETRY_DUPLICATE,
            )),
        }
    }

    /// Reports that an agent joined. Joins that happen close together share one event, and a
    /// repeated join is reported only once.
    fn report_join(&self, token: &JoinToken, agent: &AgentId) {
        let mut joined = self.joined.lock();
        if joined.reported.len() >= JOINS_REMEMBERED {
            joined.reported.clear();
        }
        let join = format!("{agent} at POP {} with join token {}", token.pop, token.id);
        if !joined.reported.insert(join.clone()) {
            return;
        }
        tracing::info!(target: "audit", "an agent joined: {join}");
        joined.waiting.push(join);
        if joined.waiting.len() > 1 {
            return;
        }
        drop(joined);
        let service = self.clone();
        tokio::spawn(async move {
            tokio::time::sleep(JOINS_GATHERED).await;
            let all = std::mem::take(&mut service.joined.lock().waiting);
            let summary = match &all[..] {
                [one] => format!("agent {one} joined"),
                all => format!("{} agents joined: {}", all.len(), all.join(", ")),
            };
            service.report(summary, None).await;
        });
    }
}
