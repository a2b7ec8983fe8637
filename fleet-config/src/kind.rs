//! The kinds of agents, and what each can do.
//!
//! An agent names its kind in its version, which control planes and `rampctl` of all versions pass on and show.

use crate::features;

/// What an agent is.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Kind {
    /// `gateway-agent`.
    #[default]
    Gateway,
    /// A Rust service with `rampmeter-tower`.
    Tower,
    /// An Envoy.
    Envoy,
    /// An HAProxy.
    HaProxy,
}

/// What agents of one kind can do besides reporting outcomes and sending trials.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct Capabilities {
    /// It reads the fleet file, and so keeps to quotas and limits, and obeys drills and drains of endpoints.
    pub reads_fleet_file: bool,
    /// It makes health checks.
    pub probes: bool,
    /// It reports at once when it is asked.
    pub reports_on_request: bool,
    /// It can refuse requests, and ends that by itself when the control plane is lost.
    pub refuses: bool,
}

impl Kind {
    /// All of them.
    pub const ALL: &[Self] = &[Self::Gateway, Self::Tower, Self::Envoy, Self::HaProxy];

    /// The kind that an agent's version names.
    pub fn of(version: &str) -> Self {
        let word = version.split('/').next();
        Self::ALL
            .iter()
            .copied()
            .find(|kind| word == Some(kind.as_str()))
            .unwrap_or_default()
    }

    /// Its word in versions, metrics and tables.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Tower => "tower",
            Self::Envoy => "envoy",
            Self::HaProxy => "haproxy",
        }
    }

    /// The version that an agent of this kind announces: `0.1.0+features.4`, `envoy/1.40.0`. Its software's may be empty.
    pub fn version(self, of_software: &str) -> String {
        match self {
            Self::Gateway => features::version_with_level(of_software),
            Self::Tower => format!("tower/{}", features::version_with_level(of_software)),
            Self::Envoy | Self::HaProxy if of_software.is_empty() => self.as_str().to_owned(),
            Self::Envoy | Self::HaProxy => format!("{}/{of_software}", self.as_str()),
        }
    }

    /// What it can do.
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
