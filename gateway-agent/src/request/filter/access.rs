//! The `access` filter. It checks the client's address against the address lists, then verifies a
//! JWT, then consults a `forward_auth` service. A request must pass every configured check.

mod forward_auth;
mod jwt;
mod seen;

use std::{net::IpAddr, pin::pin, sync::Arc};

use agent_core::admit::ranking;
use fleet_config::AddressRange;
use http::HeaderMap;

use self::{forward_auth::ForwardAuth, jwt::Jwt};
use super::{Notes, Step, Stop};
use crate::{
    backend::auth_pool::AuthPools,
    config::external::External,
    request::{
        agent_error::AgentError,
        client_request::{self, Client, ClientRequest},
        context::Context,
    },
};

#[derive(Debug)]
pub(super) struct Access {
    pub(super) settings: Arc<fleet_config::Access>,
    jwt: Option<Jwt>,
    forward_auth: Option<ForwardAuth>,
}

impl Access {
    pub(super) fn new(
        settings: &Arc<fleet_config::Access>,
        external: &External,
        pools: &mut AuthPools,
    ) -> Self {
        let forward_auth = settings.forward_auth.as_ref();
        Self {
            jwt: settings.jwt.as_ref().map(|jwt| Jwt::new(jwt, external)),
            forward_auth: forward_auth.map(|auth| ForwardAuth::new(auth, external, pools)),
            settings: settings.clone(),
        }
    }

    pub(super) fn on_request<'a>(
        &'a self,
        context: &'a Context,
        asked: &'a mut ClientRequest,
        notes: &'a mut Notes,
    ) -> Step<'a> {
        if !admits(&self.settings, &context.client, &asked.parts.headers) {
            return Step::Done(Err(AgentError::Forbidden.into()));
        }
        let is_known = notes
            .passed(context)
            .is_some_and(|passed| is_same_login(passed, &self.settings));
        let unchecked = self
            .jwt
            .as_ref()
            .filter(|jwt| !is_known && !jwt.recognises(&mut asked.parts.headers));
        if (unchecked.is_some() || self.forward_auth.is_some()) && !is_known {
            Step::Waits(Box::pin(async move {
                let caller = asked.caller.clone();
                context
                    .wait_unsent(
                        &caller,
                        pin!(self.authenticate(unchecked, context, asked, notes)),
                    )
                    .await?
            }))
        } else {
            Step::Done(Ok(()))
        }
    }

    async fn authenticate(
        &self,
        unchecked: Option<&Jwt>,
        context: &Context,
        asked: &mut ClientRequest,
        notes: &mut Notes,
    ) -> Result<(), Stop> {
        if let Some(jwt) = unchecked {
            jwt.check(&mut asked.parts.headers).await?;
        }
        match &self.forward_auth {
            Some(auth) => auth.check(context, asked, notes).await,
            None => Ok(()),
        }
    }
}

/// Returns whether two `access` settings authenticate clients in the same way, so that a request
/// that has passed one need not be authenticated again for the other.
pub(super) fn is_same_login(one: &fleet_config::Access, other: &fleet_config::Access) -> bool {
    one.jwt == other.jwt && one.forward_auth == other.forward_auth
}

/// Checks the client's address. A load balancer that is not a trusted proxy must not lend its private
/// address to its clients, so those that it names must pass too. A forged name can only lock out its
/// sender. A balancer that `allow` names by its own address is meant to pass for all its clients.
fn admits(access: &fleet_config::Access, client: &Client, headers: &HeaderMap) -> bool {
    let address = client
        .forwards_for(headers)
        .unwrap_or(client.address.as_bytes());
    let address = str::from_utf8(address)
        .ok()
        .and_then(|text| text.parse::<IpAddr>().ok());
    let may_be_balancer = |address: IpAddr| {
        let is_named = |range: &AddressRange| range.is_narrow() && range.contains(address);
        ranking::is_internal(address) && !access.allow.iter().any(is_named)
    };
    if !access.admits(address) {
        return false;
    }
    if client.trusted || !address.is_some_and(may_be_balancer) {
        return true;
    }
    for hop in client_request::hops(headers) {
        if !access.admits(hop) {
            return false;
        }
        if !hop.is_some_and(may_be_balancer) {
            break;
        }
    }
    true
}
