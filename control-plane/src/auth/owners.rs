//! Implements roles that apply only to the services of certain owners (teams).
//!
//! The rest of the code treats a client with such a role as a viewer, so the client cannot change
//! anything by default. The client may make a call that needs a higher role only if `rules.rs`
//! lists the call as open to owners. The call's handler must then restrict the client to the owners
//! in [`OnlyOwners`].

use std::{
    collections::{BTreeMap, BTreeSet},
    time::SystemTime,
};

use http::HeaderMap;
use identity::{Claims, OwnerToken, Role};
use tonic::{Code, Status};

use super::{
    Access, Peer, Who, bearer,
    oidc::provider_of,
    rules::{Need, VIEWERS_CALL, is_open_to_owners, need},
};

/// Maps the name of each owner (a team that owns services) to the role that the client has on that
/// owner's services.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnerRoles(pub(crate) BTreeMap<String, Role>);

/// A request extension that tells a call's handler to let the client act only on the services of
/// these owners (teams).
#[derive(Debug, Clone)]
pub(crate) struct OnlyOwners(pub(crate) BTreeSet<String>);

impl OnlyOwners {
    pub(crate) fn refusal(&self, why: impl std::fmt::Display) -> Status {
        let names = Vec::from_iter(self.0.iter().map(String::as_str)).join(", ");
        Status::permission_denied(format!(
            "this token is limited to the services of {names}: {why}"
        ))
    }
}

impl Access {
    /// Authorises a call like [`authorise`](Self::authorise), but also admits a client that has the
    /// required role only on the services of certain owners (teams).
    pub(crate) fn authorise_with_owners(
        &self,
        path: &str,
        headers: &HeaderMap,
        peer: &Peer,
        now: SystemTime,
    ) -> Result<(Who, OwnerRoles, Option<OnlyOwners>), Status> {
        let (denied, needed) = match (self.authorise(path, headers, peer, now), need(path)) {
            (Err(status), Need::Role(needed)) if status.code() == Code::PermissionDenied => {
                (status, needed)
            }
            (done, _) => return Ok((done?, self.owner_roles(headers), None)),
        };
        let roles = self.owner_roles(headers);
        let owners = OnlyOwners(
            roles
                .0
                .iter()
                .filter(|(_, role)| **role >= needed)
                .map(|(owner, _)| owner.clone())
                .collect(),
        );
        match (owners.0.is_empty(), is_open_to_owners(path)) {
            (true, _) => Err(denied),
            (false, false) => Err(owners.refusal("this call affects the whole fleet")),
            (false, true) => Ok((
                self.authorise(VIEWERS_CALL, headers, peer, now)?,
                roles,
                Some(owners),
            )),
        }
    }

    /// Returns the roles that the request's token grants on the services of individual owners
    /// (teams). This function does not verify the token, so the request must also pass
    /// [`authorise`](Self::authorise).
    fn owner_roles(&self, headers: &HeaderMap) -> OwnerRoles {
        let token = bearer(headers).unwrap_or_default();
        OwnerRoles(match OwnerToken::unchecked(token) {
            Ok((OwnerToken { person, owners, .. }, _)) => owners
                .into_iter()
                .map(|owner| (owner, person.role))
                .collect(),
            Err(_) => provider_of(&self.providers, token)
                .map(|provider| provider.owner_roles(token))
                .unwrap_or_default(),
        })
    }
}
