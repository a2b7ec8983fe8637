//! Defines the kinds of agents and their capabilities.
//!
//! An agent includes its kind in its version string, because control planes and `rampctl` of all
//! versions pass that string on and display it.

use crate::features;

/// The kind of software that acts as an agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Rampmeter's own proxy, `gateway-agent`.
    #[default]
    Gateway,
    /// A Rust service that uses `rampmeter-tower`.
    Tower,
    /// An Envoy proxy.
    Envoy,
    /// An HAProxy instance.
    HaProxy,
}

/// The optional capabilities of one kind of agent. Every kind can report request outcomes and send
/// trial requests, so those are not listed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Capabilities {
    /// Whether the agent reads the fleet file, and can therefore enforce quotas and limits, run
    /// drills and drain endpoints.
    pub reads_fleet_file: bool,
    /// Whether the agent runs health checks.
    pub probes: bool,
    /// Whether the agent can send a report immediately when the control plane asks for one.
    pub reports_on_request: bool,
    /// Whether the control plane can tell the agent to reject requests. That is allowed only for
    /// agents that stop rejecting by themselves when they lose contact with the control plane.
    pub refuses: bool,
}

impl Kind {
    /// All kinds of agents.
    pub const ALL: &[Self] = &[Self::Gateway, Self::Tower, Self::Envoy, Self::HaProxy];

    /// Returns the kind of agent named in a version string such as `envoy/1.40.0`, or `Gateway` if
    /// the string names no kind.
    pub fn of(version: &str) -> Self {
        let word = version.split('/').next();
        Self::ALL
            .iter()
            .copied()
            .find(|kind| word == Some(kind.as_str()))
            .unwrap_or_default()
    }

    /// Returns the kind's name as used in version strings, metrics and tables.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Tower => "tower",
            Self::Envoy => "envoy",
            Self::HaProxy => "haproxy",
        }
    }

    /// Returns the version string that an agent of this kind announces, such as `0.3.0+features.8`
    /// or `envoy/1.40.0`. `of_software` is the software's own version number, and may be empty.
    pub fn version(self, of_software: &str) -> String {
        match self {
            Self::Gateway => features::version_with_level(of_software),
            Self::Tower => format!("tower/{}", features::version_with_level(of_software)),
            Self::Envoy | Self::HaProxy if of_software.is_empty() => self.as_str().to_owned(),
            Self::Envoy | Self::HaProxy => format!("{}/{of_software}", self.as_str()),
        }
    }

    /// Returns the capabilities of this kind of agent.
    pub const fn can(self) -> Capabilities {
        let is_ours = matches!(self, Self::Gateway | Self::Tower);
        Capabilities {
            reads_fleet_file: is_ours,
            probes: matches!(self, Self::Gateway),
            reports_on_request: is_ours,
            refuses: !matches!(self, Self::HaProxy),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_version_names_its_kind_and_keeps_its_level() {
        for kind in Kind::ALL.iter().copied() {
            assert_eq!(Kind::of(&kind.version("1.2.3")), kind);
            assert_eq!(Kind::of(&kind.version("")), kind);
            let level = features::level_of(&kind.version("1.2.3"));
            assert_eq!(level == features::LEVEL, kind.can().reads_fleet_file);
        }
        assert_eq!(Kind::of("0.1.0"), Kind::Gateway);
    }
}
