//! `access`: address lists, then a token, then another service's word. A request must pass all.

mod forward_auth;
mod jwt;

use std::{net::IpAddr, sync::Arc};

use http::HeaderMap;

pub(super) use self::forward_auth::AuthClients;
use self::{forward_auth::ForwardAuth, jwt::Jwt};
use super::{Notes, Step, Stop};
use crate::{
    config::external::External,
    request::{
        agent_error::AgentError,
        client_request::{Client, ClientRequest},
        context::Context,
    },
};

#[derive(Debug)]
pub(super) struct Access {
    settings: Arc<fleet_config::Access>,
    jwt: Option<Jwt>,
    forward_auth: Option<ForwardAuth>,
}

impl Access {
    pub(super) fn new(
        settings: &Arc<fleet_config::Access>,
        external: &External,
        clients: &mut AuthClients,
    ) -> Self {
        let forward_auth = settings.forward_auth.as_ref();
        Self {
            jwt: settings.jwt.as_ref().map(|jwt| Jwt::new(jwt, external)),
            forward_auth: forward_auth.map(|auth| ForwardAuth::new(auth, external, clients)),
            settings: settings.clone(),
        }
    }

    pub(super) fn on_request<'a>(
        &'a self,
        context: &'a Context,
        asked: &'a mut ClientRequest,
        notes: &'a mut Notes,
    ) -> Step<'a> {
        if !self
            .settings
            .admits(address(&context.client, &asked.parts.headers))
        {
            return Step::Done(Err(AgentError::Forbidden.into()));
        }
        match self.jwt.is_some() || self.forward_auth.is_some() {
            true => Step::Waits(Box::pin(self.authenticate(context, asked, notes))),
            false => Step::Done(Ok(())),
        }
    }

    async fn authenticate(
        &self,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
    ) -> Result<(), Stop> {
        if let Some(jwt) = &self.jwt {
            jwt.check(&mut asked.parts.headers).await?;
        }
        match &self.forward_auth {
            Some(auth) => auth.check(context, asked, notes).await,
            None => Ok(()),
        }
    }
}

/// `None`: a trusted proxy names something else than an address.
fn address(client: &Client, headers: &HeaderMap) -> Option<IpAddr> {
    let text = client
        .forwards_for(headers)
        .unwrap_or(client.address.as_bytes());
    str::from_utf8(text).ok()?.parse().ok()
}
