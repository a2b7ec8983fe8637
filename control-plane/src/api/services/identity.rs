//! Implements `IdentityService`, which issues certificates to agents and tokens to people, and
//! revokes both.

mod joining;
mod revocations;
mod tokens;

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use fleet_rules::PopId;
use identity::{Authority, AuthorityError, Claims, Holder, JoinToken, Role, Roots};
use parking_lot::Mutex;
use prost::Message;
use rampmeter_api::v1::{self, identity_service_server::IdentityService};
use tonic::{Request, Response, Status};

use self::joining::Joined;
use super::operator::fields;
use crate::{
    auth::{self, Known, Peer, Who, token_creators},
    grpc_errors,
    plane::Plane,
    state::{
        commands,
        events::{self, Caller},
    },
    store::{About, AccessRecord},
};

/// The minimum and maximum lifetime of a token.
const MIN_LIFE: Duration = Duration::from_mins(1);
const MAX_LIFE: Duration = Duration::from_hours(365 * 24);

/// The default lifetime of a join token, which a new agent exchanges for its certificate.
const JOIN_WITHIN: Duration = Duration::from_hours(1);

/// The default lifetime of a person's token.
const PERSON_FOR: Duration = Duration::from_hours(90 * 24);

/// The highest usage limit that a join token can be given. There is a maximum because the store
/// keeps the name of every agent that uses a token with a usage limit.
const MAX_USES: u32 = 1000;

/// The implementation of `IdentityService` and the related token and revocation services.
#[derive(Clone)]
pub struct Identities {
    plane: Arc<Plane>,
    joined: Arc<Mutex<Joined>>,
}

impl Identities {
    /// Creates the service, which signs with this replica's CA.
    pub fn new(plane: Arc<Plane>) -> Self {
        Self {
            plane,
            joined: Arc::default(),
        }
    }

    /// Calls `sign` with the CA. Fails if this replica does not have the CA's key.
    fn with_authority<T>(
        &self,
        sign: impl FnOnce(&Authority, &Roots) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let Some(pki) = &self.plane.auth.access.pki else {
            let message = "this control plane has no CA: start it with --pki DIR";
            return Err(grpc_errors::precondition("NO_AUTHORITY", message));
        };
        let current = pki.current();
        match &current.authority {
            Some(authority) => sign(authority, &current.roots),
            None => {
                let message = "this fleet uses an external CA (there is no ca.key in --pki): get \
                     certificates from that CA";
                Err(grpc_errors::precondition("FOREIGN_AUTHORITY", message))
            }
        }
    }

    /// Records that `maker` created the token `id`. If the store is unreachable, the record is kept
    /// on this replica instead, because people need to create tokens during an outage.
    async fn note_maker(&self, maker: &[Known], id: &str, until: SystemTime) -> Result<(), Status> {
        if maker.is_empty() {
            return Ok(());
        }
        let note = |record: &mut AccessRecord| token_creators::note(record, maker, id, until);
        let stored = auth::change(&self.plane.auth, note).await;
        match stored {
            // If the store could not be updated, keep the record on this replica. This is allowed
            // only if the replica has read the store before, because it could not otherwise know
            // whether the token's creator was revoked.
            Err(status)
                if status.code() != tonic::Code::PermissionDenied
                    && self.plane.auth.access.has_synced() =>
            {
                auth::change_here(&self.plane.auth, note)?;
                commands::note(self.plane.as_ref(), commands::CREATED_TOKEN, id.to_owned());
                Ok(())
            }
            stored => stored,
        }
    }

    /// Records an access change, such as a new token or a revocation, as an event and in the audit
    /// log.
    async fn report(&self, summary: String, caller: Option<&Caller>) {
        let summary = match caller {
            Some(caller) if !caller.reason.is_empty() => {
                format!("{summary}, by {}: {}", caller.actor, caller.reason)
            }
            Some(caller) => format!("{summary}, by {}", caller.actor),
            None => summary,
        };
        tracing::info!(target: "audit", "{summary}");
        let kind = v1::EventKind::AccessChanged;
        let mut event =
            events::of_config(self.plane.as_ref(), kind, summary, self.plane.name.as_str());
        if let Some(caller) = caller {
            caller.sign(&mut event);
        }
        let event = Bytes::from(event.encode_to_vec());
        events::append(self.plane.as_ref(), About::Fleet, vec![event]).await;
    }
}

fn check_person(name: &str) -> Result<(), Status> {
    let holder = format!("/role/{}/{name}", Role::Viewer).parse::<Holder>();
    let message = "must be 1 to 100 letters, digits or the characters -_.@";
    holder
        .map(drop)
        .map_err(|_| grpc_errors::invalid("name", message))
}

/// Returns the identity of the client that is creating a token, with one entry for each name that
/// the client is known by. The list is empty if the client presented no token or certificate.
fn maker<T>(request: &Request<T>) -> Vec<Known> {
    let known = request.extensions().get::<Who>().and_then(Who::known);
    let token = auth::bearer(request.metadata().as_ref());
    known
        .map(|known| auth::aliases(known, token))
        .unwrap_or_default()
}

fn cannot_sign(error: AuthorityError) -> Status {
    match error {
        AuthorityError::Request(_) => grpc_errors::invalid("signing_request", error.to_string()),
        AuthorityError::Files { .. } => Status::internal(error.to_string()),
    }
}

