//! Serves a bootstrap fleet file while a new agent cannot get its configuration from a control
//! plane.

use std::{sync::Arc, time::Duration};

use fleet_config::{
    files::{File, Files},
    model::Fleet,
};
use fleet_rules::Timestamp;

use super::configuration::{ConfigSource, cut};
use crate::fleet::control::Control;

/// How long the control plane gets to send its configuration. The bootstrap file is not used
/// sooner, because it may be outdated and knows nothing of drains.
const USED_AFTER: Duration = Duration::from_secs(3);

/// Parses a bootstrap file. Unknown and unsafely empty keys are errors, because no control plane
/// has checked this file, and such a key may stand for an access rule.
///
/// # Errors
/// Returns all errors in the file, each with the file's `name`.
pub fn parse(name: &str, text: String) -> Result<Fleet, String> {
    Files::parse(&[File::new(name, text)])
        .and_then(Files::check)
        .and_then(|fleet| fleet.check_hazards(None).map(|()| fleet))
        .map_err(|errors| errors.to_string())
}

/// The state of an agent's bootstrap file.
#[derive(Debug, Default)]
pub(crate) struct Bootstrap {
    /// The last valid version of the file, until another configuration replaces it.
    fleet: Option<Arc<Fleet>>,
    /// The time from which the file may be served.
    due: Option<Timestamp>,
    /// Whether requests are routed by `fleet`.
    is_served: bool,
    /// Whether the agent has had a configuration from another source.
    is_replaced: bool,
    /// Why the file on disk was rejected.
    error: Option<String>,
}

impl Bootstrap {
    /// Records that the agent has another configuration, and never needs this one again.
    pub(crate) fn replace(&mut self) {
        self.fleet = None;
        self.is_replaced = true;
    }

    pub(crate) fn is_replaced(&self) -> bool {
        self.is_replaced
    }
}

impl Control {
    /// Takes a new version of the bootstrap file, or the reason why it is unusable. An error is
    /// reported even if this agent does not need the file, because the next new agent will.
    pub fn set_bootstrap(&mut self, parsed: Result<Fleet, String>, now: Timestamp) {
        let checked = parsed.and_then(|fleet| self.check_pop(&fleet.pops).map(|()| fleet));
        let bootstrap = &mut self.bootstrap;
        bootstrap.due.get_or_insert(now + USED_AFTER);
        match checked {
            Ok(fleet) => {
                bootstrap.error = None;
                bootstrap.fleet = (!bootstrap.is_replaced).then(|| Arc::new(fleet));
                bootstrap.is_served = false;
            }
            Err(why) => {
                let error = cut(format!("the bootstrap file was rejected: {why}"));
                tracing::error!("{error}");
                bootstrap.error = Some(error);
            }
        }
    }

    /// Returns a sentence that says why the bootstrap file on disk is unusable, if it is.
    pub fn bootstrap_error(&self) -> Option<String> {
        self.bootstrap.error.clone()
    }

    /// Starts or stops serving the bootstrap file. An agent that a control plane has rejected does
    /// not serve it, so that a wrong or revoked join token does not go unnoticed.
    pub(crate) fn follow_bootstrap(&mut self, now: Timestamp) {
        let Some(fleet) = self.bootstrap.fleet.clone() else {
            return;
        };
        let is_due = self.bootstrap.due.is_some_and(|due| now >= due);
        let (source, fleet) = if self.contact.is_rejected && self.is_ready() {
            tracing::error!(
                "no longer using the bootstrap file, because a control plane rejected this agent"
            );
            let mut without_routes = Fleet::default();
            without_routes.pops.clone_from(&fleet.pops);
            (ConfigSource::None, Arc::new(without_routes))
        } else if !self.contact.is_rejected && is_due && !self.bootstrap.is_served {
            tracing::warn!(
                "no control plane has sent a configuration; using the bootstrap file until one does"
            );
            if !fleet.owners.is_empty() {
                tracing::warn!("requests that may belong to a team under `owners` get 503");
            }
            (ConfigSource::File, fleet)
        } else {
            return;
        };
        self.bootstrap.is_served = source == ConfigSource::File;
        self.activate(source, 0, fleet, now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        config::configuration::FleetText,
        tests::control::{fleet, identity},
    };

    /// Returns an agent that has read `text`, and the time at which it may serve that file.
    fn started_with(text: String) -> (Control, Timestamp) {
        let mut control = Control::new(identity(), 1);
        let now = control.clock.now();
        control.set_bootstrap(parse("boot.yaml", text), now);
        control.turn(now);
        assert!(!control.is_ready());
        (control, now + USED_AFTER)
    }

    #[test]
    fn a_file_that_is_not_fully_understood_is_reported_at_once_and_never_served() {
        for (text, why) in [
            (fleet("") + "    acess: {allow: [10.0.0.0/8]}", "acess"),
            (fleet("") + "    access:", "access"),
            (fleet("") + "    requires: [a_later_feature]", "feature"),
            (fleet("").replace("fra1", "sin1"), "this agent's POP"),
            ("services: [".to_owned(), "boot.yaml"),
        ] {
            let (mut control, due) = started_with(text);
            let error = control.bootstrap_error().unwrap();
            assert!(error.contains(why), "{error}");
            control.turn(due);
            assert!(!control.is_ready());

            control.set_bootstrap(parse("boot.yaml", fleet("")), due);
            control.turn(due);
            assert!(control.is_ready());
            assert_eq!(control.bootstrap_error(), None);
        }
    }

    #[test]
    fn the_file_is_not_served_while_the_agent_is_rejected() {
        let (mut control, due) = started_with(fleet(""));
        for is_rejected in [true, false, true, false] {
            control.contact.is_rejected = is_rejected;
            control.turn(due);
            assert_eq!(control.is_ready(), !is_rejected);
            assert_eq!(control.table.load().services.is_empty(), is_rejected);
            assert!(!control.table.load().is_complete());
        }
    }

    #[test]
    fn the_file_never_disturbs_a_configuration_from_the_control_plane() {
        let (mut control, due) = started_with(fleet(""));
        control.turn(due);
        let text = FleetText::read(7, fleet(""));
        let installed = control.install_text(ConfigSource::ControlPlane, text, due);
        installed.unwrap();
        for (text, is_rejected) in [("[".to_owned(), true), (fleet(""), false)] {
            control.set_bootstrap(parse("boot.yaml", text), due);
            control.contact.is_rejected = is_rejected;
            control.turn(due);
            assert_eq!(control.bootstrap_error().is_some(), is_rejected);
            assert_eq!(control.config_revision(), 7);
            assert!(control.is_ready() && control.table.load().is_complete());
        }
    }
}
