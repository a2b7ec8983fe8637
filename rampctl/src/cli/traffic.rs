//! Defines the flags that `rampctl endpoints` and `rampctl routes` share.

use clap::{Args, builder::BoolishValueParser};

/// Which rows of a long table to show.
#[derive(Debug, Args)]
pub(crate) struct Rows {
    /// Show only the rows that contain all of these words, such as an address, a state or a path
    #[arg(long, env = "RAMPMETER_CTL_FILTER", value_name = "WORDS")]
    pub(crate) filter: Option<String>,
    /// Maximum number of rows to show, keeping the worst
    #[arg(long, env = "RAMPMETER_CTL_LIMIT", default_value = "50", value_parser = clap::value_parser!(u32).range(1..=1000))]
    pub(crate) limit: u32,
    /// Show all rows, sorted by name, and ignore --limit
    #[arg(long, env = "RAMPMETER_CTL_ALL_ROWS", value_parser = BoolishValueParser::new())]
    pub(crate) all: bool,
}

impl Rows {
    /// Selects the `limit` worst rows that match `filter`.
    pub(crate) fn worst(limit: u32, filter: &str) -> Self {
        Self {
            filter: Some(filter.to_owned()),
            limit,
            all: false,
        }
    }
}
