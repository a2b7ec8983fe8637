//! Revokes agents, people and tokens, and lifts revocations.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use fleet_rules::{AgentId, text::is_unprintable};
use rampmeter_api::{
    LACKING_HEADER, REPLICA_HEADER,
    v1::{self, revocation_service_server::RevocationService, revoke_request::What},
};
use tonic::{Request, Response, Status};

use super::Identities;
use crate::{
    api::services::operator::fields,
    auth::{
        self, CHECK_INTERVAL, MAX_NAME, REVOKED_FOR, Subject, durability, token_creators,
        until_lifted,
    },
    grpc_errors,
    recovery::revoked_commands,
    state::{commands, known_replicas},
    store::{AccessRecord, Revocation},
};

/// How long the response to a revocation waits if there are other replicas. In this time they read
/// the revocation, and an isolated replica leaves the list of live replicas.
const SPREAD_WITHIN: Duration = CHECK_INTERVAL.saturating_add(Duration::from_millis(500));

impl Identities {
    pub(super) async fn revoke_subject(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        let from = fields::origin(&request);
        let reads_headers = request.metadata().contains_key(LACKING_HEADER);
        let mut request = request.into_inner();
        if let Some(What::TokenId(id)) = &mut request.what {
            id.make_ascii_lowercase();
        }
        let caller = fields::caller(&request.actor, &request.reason, from)?;
        if self.plane.auth.access.pki.is_none() {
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
        let locks_out = self.plane.auth.access.has_other_issuers(subject);
        let fate = match subject {
            Subject::Person(_) => "are revoked, too",
            _ => "stay valid",
        };
        let subject = subject.to_string();
        let at = end_of_second(SystemTime::now());
        let plane = self.plane.as_ref();
        let revoke = |record: &mut AccessRecord| {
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
            token_creators::made_by(record, &subject)
        };
        let stored = auth::change(&plane.auth, |record| Ok(revoke(record))).await;
        let is_stored = stored.is_ok();
        let made = stored.unwrap_or_else(|_| {
            commands::note(plane, commands::IRREVERSIBLE, subject.clone());
            auth::change_here(&plane.auth, revoke)
        });
        let summary = format!("{subject} was revoked");
        self.report(summary, Some(&caller)).await;
        warnings.extend(revoked_commands::drop_revoked(plane).await);
        if is_stored {
            warnings.extend(durability::check(&plane.auth).await);
        } else {
            warnings.push(format!(
                "replica {} has applied the revocation, but could not write it to the store yet",
                plane.name
            ));
        }
        // Wait until the revocation's timestamp is in the past before responding. Otherwise a token
        // that the client creates next would be revoked too.
        let rest = at.duration_since(SystemTime::now()).unwrap_or_default();
        tokio::time::sleep(if is_stored && plane.peers.has_others(&plane.name) {
            SPREAD_WITHIN
        } else {
            rest.min(Duration::from_secs(1))
        })
        .await;
        if !made.is_empty() {
            warnings.push(format!(
                "the tokens that {subject} created {fate}: {}",
                made.join(", ")
            ));
        }
        let lacking = if is_stored {
            known_replicas::missing(plane)
        } else {
            known_replicas::others(plane)
        };
        if !lacking.is_empty() && !reads_headers {
            warnings.push(format!(
                "these replicas may lack the revocation, so repeat it at each one that is still \
                 running: {}",
                lacking.join(", ")
            ));
        }
        warnings.retain(|warning| !warning.is_empty());
        let mut response = Response::new(v1::RevokeResponse {
            warning: warnings.join("; "),
        });
        let names = lacking.iter().map(|name| (LACKING_HEADER, name.as_str()));
        for (header, name) in names.chain([(REPLICA_HEADER, plane.name.as_str())]) {
            if let Ok(name) = name.parse() {
                response.metadata_mut().append(header, name);
            }
        }
        Ok(response)
    }

    /// Validates the name of the agent, person or token that is to be revoked. Returns a warning if
    /// it names an agent that is not connected, and an empty string in all other valid cases.
    fn check_subject(&self, subject: Subject<'_>) -> Result<String, Status> {
        match subject {
            Subject::Agent(name) => {
                let agent = AgentId::new(name);
                let agent =
                    agent.map_err(|error| grpc_errors::invalid("agent", error.to_string()))?;
                let agents = self.plane.peers.agents();
                let is_known = agents.iter().any(|(_, a)| a.agent == agent);
                // A replica without the store does not know which agents are connected.
                Ok(if is_known || !*self.plane.store_up.borrow() {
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
        auth::change(&self.plane.auth, |record| {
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
