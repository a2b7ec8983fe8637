//! What a scenario's service declares about its regions.

use super::{REGIONS, Scenario};

/// The value of `failover.interchangeable`. The simulator has its own type, so that it judges moves
/// without the product's code.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "snake_case")]
pub(crate) enum Interchangeable {
    True,
    ForRepeatable,
    Unset,
    False,
}

/// The path that the role check asks.
pub(crate) const ROLE_PATH: &str = "/primary";

impl Scenario {
    pub(crate) fn has_write_region(&self) -> bool {
        self.regions > 1 && self.interchangeable != Interchangeable::True
    }

    /// Returns whether reads go to the write region while that is up.
    pub(crate) fn reads_follow_writes(&self) -> bool {
        self.has_write_region() && self.interchangeable != Interchangeable::ForRepeatable
    }

    /// Returns the `failover` line of a service in the fleet file.
    pub(super) fn failover_line(&self) -> String {
        let interchangeable = match self.interchangeable {
            Interchangeable::True => Some("true"),
            Interchangeable::ForRepeatable => Some("for_repeatable"),
            Interchangeable::Unset => None,
            Interchangeable::False => Some("false"),
        };
        let keys = [
            interchangeable.map(|value| format!("interchangeable: {value}")),
            (self.primary.filter(|_| self.has_write_region()))
                .map(|at| format!("primary: {}", REGIONS[at])),
            (self.role_check && self.has_write_region())
                .then(|| format!("role_check: {{path: {ROLE_PATH}}}")),
        ];
        let keys = Vec::from_iter(keys.into_iter().flatten());
        if self.regions == 1 || keys.is_empty() {
            return String::new();
        }
        format!("    failover: {{{}}}\n", keys.join(", "))
    }
}
