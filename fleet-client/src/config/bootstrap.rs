//! Activates a bootstrap fleet file if a new agent cannot get its configuration from a control plane.

use std::time::Duration;

use fleet_config::FleetFile;
use tokio::{sync::watch, time::timeout};

use super::configuration::{ConfigSource, FleetText};
use crate::fleet::{
    control::Control,
    drive::{Shared, stopped},
};

/// How long the control plane gets to send its configuration. The bootstrap file is not used
/// sooner, because it may be outdated and knows nothing of drains.
const USED_AFTER: Duration = Duration::from_secs(3);

/// A valid fleet file that an agent can start with.
#[derive(Debug)]
pub struct Bootstrap(FleetFile);

impl Bootstrap {
    /// Parses the file like one from the control plane, which may be newer than this agent.
    ///
    /// # Errors
    /// Fails if the file is invalid or lacks the agent's POP.
    pub fn parse(yaml: String, control: &Control) -> Result<Self, String> {
        let file = FleetText::read(0, yaml).parsed?;
        control.check_pop(&file.config)?;
        Ok(Self(file))
    }

    /// Activates the file unless a configuration arrives first. An agent that the control plane has
    /// rejected stays unconfigured, so that a wrong join token does not go unnoticed.
    pub async fn run(self, control: Shared, mut stop: watch::Receiver<bool>) {
        let is_stopped = timeout(USED_AFTER, stopped(&mut stop)).await.is_ok();
        let mut control = control.lock();
        if is_stopped || control.is_ready() || control.is_rejected {
            return;
        }
        tracing::warn!(
            "no control plane has sent a configuration; using the bootstrap file until one does"
        );
        let now = control.clock.now();
        if let Err(error) = control.install_file(ConfigSource::File, 0, self.0, now) {
            control.config_error = Some(error);
        }
    }
}
