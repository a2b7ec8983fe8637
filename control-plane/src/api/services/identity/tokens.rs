//! `TokenService`: which tokens were made, for whom and by whom.

use std::time::{Duration, SystemTime};

use breaker_core::Timestamp;
use rampmeter_api::v1::{self, token_service_server::TokenService};
use tonic::{Request, Response, Status};

use super::Identities;
use crate::{
    access::Subject,
    events::Caller,
    journal::{self, Record, time},
};

impl Record for v1::Token {
    const KIND: &'static str = "token";
    const IS_DECISION: bool = false;
    const MOST: usize = 10_000;
    const KEPT_FOR: Duration = Duration::ZERO;

    fn key(&self) -> String {
        self.id.clone()
    }

    fn time(&self) -> Timestamp {
        time(self.expire_time)
    }
}

impl Identities {
    /// Adds a new token to the list.
    pub(super) async fn list_token(
        &self,
        id: &str,
        (name, role): (&str, &str),
        until: SystemTime,
        caller: &Caller,
    ) {
        let mut token = v1::Token::default();
        (token.id, token.name, token.role) = (id.to_owned(), name.to_owned(), role.to_owned());
        (token.actor, token.reason) = (caller.actor.clone(), caller.reason.clone());
        token.create_time = Some(SystemTime::now().into());
        token.expire_time = Some(until.into());
        self.plane.journal.lock().tokens.put(token);
        // If the store is away, it gets the record later.
        let _ = journal::exchange(&self.plane).await;
    }
}

#[tonic::async_trait]
impl TokenService for Identities {
    async fn list_tokens(
        &self,
        _: Request<v1::ListTokensRequest>,
    ) -> Result<Response<v1::ListTokensResponse>, Status> {
        // Without the store, this replica's copy is the answer.
        let _ = journal::exchange(&self.plane).await;
        let (now, revocations) = (
            self.plane.clock.now(),
            self.plane.access.record.borrow().clone(),
        );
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
