//! Verifies tokens from an external OpenID Connect provider, so that people and CI jobs can log in
//! with their existing accounts.

pub(super) mod claims;
pub(super) mod roles;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use identity::{
    Holder, Role,
    expiry::Expiry,
    jwt::{KeySource, Keys, TokenFault},
};
use serde_json::Value;

use super::Known;

pub(crate) use self::roles::RoleRule;

/// The clock difference between the identity provider and this host that is tolerated when checking
/// a token's validity period.
const LEEWAY: Duration = Duration::from_secs(60);

/// An OpenID Connect provider, and the rules that map its tokens to roles.
pub(crate) struct Oidc {
    issuer: String,
    audience: String,
    roles: Vec<RoleRule>,
    /// The rules that grant a role only on the services of one owner (a team that owns services).
    /// Each rule is paired with the owner's name.
    pub(crate) of_owners: Vec<(RoleRule, String)>,
    keys: Keys,
}

impl Oidc {
    /// Creates a provider for the URL `issuer`. It accepts only tokens that were issued for
    /// `audience`, and assigns them a role by the rules in `roles`.
    ///
    /// # Errors
    ///
    /// Fails if the URL does not use `https://`.
    pub(crate) fn new(issuer: &str, audience: &str, roles: Vec<RoleRule>) -> Result<Self, String> {
        network::fetch::check(issuer).map_err(|why| format!("--oidc-issuer {issuer}: {why}"))?;
        let mut keys = Keys::new(KeySource::Issuer(issuer.to_owned()));
        keys.hint = hint;
        Ok(Self {
            issuer: issuer.to_owned(),
            audience: audience.to_owned(),
            roles,
            of_owners: Vec::new(),
            keys,
        })
    }

    /// Sets the CA file and the bearer token file to use when fetching the identity provider's
    /// signing keys.
    pub(crate) fn with_files(mut self, ca: Option<PathBuf>, token: Option<PathBuf>) -> Self {
        self.keys.ca_file = ca;
        self.keys.token_file = token;
        self
    }

    pub(super) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Returns whether the last attempt to fetch the provider's keys succeeded.
    pub(super) fn is_up(&self) -> bool {
        self.keys.are_current()
    }

    /// Returns the expiry of the certificates in the provider's CA file, if one is configured.
    pub(super) fn expiry(&self) -> Option<Expiry> {
        let file = self.keys.ca_file.as_ref()?;
        let pem = bounded_files::read(file, bounded_files::MAX_PEM_BYTES).ok()?;
        Expiry::of_authorities(file, &pem)
    }

    /// Returns whether `text` looks like a JWT, the token format that OpenID Connect providers
    /// issue. The token is not verified.
    pub(crate) fn is_token(text: &str) -> bool {
        text.starts_with("ey") && text.split('.').count() == 3
    }

    /// Verifies a token, and returns its holder and role.
    ///
    /// # Errors
    /// Fails if the token is invalid or matches no role rule.
    pub(crate) fn check(&self, token: &str) -> Result<Known, String> {
        self.verify(token).map_err(|fault| match fault {
            TokenFault::Expired => "the token has expired: get a new one".to_owned(),
            TokenFault::WrongIssuer => format!("the token was not issued by {}", self.issuer),
            TokenFault::WrongAudience => {
                format!(
                    "the token's audience is not {:?} (--oidc-audience)",
                    self.audience
                )
            }
            TokenFault::Invalid(why) => format!("the token is invalid: {why}"),
            _ => format!(
                "the token was not signed by any known key of {}, or that provider's keys could \
                 not be fetched yet",
                self.issuer
            ),
        })?;
        self.known(&claims::read(token).ok_or("the token has no claims")?)
    }

    fn verify(&self, token: &str) -> Result<Value, TokenFault> {
        self.keys
            .verify(token, &self.issuer, &self.audience, LEEWAY)
    }

