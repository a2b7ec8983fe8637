//! Arguments about who agents and people are.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand, ValueEnum};

use super::{By, EVERY_COMMAND, Why};

/// How rampctl proves who calls, and whom it believes.
#[derive(Debug, Clone, Default, Args)]
pub struct Proof {
    /// Token of `rampctl token create`; without it that of `rampctl login`
    #[arg(
        long,
        global = true,
        help_heading = EVERY_COMMAND,
        env = "RAMPMETER_TOKEN",
        hide_env_values = true,
        value_name = "TOKEN"
    )]
    pub token: Option<String>,
    /// PEM file with the fleet's authorities, for https:// without a token
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_CA", value_name = "FILE")]
    pub ca: Option<PathBuf>,
    /// PEM file with a certificate of yours, of an authority of your own
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_CERT", value_name = "FILE")]
    pub cert: Option<PathBuf>,
    /// PEM file with its key
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_KEY", value_name = "FILE")]
    pub key: Option<PathBuf>,
    /// On a control plane's machine: call it as an admin, by its --pki folder
    #[arg(long, global = true,
        help_heading = EVERY_COMMAND, env = "RAMPMETER_LOCAL_PKI", value_name = "DIR")]
    pub(crate) local_pki: Option<PathBuf>,
    /// The token is that of `rampctl login`.
    #[arg(skip)]
    pub(crate) is_kept: bool,
}

/// `join`.
#[derive(Debug, Subcommand)]
pub enum Join {
    /// Print the one command that starts an agent at a new POP
    #[command(after_help = "Examples:
  rampctl join create --pop fra1
  rampctl join create --pop fra1 --ttl 7d --uses 20 --reason 'CHG-7: twenty new edges'")]
    Create {
        /// The POP: agents that join with this token are there
        #[arg(long, env = "RAMPMETER_CTL_POP")]
        pop: String,
        /// How long agents may join with it, 1m to 365d
        #[arg(long, env = "RAMPMETER_CTL_TTL", default_value = "1h", value_parser = life)]
        ttl: Duration,
        /// How many agents may join with it; any number if not given
        #[arg(long, env = "RAMPMETER_CTL_USES")]
        uses: Option<u32>,
        /// Who decides, and why.
        #[command(flatten)]
        by: By,
    },
}

/// `token`.
#[derive(Debug, Subcommand)]
pub enum Token {
    /// Print a new token for a person or a script
    #[command(after_help = "Examples:
  rampctl token create --name ana@example.com --role operator
  rampctl token create --name prometheus --role viewer --ttl 30d > /etc/prometheus/rampmeter.token")]
    Create {
        /// Who has it, as events will name it
        #[arg(long, env = "RAMPMETER_CTL_NAME")]
        name: String,
        /// What it allows
        #[arg(long, env = "RAMPMETER_CTL_ROLE", ignore_case = true)]
        role: Role,
        /// How long, 1m to 365d
        #[arg(long, env = "RAMPMETER_CTL_TTL", default_value = "90d", value_parser = life)]
        ttl: Duration,
        /// Sign with the authority in this folder, without a control plane: for the first token
        /// where --require-tls or --require-login is set
        #[arg(long, env = "RAMPMETER_CTL_PKI", value_name = "DIR")]
        pki: Option<PathBuf>,
        /// Who decides, and why.
        #[command(flatten)]
        by: By,
    },
    /// Tokens that have not expired, join tokens included; those of --pki are not known
    List,
}

/// `revoke`.
#[derive(Debug, Subcommand)]
pub enum Revoke {
    /// End every certificate that an agent has; it may join again with a new token
    Agent {
        /// Its name
        name: String,
        /// Who decides, and why.
        #[command(flatten)]
        why: Why,
    },
    /// End every token and certificate that a person has, and the tokens that the person made
    Person {
        /// Its name
        name: String,
        /// Who decides, and why.
        #[command(flatten)]
        why: Why,
    },
    /// End a token
    Token {
        /// Its id, as `rampctl token list` shows it
        id: String,
        /// Who decides, and why.
        #[command(flatten)]
        why: Why,
    },
    /// Let a revoked agent or person back in, with what your own authority or identity provider has
    /// issued since
    Lift {
        /// agent/NAME or person/NAME
        subject: String,
        /// Who decides, and why.
        #[command(flatten)]
        why: Why,
    },
    /// What is revoked
    List,
}

/// `authority`.
#[derive(Debug, Subcommand)]
pub enum Authority {
    /// 1. Make the next authority: trusted from now on, it does not sign yet
    Prepare {
        /// The folder that control planes have as --pki
        pki: PathBuf,
    },
    /// 2. Let the next authority sign: certificates are renewed within a minute
    Switch {
        /// The folder that control planes have as --pki
        pki: PathBuf,
    },
    /// 3. Trust the old authority no more: its tokens end, too
    Finish {
        /// The folder that control planes have as --pki
        pki: PathBuf,
    },
}

/// What a token allows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Role {
    /// Read
    Viewer,
    /// And overrides, drains, drills, plans
    Operator,
    /// And configurations, joins, tokens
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

/// How long a token lives.
fn life(text: &str) -> Result<Duration, String> {
    super::duration(text)
        .map_err(|_| "use a number with m, h or d, for example 1h or 7d".to_owned())
}
