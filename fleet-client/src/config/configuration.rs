//! Sources of configurations, and parsing those from other hosts.

use fleet_config::{FleetFile, features};

/// Longest error text of a refused configuration, as it is logged, shown and sent to the
/// control plane.
pub const MAX_ERROR_BYTES: usize = 4096;

/// A refused configuration's errors, cut to [`MAX_ERROR_BYTES`] if need be.
pub fn cut(mut errors: String) -> String {
    let left = errors.len().saturating_sub(MAX_ERROR_BYTES);
    if left > 0 {
        errors.truncate(errors.floor_char_boundary(MAX_ERROR_BYTES));
        errors.push_str(&format!("… (and about {left} bytes more)"));
    }
    errors
}

/// Origin of the configuration in force.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConfigSource {
    /// There is none yet.
    None,
    /// The control plane.
    ControlPlane,
    /// The state directory, from an earlier run.
    Disk,
    /// The file given with `--config`.
    File,
}

impl ConfigSource {
    /// The origin in words.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::ControlPlane => "control-plane",
            Self::Disk => "state-dir",
            Self::File => "file",
        }
    }
}

/// A parsed fleet file from another host.
#[derive(Debug)]
pub struct FleetText {
    pub(crate) revision: u64,
    pub(crate) yaml: String,
    pub(crate) parsed: Result<FleetFile, String>,
}

impl FleetText {
    /// Parses it; unknown keys are only logged, as a newer control plane may have accepted
    /// them. Slow for a large fleet.
    pub fn read(revision: u64, yaml: String) -> Self {
        let reduced = features::file_for(features::LEVEL, &yaml);
        if reduced.is_some() {
            tracing::error!(
                revision,
                "a service requires a newer agent, and answers 503 here"
            );
        }
        let parsed = FleetFile::parse_lenient(
            reduced.as_ref().unwrap_or(&yaml),
            &format!("configuration {revision}"),
        );
        if let Ok(file) = &parsed {
            for warning in &file.config.warnings {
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