    fn known(&self, claims: &Value) -> Result<Known, String> {
        let name = claims::names(claims).into_iter().next();
        let name = name.unwrap_or_else(|| "unnamed".to_owned());
        let met = self.roles.iter().filter(|rule| rule.is_met_by(claims));
        let has_owner = self
            .of_owners
            .iter()
            .any(|(rule, _)| rule.is_met_by(claims));
        let Some(role) = met
            .map(|rule| rule.role)
            .max()
            .or(has_owner.then_some(Role::Viewer))
        else {
            let why = match claims.get("_claim_names") {
                Some(_) => {
                    ": the provider omitted the groups claim because there are too many groups; \
                     use its app roles instead"
                }
                None => "",
            };
            return Err(format!(
                "{name} has no role on this control plane (--oidc-role){why}"
            ));
        };
        Ok(Known {
            holder: Holder::Person { role, name },
            token: Some(claims["jti"].as_str().unwrap_or_default().to_owned()),
            // If the token's issue time (`iat`) is in the future, use the current time instead,
            // because the identity provider's clock may be ahead of this host's.
            made: claims::time(&claims["iat"]).min(std::time::SystemTime::now()),
            until: claims::time(&claims["exp"]),
        })
    }

    /// Returns, for each owner (a team that owns services), the highest role that the token grants
    /// on that owner's services.
    pub(super) fn owner_roles(&self, token: &str) -> BTreeMap<String, Role> {
        let claims = claims::read(token).unwrap_or_default();
        let mut roles = BTreeMap::new();
        for (rule, owner) in self
            .of_owners
            .iter()
            .filter(|(rule, _)| rule.is_met_by(&claims))
        {
            let role = roles.entry(owner.clone()).or_insert(rule.role);
            *role = rule.role.max(*role);
        }
        roles
    }

    /// Reloads the identity provider's signing keys if `token` was not signed by any known key.
    /// Providers start to use a new key immediately, so the next periodic reload would come too
    /// late.
    pub(super) async fn learn_key_of(&self, token: &str) {
        if matches!(
            self.verify(token),
            Err(TokenFault::UnknownKey | TokenFault::WrongSignature)
        ) {
            self.keys.refresh().await;
        }
    }

    /// Reloads the identity provider's signing keys periodically, to pick up key changes. Never
    /// returns.
    pub(super) async fn keep_current(&self) {
        self.keys.keep_current().await;
    }
}

fn hint(error: &str) -> &'static str {
    if error.contains("UnknownIssuer") {
        "; specify the provider's CA with --oidc-ca"
    } else if error.contains("401 ") || error.contains("403 ") {
        "; if the provider requires a token, specify one with --oidc-token-file"
    } else if error.starts_with("it calls itself") {
        ": use that as --oidc-issuer"
    } else {
        ""
    }
}

/// Returns the provider that matches the token's `iss` claim.
pub(super) fn provider_of<'p>(providers: &'p [Oidc], token: &str) -> Result<&'p Oidc, String> {
    let claims = claims::read(token).unwrap_or_default();
    let found = providers
        .iter()
        .find(|provider| claims["iss"] == provider.issuer);
    found.ok_or_else(|| {
        let issuers = Vec::from_iter(providers.iter().map(Oidc::issuer));
        format!("the token was not issued by {}", issuers.join(" or "))
    })
}

/// Returns one copy of the authenticated identity `known` for each name that the holder of `token`
/// has, so that every name can be checked for revocation. Only OIDC tokens have several names. Even
/// an unverified e-mail address is included, which is safe because these names are only used to
/// deny access.
pub(crate) fn aliases(known: &Known, token: Option<&str>) -> Vec<Known> {
    let mut all = vec![known.clone()];
    let claims = token
        .filter(|token| Oidc::is_token(token))
        .and_then(claims::read_all);
    if let (Some(claims), Holder::Person { role, .. }) = (claims, &known.holder) {
        let others = claims::names(&claims.into()).into_iter();
        all.extend(others.map(|name| Known {
            holder: Holder::Person { role: *role, name },
            ..known.clone()
        }));
    }
    all
}

#[cfg(test)]
mod tests;
