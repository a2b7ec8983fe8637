//! How an agent gets its certificate: with a join token, and with the one it has.

use std::{
    collections::BTreeSet,
    sync::{MutexGuard, PoisonError},
    time::{Duration, SystemTime},
};

use breaker_core::{AgentId, PopId};
use identity::{Claims, Holder, JoinToken, Validity};
use rampmeter_api::v1;
use tonic::Status;

use super::{Identities, cannot_sign};
use crate::{
    access,
    access::Subject,
    status,
    store::{AccessRecord, JoinTokenUse},
};

/// When to try again with a name that is in use.
const RETRY_DUPLICATE: Duration = Duration::from_secs(2);

/// Agents that join within this time are one event.
const JOINS_GATHERED: Duration = Duration::from_secs(5);

/// Joins that are not reported again.
const JOINS_REMEMBERED: usize = 10_000;

/// The agents' own name at their admin ports, whatever their addresses.
const AGENT_NAME: &str = "agent.rampmeter";

/// Agents that have joined here.
#[derive(Default)]
pub(super) struct Joined {
    reported: BTreeSet<String>,
    /// For the next event.
    waiting: Vec<String>,
}

impl Identities {
    /// A certificate for an agent, and the authorities to trust.
    pub(super) fn certify(
        &self,
        request: &str,
        holder: &Holder,
    ) -> Result<(String, String), Status> {
        if !self.plane.access.knows_revocations() {
            return Err(Status::unavailable(
                "the store is away: no certificates before it says what was revoked",
            ));
        }
        let mut validity = Validity::of_machine(SystemTime::now());
        if let Some(subject) = Subject::of(holder) {
            let record = self.plane.access.record.borrow();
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

    /// Counts an agent that uses a token for a limited number of them.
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
            // Its answer may have been lost.
            let is_new = entry.agents.insert(agent.to_string());
            if is_new && entry.agents.len() > uses as usize {
                return Err(Status::permission_denied(format!(
                    "the join token is used up ({uses} of {uses}): make a new one with {}",
                    JoinToken::MADE_BY
                )));
            }
            Ok(())
        };
        access::change(&self.plane, count).await
    }

    /// Neither the token nor the agent was revoked after the token was made.
    fn check_revoked(&self, token: &JoinToken, agent: &AgentId) -> Result<(), Status> {
        let record = self.plane.access.record.borrow();
        for subject in [Subject::Token(&token.id), Subject::Agent(agent.as_str())] {
            if let Some(revoked) = subject.revocation(&record, token.made) {
                return Err(Status::permission_denied(format!(
                    "{subject} was revoked by {}: {}; make a new token with {}",
                    revoked.actor,
                    revoked.reason,
                    JoinToken::MADE_BY
                )));
            }
        }
        Ok(())
    }

    /// Checks the token and signs.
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
        let agent = agent.map_err(|error| status::invalid("agent", error.to_string()))?;
        self.check_revoked(&token, &agent)?;
        self.check_name(&agent, &token.pop)?;
        let holder = Holder::Agent {
            pop: token.pop.clone(),
            agent: agent.clone(),
        };
        // Before the token counts as used: a wrong request costs nothing.
        let (certificate, authorities) = self.certify(&request.signing_request, &holder)?;
        self.use_up(&token, &agent).await?;
        // An admin made the token after the revocation.
        let subject = Subject::Agent(agent.as_str()).to_string();
        let until = self
            .plane
            .access
            .record
            .borrow()
            .revoked(&subject)
            .map(|revoked| revoked.until);
        if until == Some(access::until_lifted()) {
            access::change(&self.plane, |record| Ok(access::lift(record, &subject))).await?;
        }
        self.report_join(&token, &agent);
        Ok(v1::JoinResponse {
            certificate,
            authorities,
        })
    }

    /// No certificate in the name of an agent that is connected, here or at another POP.
    fn check_name(&self, agent: &AgentId, pop: &PopId) -> Result<(), Status> {
        let known = self.plane.peers.agents().into_iter();
        let other = known.map(|(_, a)| a).find(|a| a.agent == *agent);
        match other {
            None => Ok(()),
            Some(other) => Err(status::already_exists(
                format!(
                    "agent {agent} is connected at POP {}, and this token is for {pop}: stop it, or \
                     choose another --id",
                    other.pop
                ),
                RETRY_DUPLICATE,
            )),
        }
    }

    fn joined(&self) -> MutexGuard<'_, Joined> {
        self.joined.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Reports agents that joined, all of a moment in one event, and each name once.
    fn report_join(&self, token: &JoinToken, agent: &AgentId) {
        let mut joined = self.joined();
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
            let all = std::mem::take(&mut service.joined().waiting);
            let summary = match &all[..] {
                [one] => format!("agent {one} joined"),
                all => format!("{} agents joined: {}", all.len(), all.join(", ")),
            };
            service.report(summary, None).await;
        });
    }
}
