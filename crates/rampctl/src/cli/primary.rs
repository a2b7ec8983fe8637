//! Defines the arguments of `rampctl primary`.

use std::time::Duration;

use clap::{ArgGroup, Args, builder::BoolishValueParser};

use super::duration;

/// The arguments of `rampctl primary`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["region", "home"]).requires_all(["service", "reason"]))]
pub struct Primary {
    /// The service to show or move. By default, all services with a write region are shown
    pub(crate) service: Option<String>,
    /// The region to move the service's writes to. Naming the current write region cancels a
    /// running switch
    pub(crate) region: Option<String>,
    /// Move the writes back to the region that the fleet file names: `failover.primary`, or else
    /// each POP's first region
    #[arg(long, env = "RAMPMETER_CTL_HOME", value_parser = BoolishValueParser::new())]
    pub(crate) home: bool,
    /// Run this shell command to switch the database, once all agents hold the writes. Requires
    /// `failover.role_check`. The command's output goes to standard error
    #[arg(
        long,
        env = "RAMPMETER_CTL_RUN",
        hide_env_values = true,
        value_name = "COMMAND",
        requires = "target"
    )]
    pub(crate) run: Option<String>,
    /// How long agents hold the writes until the region passes its role check, up to 5m. The switch
    /// is then cancelled. Defaults to 30s
    #[arg(
        long,
        env = "RAMPMETER_CTL_WAIT",
        value_name = "DURATION",
        value_parser = duration,
        requires = "target"
    )]
    pub(crate) wait: Option<Duration>,
    /// Go on even if some agents do not confirm. They may still send writes to the old region
    #[arg(
        long,
        env = "RAMPMETER_CTL_FORCE",
        value_parser = BoolishValueParser::new(),
        requires = "target"
    )]
    pub(crate) force: bool,
    /// Reason for the move, which is recorded in the event log
    #[arg(long, env = "RAMPMETER_CTL_REASON")]
    pub(crate) reason: Option<String>,
    /// Name to record as the author of the change. Defaults to your token's name, or else your user
    /// name
    #[arg(long, env = "RAMPMETER_CTL_ACTOR")]
    pub(crate) actor: Option<String>,
}
