//! Parses fleet files received from other hosts, and records where the active configuration came
//! from.

use fleet_config::{features, model::Fleet};

/// The maximum length, in bytes, of a rejected configuration's error text, which is logged,
/// displayed and sent to the control plane.
pub const MAX_ERROR_BYTES: usize = 4096;

/// Truncates a rejected configuration's error text to [`MAX_ERROR_BYTES`].
pub fn cut(mut errors: String) -> String {
    let left = errors.len().saturating_sub(MAX_ERROR_BYTES);
    if left > 0 {
        errors.truncate(errors.floor_char_boundary(MAX_ERROR_BYTES));
        errors.push_str(&format!("… (and about {left} bytes more)"));
    }
    errors
}

/// Where the active configuration came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigSource {
    /// No configuration has been loaded yet.
    None,
    /// The configuration was received from the control plane.
    ControlPlane,
    /// The configuration was restored from the state directory at startup.
    Disk,
    /// The configuration was read from the file given with `--config` or `--bootstrap-config`.
    File,
}

impl ConfigSource {
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::ControlPlane => "control-plane",
            Self::Disk => "state-dir",
            Self::File => "file",
        }
    }
}

/// A fleet file received from another host, with the result of parsing it.
#[derive(Debug)]
pub struct FleetText {
    pub(crate) revision: u64,
    pub(crate) yaml: String,
    pub(crate) parsed: Result<Fleet, String>,
}

impl FleetText {
    /// Parses a fleet file. Unknown keys are only logged, because a newer control plane may have
    /// accepted them. Parsing is slow for a large fleet.
    pub fn read(revision: u64, yaml: String) -> Self {
        let reduced = features::file_for(features::LEVEL, &yaml);
        if reduced.is_some() {
            tracing::error!(
                revision,
                "a service requires a newer agent; this agent responds to its requests with 503"
            );
        }
        let parsed = Fleet::parse_lenient(
            reduced.as_ref().unwrap_or(&yaml),
            &format!("configuration {revision}"),
        );
        if let Ok(file) = &parsed {
            for warning in &file.warnings {
                tracing::warn!(revision, "{warning}");
            }
        }
        Self {
            revision,
            yaml,
            parsed: parsed.map_err(|errors| cut(errors.to_string())),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_error_of_an_invalid_configuration_has_a_bounded_length() {
        let keys: String = (0..10_000)
            .map(|n| format!("  s{n}: nonsense é\n"))
            .collect();
        let read = FleetText::read(1, format!("services:\n{keys}"));
        let error = read.parsed.expect_err("it is nonsense");
        assert!(error.len() < MAX_ERROR_BYTES + 64, "{}", error.len());
        assert!(error.ends_with("bytes more)"), "{error}");
        assert_eq!(cut("short".to_owned()), "short");
    }
}
