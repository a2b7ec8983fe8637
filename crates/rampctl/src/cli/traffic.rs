//! Defines the flags that `rampctl endpoints` and `rampctl routes` share.

use std::{net::IpAddr, path::PathBuf};

use clap::{Args, builder::BoolishValueParser};

/// Which rows of a long table to show.
#[derive(Debug, Args)]
pub struct Rows {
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

/// The arguments of `rampctl route`.
#[derive(Debug, Args)]
pub struct Route {
    /// The request to look up, as a URL or as a method and a URL. The method defaults to GET
    #[arg(value_name = "REQUEST", required = true, num_args = 1..=2)]
    pub request: Vec<String>,
    /// A request header, as 'NAME: VALUE'; may be repeated
    #[arg(
        short = 'H',
        long = "header",
        env = "RAMPMETER_CTL_HEADER",
        hide_env_values = true,
        value_name = "FIELD"
    )]
    pub headers: Vec<String>,
    /// The client's IP address, which is checked against the route's `access` rules
    #[arg(long, env = "RAMPMETER_CTL_CLIENT", value_name = "IP")]
    pub client: Option<IpAddr>,
    /// Show only the order in which this POP would try the regions
    #[arg(long, env = "RAMPMETER_CTL_POP", value_name = "NAME")]
    pub pop: Option<String>,
    /// Use this fleet file instead of the active configuration, without contacting a control plane
    #[arg(short, long, env = "RAMPMETER_CTL_ROUTE_FILE", value_name = "FILE")]
    pub file: Option<PathBuf>,
}
