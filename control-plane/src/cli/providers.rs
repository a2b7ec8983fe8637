//! Parses the `--oidc-…` flags for one or more identity providers. A value that begins with
//! `ISSUER#` applies only to that provider.

use std::path::PathBuf;

use clap::Args;

use crate::auth::{Oidc, RoleRule};

/// The default of `--oidc-audience`.
const DEFAULT_AUDIENCE: &str = "rampmeter";

#[derive(Args)]
pub(super) struct Providers {
    /// OpenID Connect provider whose tokens are accepted in addition to those from `rampctl token`.
    /// May be repeated
    #[arg(
        long,
        value_name = "URL",
        env = "RAMPMETER_OIDC_ISSUER",
        value_delimiter = ',',
        requires_all = ["pki", "oidc_role"]
    )]
    oidc_issuer: Vec<String>,

    /// Audience that OpenID Connect tokens must have. ISSUER#NAME sets it for one provider
    #[arg(
        long,
        value_name = "NAME",
        env = "RAMPMETER_OIDC_AUDIENCE",
        value_delimiter = ',',
        default_value = DEFAULT_AUDIENCE
    )]
    oidc_audience: Vec<String>,

    /// Grant a role (viewer, operator or admin) to tokens with a claim, for example
    /// groups=sre=operator, or groups=pay=admin:payments for one owner's services. Rules apply to
    /// the first provider unless they begin with ISSUER#
    #[arg(
        long,
        value_name = "CLAIM=VALUE=ROLE",
        env = "RAMPMETER_OIDC_ROLE",
        value_parser = role_list,
        requires = "oidc_issuer"
    )]
    oidc_role: Vec<String>,

    /// PEM file with the CAs of identity providers, trusted in addition to the system's CAs
    #[arg(
        long,
        value_name = "FILE",
        env = "RAMPMETER_OIDC_CA",
        requires = "oidc_issuer"
    )]
    oidc_ca: Option<PathBuf>,

    /// File with a bearer token for fetching the first provider's keys, which Kubernetes requires.
    /// Use ISSUER#FILE for another provider
    #[arg(
        long,
        value_name = "FILE",
        env = "RAMPMETER_OIDC_TOKEN_FILE",
        value_delimiter = ',',
        requires = "oidc_issuer"
    )]
    oidc_token_file: Vec<String>,
}

impl Providers {
    pub(super) fn open(&self) -> Result<Vec<Oidc>, String> {
        if let Some(file) = &self.oidc_ca {
            network::fetch::Client::new(Some(file)).map_err(|why| format!("--oidc-ca {why}"))?;
        }
        self.oidc_issuer
            .iter()
            .map(|issuer| self.open_one(issuer))
            .collect()
    }

    fn open_one(&self, issuer: &str) -> Result<Oidc, String> {
        // A flag value without an `ISSUER#` prefix applies only to the first identity provider.
        // Applying it to all providers would be unsafe, because users of another provider could
        // give their groups any name.
        let own = |value: &str| {
            let (of, rest) = self.split(value);
            (of.unwrap_or(&self.oidc_issuer[0]) == issuer).then(|| rest.to_owned())
        };
        let mut roles = Vec::new();
        let mut of_owners = Vec::new();
        for list in &self.oidc_role {
            for (rule, owner) in RoleRule::parse_list(list)? {
                let rule = own(&rule.claim).map(|claim| RoleRule { claim, ..rule });
                match owner {
                    None => roles.extend(rule),
                    owner => of_owners.extend(rule.zip(owner)),
                }
            }
        }
        if roles.is_empty() && of_owners.is_empty() {
            tracing::warn!(
                "no user of {issuer} has a role: add --oidc-role '{issuer}#CLAIM=VALUE=ROLE'"
            );
        }
        let audience = |of: Option<&str>| {
            let all = self.oidc_audience.iter().map(|value| self.split(value));
            match all.filter(|(named, _)| *named == of).collect::<Vec<_>>()[..] {
                [] => Ok(None),
                [(_, audience)] => Ok(Some(audience)),
                _ => Err(
                    "--oidc-audience: give one audience, or one ISSUER#NAME for each --oidc-issuer",
                ),
            }
        };
        let audience = audience(Some(issuer))?
            .or(audience(None)?)
            .unwrap_or(DEFAULT_AUDIENCE);
        let token = self.oidc_token_file.iter().find_map(|value| own(value));
        let mut provider = Oidc::new(issuer, audience, roles)?;
        provider.of_owners = of_owners;
        Ok(provider.with_files(self.oidc_ca.clone(), token.map(PathBuf::from)))
    }

    /// Splits a flag value into its `ISSUER#` prefix, if that names a configured issuer, and the
    /// rest.
    fn split<'v>(&self, value: &'v str) -> (Option<&'v str>, &'v str) {
        match value.split_once('#') {
            Some((issuer, rest)) if self.oidc_issuer.iter().any(|known| known == issuer) => {
                (Some(issuer), rest)
            }
            _ => (None, value),
        }
    }
}

fn role_list(text: &str) -> Result<String, String> {
    RoleRule::parse_list(text).map(|_| text.to_owned())
}
