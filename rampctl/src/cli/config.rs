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
