//! A fault that affects only some endpoints, or only some requests.

use std::fmt;

use super::calls::{Call, Path};

/// The seconds that [`Symptom::Slow`] adds to the work of a request.
pub(crate) const SLOW_BY: f64 = 3.0;

/// The number of zones in a region. Endpoints are assigned to the zones in turn.
const ZONES: usize = 3;

/// What goes wrong, and for which endpoints and requests.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Partial {
    pub(crate) scope: Scope,
    pub(crate) symptom: Symptom,
    /// The share of the matching requests that are affected.
    pub(crate) share: f64,
    /// The number of paths that are affected, starting with the most popular, or 0 for all paths.
    pub(crate) urls: usize,
    /// Whether only writes are affected.
    pub(crate) writes: bool,
}

/// Which endpoints of a region are affected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Scope {
    /// The first endpoint.
    Pod,
    /// Every third endpoint.
    Zone,
    /// All endpoints.
    Region,
}

/// What happens to an affected request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Symptom {
    /// The request gets a 500 after its normal time.
    Errors,
    /// The request never gets a response.
    Hang,
    /// The request takes 3 s longer.
    Slow,
    /// The request gets the headers of a 200, but the body never ends.
    Stall,
}

impl Partial {
    /// Returns whether the fault affects `call` at this endpoint. `luck` is uniform from 0 to 1.
    pub(crate) fn affects(&self, endpoint: usize, call: &Call, luck: f64) -> bool {
        let has_path =
            self.urls == 0 || matches!(call.path, Path::Ranked(rank) if rank < self.urls);
        let has_method = !self.writes || !call.kind.method.is_safe();
        self.scope.covers(endpoint) && has_path && has_method && luck < self.share
    }

    /// Returns whether the fault keeps this endpoint from serving any request.
    pub(crate) fn kills(&self, endpoint: usize) -> bool {
        let affects_all = self.share >= 1.0 && self.urls == 0 && !self.writes;
        self.scope.covers(endpoint) && affects_all && self.symptom != Symptom::Slow
    }
}

impl Scope {
    pub(crate) const fn covers(self, endpoint: usize) -> bool {
        match self {
            Self::Pod => endpoint == 0,
            Self::Zone => endpoint.is_multiple_of(ZONES),
            Self::Region => true,
        }
    }

    /// Returns the subject of a sentence about the affected endpoints.
    pub(crate) const fn subject(self) -> &'static str {
        match self {
            Self::Pod => "one endpoint",
            Self::Zone => "every third endpoint",
            Self::Region => "every endpoint",
        }
    }
}

impl fmt::Display for Partial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let who = self.scope.subject();
        let does = match self.symptom {
            Symptom::Errors => "responds with 500 to",
            Symptom::Hang => "never responds to",
            Symptom::Slow => "responds late to",
            Symptom::Stall => "never ends the body for",
        };
        let what = if self.writes { "writes" } else { "requests" };
        write!(f, "{who} {does} {:.0} % of the {what}", self.share * 100.0)?;
        match self.urls {
            0 => Ok(()),
            1 => f.write_str(" to the most popular path"),
            urls => write!(f, " to the {urls} most popular paths"),
        }
    }
}
