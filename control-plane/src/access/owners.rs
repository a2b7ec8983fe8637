//! Roles that hold for some owners' services only. Their holder is a viewer to the rest of the code, so a call stays
//! closed to it unless `rules.rs` lists it, and its handler then checks [`OnlyOwners`].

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

/// A caller's roles, by owner.
#[derive(Debug, Clone, Default)]
pub(crate) struct OwnerRoles(pub(crate) BTreeMap<String, Role>);

/// In a request that may only touch the services of these owners.
#[derive(Debug, Clone)]
pub(crate) struct OnlyOwners(pub(crate) BTreeSet<String>);

impl OnlyOwners {
    pub(crate) fn refusal(&self, why: impl std::fmt::Display) -> Status {
        let names = Vec::from_iter(self.0.iter().map(String::as_str)).join(", ");
        Status::permission_denied(format!("this token acts only for {names}: {why}"))
    }
}

impl Access {
    /// As [`authorise`](Self::authorise), also for those who have the role for some owners only.
    pub(super) fn authorise_with_owners(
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
            (false, false) => Err(owners.refusal("this call is about the whole fleet")),
            (false, true) => Ok((
                self.authorise(VIEWERS_CALL, headers, peer, now)?,
                roles,
                Some(owners),
            )),
        }
    }

    /// What a token says. Only [`authorise`](Self::authorise) checks it.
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