fn life(value: Option<&prost_types::Duration>, default: Duration) -> Result<Duration, Status> {
    let Some(value) = value else {
        return Ok(default);
    };
    let parsed = Duration::try_from(*value).ok();
    let parsed = parsed.map(|life| if life.is_zero() { default } else { life });
    parsed
        .filter(|life| (MIN_LIFE..=MAX_LIFE).contains(life))
        .ok_or_else(|| {
            let message = format!("is {} s, but must be 1 min to 365 days", value.seconds);
            grpc_errors::invalid("expires_in", message)
        })
}

#[tonic::async_trait]
impl IdentityService for Identities {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let peer = request.extensions().get::<Peer>().cloned();
        let request = request.into_inner();
        let joined = self.join_checked(&request).await;
        if let (Err(status), Some(peer)) = (&joined, &peer) {
            let name: String = request.agent.chars().take(80).collect();
            let refusals = &self.plane.auth.access.refusals;
            refusals.note(peer, "/Join", &name, status.message());
        }
        joined.map(Response::new)
    }

    async fn renew(
        &self,
        request: Request<v1::RenewRequest>,
    ) -> Result<Response<v1::RenewResponse>, Status> {
        let who = request.extensions().get::<Who>().cloned();
        let holder = who.as_ref().and_then(Who::holder);
        let holder = holder.ok_or_else(|| {
            Status::unauthenticated("there is no certificate on this connection to renew")
        })?;
        let (certificate, authorities) =
            self.certify(&request.get_ref().signing_request, holder)?;
        tracing::info!("renewed the certificate of {}", holder.in_words());
        Ok(Response::new(v1::RenewResponse {
            certificate,
            authorities,
        }))
    }

    async fn get_caller(
        &self,
        request: Request<v1::GetCallerRequest>,
    ) -> Result<Response<v1::GetCallerResponse>, Status> {
        let who = request.extensions().get::<Who>().cloned();
        let Some(Who::Known(known)) = who else {
            let peer = request.extensions().get::<Peer>();
            let is_forwarded = network::is_forwarded(request.metadata().as_ref());
            let peer = peer.filter(|peer| !(is_forwarded && peer.is_local()));
            let role = peer.and_then(|peer| self.plane.auth.access.role_without_token(peer));
            return Ok(Response::new(v1::GetCallerResponse {
                role: role.map_or_else(String::new, |role| role.to_string()),
                ..v1::GetCallerResponse::default()
            }));
        };
        let (name, role) = match known.holder {
            Holder::Person { role, name } => (name, role.to_string()),
            Holder::Agent { agent, .. } => (agent.to_string(), "agent".to_owned()),
            Holder::Replica(name) => (name, "control-plane".to_owned()),
        };
        Ok(Response::new(v1::GetCallerResponse {
            name,
            role,
            expire_time: Some(known.until.into()),
        }))
    }

    async fn create_join_token(
        &self,
        request: Request<v1::CreateJoinTokenRequest>,
    ) -> Result<Response<v1::CreateJoinTokenResponse>, Status> {
        let maker = maker(&request);
        let from = fields::origin(&request);
        let request = request.into_inner();
        let caller = fields::caller_with_any_reason(&request.actor, &request.reason, from)?;
        let pop = PopId::new(&request.pop);
        let pop = pop.map_err(|error| grpc_errors::invalid("pop", error.to_string()))?;
        if let Some(fleet) = self.plane.config() {
            let known = fleet.file.pops.keys().map(PopId::as_str);
            if !fleet.file.pops.contains_key(&pop) {
                let list = "rampctl status";
                return Err(grpc_errors::not_found("POP", pop.as_str(), known, list));
            }
        }
        if request.uses > MAX_USES {
            let message = format!("is {}, but must be at most {MAX_USES}", request.uses);
            return Err(grpc_errors::invalid("uses", message));
        }
        let until = SystemTime::now() + life(request.expires_in.as_ref(), JOIN_WITHIN)?;
        let token = JoinToken::new(pop, until, Some(request.uses).filter(|uses| *uses > 0));
        let sign = |authority: &Authority, _: &Roots| token.sign(authority).map_err(cannot_sign);
        let signed = self.with_authority(sign)?;
        let JoinToken { id, pop, .. } = &signed.token;
        self.note_maker(&maker, id, until).await?;
        self.list_token(id, pop.as_str(), "join", Vec::new(), until, &caller)
            .await;
        let summary = format!("join token {id} was created for POP {pop}");
        self.report(summary, Some(&caller)).await;
        Ok(Response::new(v1::CreateJoinTokenResponse {
            id: id.clone(),
            token: signed.to_string(),
            expire_time: Some(until.into()),
            addresses: self.plane.auth.access.addresses.clone(),
        }))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        self.make_token(request, Vec::new()).await
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, Status> {
        self.revoke_subject(request).await
    }

    async fn list_revocations(
        &self,
        _: Request<v1::ListRevocationsRequest>,
    ) -> Result<Response<v1::ListRevocationsResponse>, Status> {
        let record = self.plane.auth.access.record.borrow().clone();
        let revocations = record.revocations.iter();
        let revocations = revocations.map(|(subject, revocation)| v1::Revocation {
            subject: subject.clone(),
            revoke_time: Some(revocation.at.into()),
            actor: revocation.actor.clone(),
            reason: revocation.reason.clone(),
        });
        let join_tokens = record
            .join_tokens
            .iter()
            .filter(|(id, _)| !id.starts_with(token_creators::PREFIX));
        let join_tokens = join_tokens.map(|(id, token)| v1::JoinTokenUse {
            id: id.clone(),
            used: u32::try_from(token.agents.len()).unwrap_or(u32::MAX),
        });
        Ok(Response::new(v1::ListRevocationsResponse {
            revocations: revocations.collect(),
            join_tokens: join_tokens.collect(),
        }))
    }
}
