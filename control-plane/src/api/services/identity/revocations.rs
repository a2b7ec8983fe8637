//! Revokes agents, people and tokens, and lifts revocations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use breaker_core::{AgentId, text::is_unprintable};
use rampmeter_api::v1::{self, revocation_service_server::RevocationService, revoke_request::What};
use tonic::{Request, Response, Status};

use super::Identities;
use crate::{
    api::services::operator::fields,
    auth::{
        self, AuthContext, MAX_NAME, REVOKED_FOR, Subject, durability, token_creators, until_lifted,
    },
    grpc_errors,
    state::StateContext,
    store::Revocation,
};

impl Identities {
    pub(super) async fn revoke_subject(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        let from = fields::origin(&request);
        let mut request = request.into_inner();
        if let Some(What::TokenId(id)) = &mut request.what {
            id.make_ascii_lowercase();
        }
        let caller = fields::caller(&request.actor, &request.reason, from)?;
        if self.plane.access().pki.is_none() {
            let message =
                "there is nothing to revoke, because this control plane runs without --pki";
            return Err(grpc_errors::precondition("NO_AUTHORITY", message));
        }
        let subject = match &request.what {
            Some(What::Agent(agent)) => Subject::Agent(agent),
            Some(What::Person(name)) => Subject::Person(name),
            Some(What::TokenId(id)) => Subject::Token(id),
            None => {
                let message = "must be an agent, a person or a token ID";
                return Err(grpc_errors::invalid("what", message));
            }
        };
        let mut warnings = vec![self.check_subject(subject)?];
        let locks_out = self.plane.access().has_other_issuers(subject);
        let fate = match subject {
            Subject::Person(_) => "are revoked, too",
            _ => "stay valid",
        };
        let subject = subject.to_string();
        let at = end_of_second(SystemTime::now());
        let made = auth::change(self.plane.as_ref(), |record| {
            // If the subject was revoked before, give the new revocation a later timestamp even if
            // the clocks disagree, because the later revocation wins when records are merged.
            let earlier = record
                .revoked(&subject)
                .map(|earlier| earlier.at + Duration::from_millis(1));
            let revocation = Revocation {
                at: earlier.unwrap_or(at).max(at),
                until: if locks_out {
                    until_lifted()
                } else {
                    at + REVOKED_FOR
                },
                actor: caller.actor.clone(),
                reason: caller.reason.clone(),
            };
            record.revocations.insert(subject.clone(), revocation);
            Ok(token_creators::made_by(record, &subject))
        })
        .await?;
        let summary = format!("{subject} was revoked");
        self.report(summary, Some(&caller)).await;
        warnings.extend(durability::check(self.plane.as_ref()).await);
        // Wait until the revocation's timestamp is in the past before responding. Otherwise a token
        // that the client creates next would be revoked too.
        let rest = at.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::time::sleep(rest.min(Duration::from_secs(1))).await;
        if !made.is_empty() {
            warnings.push(format!(
                "the tokens that {subject} created {fate}: {}",
                made.join(", ")
            ));
        }
        warnings.retain(|warning| !warning.is_empty());
        Ok(Response::new(v1::RevokeResponse {
            warning: warnings.join("; "),
        }))
    }

    /// Validates the name of the agent, person or token that is to be revoked. Returns a warning if
    /// it names an agent that is not connected, and an empty string in all other valid cases.
    fn check_subject(&self, subject: Subject<'_>) -> Result<String, Status> {
        match subject {
            Subject::Agent(name) => {
                let agent = AgentId::new(name);
                let agent =
                    agent.map_err(|error| grpc_errors::invalid("agent", error.to_string()))?;
                let agents = self.plane.peers().agents();
                Ok(if agents.iter().any(|(_, a)| a.agent == agent) {
                    String::new()
                } else {
                    format!("agent {agent} is not connected: check that the name is correct")
                })
            }
            // Accept any printable name, because identity providers allow arbitrary names.
            Subject::Person(name) => match name.len() {
                1..=MAX_NAME if !name.contains(is_unprintable) => Ok(String::new()),
                _ => Err(grpc_errors::invalid("person", "must have 1 to 400 bytes")),
            },
            Subject::Token(id) if id.len() == 12 && id.bytes().all(|b| b.is_ascii_hexdigit()) => {
                Ok(String::new())
            }
            Subject::Token(_) => {
                let message = "must be a token ID (12 hexadecimal digits, as shown by rampctl events), not \
                     the token itself";
                Err(grpc_errors::invalid("token_id", message))
            }
        }
    }
}

#[tonic::async_trait]
impl RevocationService for Identities {
    async fn lift_revocation(
        &self,
        request: Request<v1::LiftRevocationRequest>,
    ) -> Result<Response<v1::LiftRevocationResponse>, Status> {
        let from = fields::origin(&request);
        let request = request.into_inner();
        let caller = fields::caller(&request.actor, &request.reason, from)?;
        let subject = &request.subject;
        auth::change(self.plane.as_ref(), |record| {
            let why = "this name has no revocation that can be lifted: use agent/NAME or person/NAME \
                 from rampctl revoke list. Revoked credentials stay revoked, but a new token or \
                 certificate is accepted";
            auth::lift(record, subject)
                .then_some(())
                .ok_or_else(|| Status::not_found(why))
        })
        .await?;
        self.report(
            format!("the revocation of {subject} was lifted"),
            Some(&caller),
        )
        .await;
        Ok(Response::new(v1::LiftRevocationResponse::default()))
    }
}

/// Rounds a revocation's `time` up to the end of its second. Tokens' issue times are rounded up in
/// the same way, so without rounding a revocation would miss tokens issued earlier in that second.
fn end_of_second(time: SystemTime) -> SystemTime {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    UNIX_EPOCH + Duration::from_secs(since.as_secs() + 1)
}
