//! Defines the arguments for authentication, and for managing tokens and certificates.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};
use fleet_config::owners;

use super::{By, EVERY_COMMAND, Why};

/// The credentials that rampctl presents, and the CAs that it trusts.
#[derive(Debug, Clone, Default, Args)]
pub struct Proof {
    /// Access token, from `rampctl token create`. Defaults to the token saved by `rampctl login`
    #[arg(
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub token: Option<String>,
    /// PEM file with the fleet's CA certificates, to verify an https:// control plane without a
    /// token
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// PEM file with a client certificate issued by your own CA
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// PEM file with the private key for --cert
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// Authenticate as an admin using the control plane's --pki directory, when running on its host
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_LOCAL_PKI", value_name = "DIR")]
    pub(crate) local_pki: Option<PathBuf>,
    /// Whether `token` was loaded from the file that `rampctl login` saved.
    #[arg(skip)]
    pub(crate) is_kept: bool,
}

/// The subcommands of `rampctl join`.
#[derive(Debug, Subcommand)]
pub enum Join {
    /// Create a join token, and print the command that starts an agent with it
    #[command(after_help = "Examples:
  rampctl join create --pop fra1
  rampctl join create --pop fra1 --ttl 7d --uses 20 --reason 'CHG-7: twenty new edges'")]
    Create {
        /// The POP that agents joining with this token belong to
        #[arg(long, env = "RAMPMETER_CTL_POP")]
        pop: String,
        /// How long the token can be used to join, from 1m to 365d
        #[arg(long, env = "RAMPMETER_CTL_TTL", default_value = "1h", value_parser = life)]
        ttl: Duration,
        /// Maximum number of agents that can join with the token. Unlimited by default
        #[arg(long, env = "RAMPMETER_CTL_USES")]
        uses: Option<u32>,
        /// The person who creates the join token, and the reason.
        #[command(flatten)]
        by: By,
    },
}

/// The subcommands of `rampctl token`.
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Create and print an access token for a person or a script
    #[command(after_help = "Examples:
  rampctl token create --name ana@example.com --role operator
  rampctl token create --name prometheus --role viewer --ttl 30d > /etc/prometheus/rampmeter.token")]
    Create {
        /// The name of the token's holder, which is recorded in events
        #[arg(long, env = "RAMPMETER_CTL_NAME")]
        name: String,
        /// The role that the token grants
        #[arg(long, env = "RAMPMETER_CTL_ROLE", ignore_case = true)]
        role: Role,
        /// How long the token is valid, from 1m to 365d
        #[arg(long, env = "RAMPMETER_CTL_TTL", default_value = "90d", value_parser = life)]
        ttl: Duration,
        /// Sign the token with the CA in this directory, without contacting a control plane. Use
        /// this to create the first token
        #[arg(long, env = "RAMPMETER_CTL_PKI", value_name = "DIR")]
        pki: Option<PathBuf>,
        /// Limit the token's role to the services of this owner; may be repeated
        #[arg(long = "owner", env = "RAMPMETER_CTL_OWNER", value_name = "OWNER", value_delimiter = ',', value_parser = owner)]
        owners: Vec<String>,
        /// The person who creates the token, and the reason.
        #[command(flatten)]
        by: By,
    },
    /// List unexpired access tokens and join tokens, except those signed locally with --pki
    List,
}

/// The subcommands of `rampctl revoke`.
#[derive(Debug, Subcommand)]
pub enum Revoke {
    /// Revoke all of an agent's certificates; the agent can join again with a new token
    Agent {
        /// The name of the agent
        name: String,
        /// The person who revokes the certificates, and the reason.
        #[command(flatten)]
        why: Why,
    },
    /// Revoke all of a person's tokens and certificates, and the tokens that the person created
    Person {
        /// The name of the person
        name: String,
        /// The person who revokes the credentials, and the reason.
        #[command(flatten)]
        why: Why,
    },
    /// Revoke a single token
    Token {
        /// The token's ID, from `rampctl token list`
        id: String,
        /// The person who revokes the token, and the reason.
        #[command(flatten)]
        why: Why,
    },
    /// Let a revoked agent or person back in
    ///
    /// Credentials that your own CA or identity provider has issued since the revocation are
    /// accepted again.
    Lift {
        /// The agent or person to let back in, as agent/NAME or person/NAME
        subject: String,
        /// The person who lifts the revocation, and the reason.
        #[command(flatten)]
        why: Why,
    },
    /// List the revoked tokens, agents and people
    List,
}

/// The subcommands of `rampctl authority`, which are the steps of a CA rotation.
#[derive(Debug, Subcommand)]
pub enum Authority {
    /// Step 1: create the new CA, which is trusted but does not sign anything yet
    Prepare {
        /// The directory that the control planes use as --pki
        pki: PathBuf,
    },
    /// Step 2: start signing with the new CA; certificates are renewed within a minute
    Switch {
        /// The directory that the control planes use as --pki
        pki: PathBuf,
    },
    /// Step 3: stop trusting the old CA, which also invalidates the tokens that it signed
    Finish {
        /// The directory that the control planes use as --pki
        pki: PathBuf,
    },
}

/// The role that an access token grants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Read-only access
    Viewer,
    /// Viewer access, plus overrides, drains, drills and plan approvals
    Operator,
    /// Operator access, plus changing the configuration and creating tokens and join tokens
    Admin,
}

impl From<Role> for identity::Role {
    fn from(role: Role) -> Self {
        match role {
            Role::Viewer => Self::Viewer,
            Role::Operator => Self::Operator,
            Role::Admin => Self::Admin,
        }
    }
}

/// Parses the lifetime of a token.
fn life(text: &str) -> Result<Duration, String> {
    super::duration(text)
        .map_err(|_| "use a number with the unit m, h or d, for example 1h or 7d".to_owned())
}

fn owner(name: &str) -> Result<String, &'static str> {
    owners::is_name(name)
        .then(|| name.to_owned())
        .ok_or(owners::NAME_RULE)
}
