//! Parses the `--oidc-…` flags for one or more identity providers. A value that begins with
//! `ISSUER#` applies only to that provider.

use std::path::PathBuf;

use clap::{Arg, ArgAction, ArgMatches, Args, Command, FromArgMatches};

use crate::auth::{Oidc, RoleRule};

/// The default of `--oidc-audience`. It must match the default that `--help` shows.
const DEFAULT_AUDIENCE: &str = "rampmeter";

#[derive(Args)]
pub(super) struct Providers {
    #[arg(skip)]
    issuers: Vec<String>,
    #[arg(skip)]
    audiences: Vec<String>,
    #[arg(skip)]
    roles: Vec<String>,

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
    /// Adds the newer OIDC flags to `command`, and changes the `--oidc-…` flags of earlier releases
    /// to accept several values. The `Args` struct receives only the first value of each such flag.
    pub(super) fn augment(command: Command) -> Command {
        let several = |arg: Arg| arg.action(ArgAction::Append).value_delimiter(',');
        let first = |text: &str| {
            RoleRule::parse_list(text).map(|mut rules| match rules.swap_remove(0) {
                (rule, None) => rule,
                (rule, Some(_)) => RoleRule {
                    role: identity::Role::Viewer,
                    ..rule
                },
            })
        };
        Self::augment_args(command)
            .mut_arg("oidc_issuer", several)
            .mut_arg("oidc_audience", several)
            .mut_arg("oidc_role", |arg| {
                arg.value_delimiter(None).value_parser(first)
            })
    }

    pub(super) fn read(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let all = |id: &str| {
            let values = matches.get_raw(id).into_iter().flatten();
            values
                .map(|value| value.to_string_lossy().into_owned())
                .collect()
        };
        Ok(Self {
            issuers: all("oidc_issuer"),
            audiences: all("oidc_audience"),
            roles: all("oidc_role"),
            ..Self::from_arg_matches(matches)?
        })
    }

    pub(super) fn open(&self) -> Result<Vec<Oidc>, String> {
        if let Some(file) = &self.oidc_ca {
            network::fetch::Client::new(Some(file)).map_err(|why| format!("--oidc-ca {why}"))?;
        }
        self.issuers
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
            (of.unwrap_or(&self.issuers[0]) == issuer).then(|| rest.to_owned())
        };
        let mut roles = Vec::new();
        let mut of_owners = Vec::new();
        for list in &self.roles {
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
            let all = self.audiences.iter().map(|value| self.split(value));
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
            Some((issuer, rest)) if self.issuers.iter().any(|known| known == issuer) => {
                (Some(issuer), rest)
            }
            _ => (None, value),
        }
    }
}
