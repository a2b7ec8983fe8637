//! Arguments of what puts fleet files into force, or beside the one in force.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, builder::BoolishValueParser};

use super::{By, Why};

/// `apply`.
#[derive(Debug, Args)]
pub struct Apply {
    /// The fleet file or a team's, YAML or JSON, or a folder of them; - for standard input
    #[arg(
        value_name = "FILE",
        required_unless_present_any = ["file", "revision"],
        conflicts_with_all = ["file", "revision"]
    )]
    pub named: Option<PathBuf>,
    /// The same
    #[arg(short, long, env = "RAMPMETER_CTL_FILE", value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Apply this earlier revision again instead of a file; `rampctl config --history`
    /// lists them
    #[arg(long, env = "RAMPMETER_CTL_REVISION", conflicts_with = "file")]
    pub revision: Option<u64>,
    /// Check it and show what would change, but change nothing
    #[arg(long, env = "RAMPMETER_CTL_DRY_RUN", value_parser = BoolishValueParser::new())]
    pub dry_run: bool,
    /// Refuse unless the fleet runs this revision, so that nobody's change is
    /// lost; 0 for any
    #[arg(
        long,
        env = "RAMPMETER_CTL_EXPECTED_REVISION",
        default_value_t = 0,
        value_name = "REVISION"
    )]
    pub expected_revision: u64,
    /// Remove services that the file lacks even if callers use them
    #[arg(long, env = "RAMPMETER_CTL_BREAK_GLASS", value_parser = BoolishValueParser::new())]
    pub break_glass: bool,
    /// Who decides, and why.
    #[command(flatten)]
    pub by: By,
}

impl Apply {
    /// The file, however it was given.
    pub(crate) fn file(&self) -> Option<&Path> {
        self.file.as_deref().or(self.named.as_deref())
    }
}

/// `candidate`.
#[derive(Debug, Subcommand)]
pub enum Candidate {
    /// Run a fleet file beside the one in force, on the same samples
    #[command(after_help = "Example:
  rampctl config | sed 's/min_request_volume: 5/min_request_volume: 50/' | rampctl candidate set -f -")]
    Set {
        /// The fleet file, with the backends of the one in force; - for standard input
        #[arg(short, long, env = "RAMPMETER_CTL_FILE", value_name = "FILE")]
        file: PathBuf,
        /// Check it and show what differs, but run nothing
        #[arg(long, env = "RAMPMETER_CTL_DRY_RUN", value_parser = BoolishValueParser::new())]
        dry_run: bool,
        /// Who decides, and why.
        #[command(flatten)]
        by: By,
    },
    /// What it would have done: when it would have opened, rejected and moved
    Show {
        /// Only this service
        #[arg(long, env = "RAMPMETER_CTL_SERVICE")]
        service: Option<String>,
    },
    /// Run it no longer
    #[command(after_help = "Example:\n  rampctl candidate drop --reason 'it would open too often'")]
    Drop(Why),
}
