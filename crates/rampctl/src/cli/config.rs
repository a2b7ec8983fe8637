//! Defines the arguments of `rampctl apply`, which changes the configuration, and of
//! `rampctl candidate`, which evaluates a configuration without affecting traffic.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, builder::BoolishValueParser};

use super::{By, Why};

/// The arguments of `rampctl apply`.
#[derive(Debug, Args)]
pub struct Apply {
    /// The fleet file or team file (YAML or JSON), or a directory of them. Use - for standard input
    #[arg(
        value_name = "FILE",
        required_unless_present_any = ["file", "revision"],
        conflicts_with_all = ["file", "revision"]
    )]
    pub named: Option<PathBuf>,
    /// The file or directory to apply (same as the FILE argument)
    #[arg(short, long, env = "RAMPMETER_CTL_FILE", value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Apply this earlier revision again instead of a file. `rampctl config --history` lists the
    /// revisions
    #[arg(long, env = "RAMPMETER_CTL_REVISION", conflicts_with = "file")]
    pub revision: Option<u64>,
    /// Validate the configuration and show what would change, without applying it
    #[arg(long, env = "RAMPMETER_CTL_DRY_RUN", value_parser = BoolishValueParser::new())]
    pub dry_run: bool,
    /// Fail unless this revision is the active one, to avoid overwriting someone else's change. 0
    /// skips the check
    #[arg(
        long,
        env = "RAMPMETER_CTL_EXPECTED_REVISION",
        default_value_t = 0,
        value_name = "REVISION"
    )]
    pub expected_revision: u64,
    /// Remove services that are missing from the file, even if they still have traffic
    #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
    pub break_glass: bool,
    /// The author of the change and the reason for it.
    #[command(flatten)]
    pub by: By,
    /// Treat warnings as errors: apply nothing, and exit with code 6
    #[arg(long, env = "RAMPMETER_CTL_STRICT", value_parser = BoolishValueParser::new())]
    pub strict: bool,
    /// How the change is rolled out.
    #[command(flatten)]
    pub stages: Stages,
}

/// The arguments of `rampctl apply` that concern the rollout.
#[derive(Debug, Default, Args)]
pub struct Stages {
    /// Confirm an effect that the dry run predicts, such as redirect:catalog or deny:admin, so that
    /// it causes no warning and no rollback; may be repeated
    #[arg(
        long,
        env = "RAMPMETER_CTL_CONFIRM",
        value_name = "EFFECT[:SERVICE]",
        value_delimiter = ','
    )]
    pub confirm: Vec<String>,
    /// Roll out the change in stages, even if the file has no `rollout` section
    #[arg(long, env = "RAMPMETER_CTL_STAGED", value_parser = BoolishValueParser::new())]
    pub staged: bool,
    /// Apply the change to all agents at once, even if the file has a `rollout` section. This
    /// cancels any running rollout of the same owner
    #[arg(long, env = "RAMPMETER_CTL_SKIP_STAGES", value_parser = BoolishValueParser::new())]
    pub skip_stages: bool,
    /// Declare that the change is meant to reject requests, as a lower capacity is. Rejections and
    /// 4xx responses then cause no rollback. For a new quota or access rule, use --confirm
    #[arg(long, env = "RAMPMETER_CTL_ALLOW_REJECTIONS", value_parser = BoolishValueParser::new())]
    pub allow_rejections: bool,
    /// Return as soon as the rollout has started, instead of waiting for it to finish
    #[arg(long, env = "RAMPMETER_CTL_NO_WAIT", value_parser = BoolishValueParser::new())]
    pub no_wait: bool,
}

impl Apply {
    /// Returns the path to apply, from either `--file` or the positional argument.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.file.as_deref().or(self.named.as_deref())
    }
}

/// The subcommands of `rampctl candidate`.
#[derive(Debug, Subcommand)]
pub enum Candidate {
    /// Start evaluating a fleet file on the same traffic statistics as the active configuration
    #[command(after_help = "Example:
  rampctl config | sed 's/min_request_volume: 5/min_request_volume: 50/' | rampctl candidate set -f -")]
    Set {
        /// The candidate fleet file, which must have the same backends as the active configuration.
        /// Use - for standard input
        #[arg(short, long, env = "RAMPMETER_CTL_FILE", value_name = "FILE")]
        file: PathBuf,
        /// Validate the file and show the differences, without starting the evaluation
        #[arg(long, env = "RAMPMETER_CTL_DRY_RUN", value_parser = BoolishValueParser::new())]
        dry_run: bool,
        /// The author of the change and the reason for it.
        #[command(flatten)]
        by: By,
    },
    /// Show when the candidate would have opened breakers, rejected requests and moved traffic
    Show {
        /// Show only the backends of this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
    },
    /// Stop evaluating the candidate configuration
    #[command(after_help = "Example:\n  rampctl candidate drop --reason 'it would open too often'")]
    Drop(Why),
}

/// The subcommands of `rampctl rollout`.
#[derive(Debug, Subcommand)]
pub enum Rollout {
    /// List the last 100 rollouts
    List,
    /// Wait for the running rollouts to finish; exit with code 6 unless their changes became active
    Wait,
    /// Pause the rollout at its current stage; it is still rolled back if it harms clients
    Pause(Why),
    /// Resume a paused rollout
    Resume(Why),
    /// Skip the remaining stages, activate the new configuration on all agents, and stop watching it
    Promote(Why),
    /// Cancel the rollout, and return its agents to the old configuration
    #[command(after_help = "Example:\n  rampctl rollout abort --reason 'wrong totals'")]
    Abort(Why),
}
