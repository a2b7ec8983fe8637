//! Tokens of a team's own identity provider (OpenID Connect), for people and for scripts of CI
//! systems.

mod claims;
mod roles;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use identity::{
    Holder, Role,
    expiry::Expiry,
    jwt::{KeySource, Keys, TokenFault},
};
use serde_json::Value;

pub(crate) use self::claims::MAX_NAME;
pub use self::roles::RoleRule;
use super::Known;

/// The provider's clock may be off by so much.
const LEEWAY: Duration = Duration::from_secs(60);

/// An identity provider.
pub struct Oidc {
    issuer: String,
    audience: String,
    roles: Vec<RoleRule>,
    /// Roles that hold for one owner only.
    pub(crate) of_owners: Vec<(RoleRule, String)>,
    keys: Keys,
}

impl Oidc {
    /// The provider at a URL, whose tokens for `audience` have these roles.
    ///
    /// # Errors
    /// The URL is not `https://`.
    pub fn new(issuer: &str, audience: &str, roles: Vec<RoleRule>) -> Result<Self, String> {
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

    /// The same, with the files that reading its keys needs.
    pub(crate) fn with_files(mut self, ca: Option<PathBuf>, token: Option<PathBuf>) -> Self {
        (self.keys.ca_file, self.keys.token_file) = (ca, token);
        self
    }

    pub(super) fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Whether the last read of its keys succeeded.
    pub(super) fn is_up(&self) -> bool {
        self.keys.are_current()
    }

    /// Of its authorities' file.
    pub(super) fn expiry(&self) -> Option<Expiry> {
        let file = self.keys.ca_file.as_ref()?;
        Expiry::of_authorities(file, &std::fs::read(file).ok()?)
    }

    /// Whether a token is of the kind that providers issue.
    pub fn is_token(text: &str) -> bool {
        text.starts_with("ey") && text.split('.').count() == 3
    }

    /// Who has a token.
    ///
    /// # Errors
    /// It does not count, or allows nothing.
    pub fn check(&self, token: &str) -> Result<Known, String> {
        self.verify(token).map_err(|fault| match fault {
            TokenFault::Expired => "the token has expired: get a new one".to_owned(),
            TokenFault::WrongIssuer => format!("the token is not of {}", self.issuer),
            TokenFault::WrongAudience => {
                format!("the token is not for {:?} (--oidc-audience)", self.audience)
            }
            TokenFault::Invalid(why) => format!("the token is refused: {why}"),
            _ => format!(
                "{} has no key that signed this token, or has not answered yet",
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
                    ": the provider left the groups out, as there are too many; use its app roles"
                }
                None => "",
            };
            return Err(format!("{name} has no role here (--oidc-role){why}"));
        };
        Ok(Known {
            holder: Holder::Person { role, name },
            token: Some(claims["jti"].as_str().unwrap_or_default().to_owned()),
            // The provider's clock may be ahead.
            made: claims::time(&claims["iat"]).min(std::time::SystemTime::now()),
            until: claims::time(&claims["exp"]),
        })
    }

    /// The highest role of a token for each owner.
    pub(super) fn owner_roles(&self, token: &str) -> BTreeMap<String, Role> {
        let (claims, mut roles) = (claims::read(token).unwrap_or_default(), BTreeMap::new());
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

    /// Reads the keys again if none of them has signed this token: providers use a new key at once.
    pub(super) async fn learn_key_of(&self, token: &str) {
        if matches!(
            self.verify(token),
            Err(TokenFault::UnknownKey | TokenFault::WrongSignature)
        ) {
            self.keys.refresh().await;
        }
    }

    /// Reads the provider's keys for ever.
    pub(super) async fn keep_current(&self) {
        self.keys.keep_current().await;
    }
}

fn hint(error: &str) -> &'static str {
    if error.contains("UnknownIssuer") {
        "; name its authority with --oidc-ca"
    } else if error.contains("401 ") || error.contains("403 ") {
        "; if it wants a token, name one with --oidc-token-file"
    } else if error.starts_with("it calls itself") {
        ": use that as --oidc-issuer"
    } else {
        ""
    }
}

/// The provider that a token names as its issuer.
pub(super) fn provider_of<'p>(providers: &'p [Oidc], token: &str) -> Result<&'p Oidc, String> {
    let claims = claims::read(token).unwrap_or_default();
    let found = providers
        .iter()
        .find(|provider| claims["iss"] == provider.issuer);
    found.ok_or_else(|| {
        let issuers = Vec::from_iter(providers.iter().map(Oidc::issuer));
        format!("the token is not of {}", issuers.join(" or "))
    })
}

/// The holder of a checked token under each name that it has. Only a provider's token has several.
/// An unverified address is among them, as they only serve to refuse.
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
