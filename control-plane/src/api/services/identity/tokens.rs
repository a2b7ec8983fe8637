//! Creates tokens for people, and implements `TokenService`, which lists each token's holder and
//! creator.

use std::time::SystemTime;

use fleet_config::owners;
use identity::{Authority, PersonToken, Role, Roots};
use rampmeter_api::v1::{
    self, owner_token_service_server::OwnerTokenService, token_service_server::TokenService,
};
use tonic::{Request, Response, Status};

use super::{Identities, PERSON_FOR, cannot_sign, check_person, life, maker};
use crate::{
    api::services::operator::fields,
    auth::Subject,
    grpc_errors,
    state::{
        events::Caller,
        journal::{self, Record, time},
    },
};

#[tonic::async_trait]
impl OwnerTokenService for Identities {
    async fn create_owner_token(
        &self,
        request: Request<v1::CreateOwnerTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let owners = request.get_ref().owners.clone();
        if !(1..=20).contains(&owners.len()) || !owners.iter().all(|name| owners::is_name(name)) {
            return Err(grpc_errors::invalid(
                "owners",
                format!("must be 1 to 20 names: {}", owners::NAME_RULE),
            ));
        }
        self.make_token(request.map(|asked| asked.token.unwrap_or_default()), owners)
            .await
    }
}

impl Identities {
    /// Creates a person's token. The token's role applies to the services of `owners`, or to the
    /// whole fleet if `owners` is empty.
    pub(super) async fn make_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
        owners: Vec<String>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let maker = maker(&request);
        let from = fields::origin(&request);
        let request = request.into_inner();
        let caller = fields::caller_with_any_reason(&request.actor, &request.reason, from)?;
        let role = Role::parse(&request.role).ok_or_else(|| {
            let given = &request.role;
            let message = format!("is {given:?}, but must be viewer, operator or admin");
            grpc_errors::invalid("role", message)
        })?;
        check_person(&request.name)?;
        let until = SystemTime::now() + life(request.expires_in.as_ref(), PERSON_FOR)?;
        let token = PersonToken::new(&request.name, role, until);
        let sign = |authority: &Authority, _: &Roots| {
            token
                .clone()
                .sign_for(&owners, authority)
                .map_err(cannot_sign)
        };
        let signed = self.with_authority(sign)?;
        let PersonToken { id, name, .. } = &token;
        self.note_maker(&maker, id, until).await?;
        let of = String::from_iter(owners.iter().map(|owner| format!(", owner {owner}")));
        self.list_token(id, name, &role.to_string(), owners, until, &caller)
            .await;
        let summary = format!("token {id} was created for {role} {name}{of}");
        self.report(summary, Some(&caller)).await;
        Ok(Response::new(v1::CreateTokenResponse {
            id: id.clone(),
            token: signed,
            expire_time: Some(until.into()),
        }))
    }

    /// Records a new token's details in the journal, which replicas share through the store, so
    /// that `ListTokens` can show the token.
    pub(super) async fn list_token(
        &self,
        id: &str,
        name: &str,
        role: &str,
        owners: Vec<String>,
        until: SystemTime,
        caller: &Caller,
    ) {
        let token = v1::Token {
            id: id.to_owned(),
            name: name.to_owned(),
            role: role.to_owned(),
            actor: caller.actor.clone(),
            reason: caller.reason.clone(),
            owners,
            create_time: Some(SystemTime::now().into()),
            expire_time: Some(until.into()),
            ..Default::default()
        };
        self.plane.journal.lock().tokens.put(token);
        // Write the token's record to the store now. A failure is ignored, because the periodic
        // sync with the store writes the record later.
        let _ = journal::exchange(self.plane.as_ref()).await;
    }
}

#[tonic::async_trait]
impl TokenService for Identities {
    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        // Fetch the latest token records from the store. If the store is unreachable, list the
        // tokens that this replica already knows.
        let _ = journal::exchange(self.plane.as_ref()).await;
        let now = self.plane.clock.now();
        let revocations = self.plane.auth.access.record.borrow().clone();
        let mut response = v1::ListTokensResponse::default();
        let tokens = &self.plane.journal.lock().tokens;
        response.tokens = tokens
            .all()
            .filter(|token| token.time() > now)
            .cloned()
            .collect();
        response.tokens.sort_by_key(|token| time(token.create_time));
        for token in &mut response.tokens {
            let made = token.create_time.and_then(|at| at.try_into().ok());
            let made = made.unwrap_or(SystemTime::UNIX_EPOCH);
            let is_revoked =
                |subject: Subject<'_>| subject.revocation(&revocations, made).is_some();
            token.revoked = is_revoked(Subject::Token(&token.id))
                || (token.role != "join" && is_revoked(Subject::Person(&token.name)));
        }
        Ok(Response::new(response))
    }
}
