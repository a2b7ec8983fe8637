//! Lists the ejected and returning endpoints for people.

use fleet_rules::{BackendName, Timestamp};

use super::{FleetEjections, words};

/// An endpoint that is ejected, or whose traffic is returning.
#[derive(Debug, Clone)]
pub(crate) struct Listed {
    pub(crate) address: String,
    /// Whether the ejection lasts. Otherwise, the traffic is returning.
    pub(crate) is_out: bool,
    /// When the ejection, or the return, began.
    pub(crate) since: Timestamp,
    /// Where and why the endpoint is ejected, or when it will have all its traffic again.
    pub(crate) detail: String,
}

impl FleetEjections {
    /// Returns a backend's ejected and returning endpoints.
    pub(crate) fn listed(&self, name: &BackendName, now: Timestamp) -> Vec<Listed> {
        let state = self.state.lock();
        let Some(decided) = state.backends.get(name) else {
            return Vec::new();
        };
        let listed = decided.ejections.endpoints.iter().filter_map(|(key, one)| {
            let detail = if one.is_out() {
                format!("{}, because {}", words::location(one), words::why(one))
            } else {
                let left = one.returns_in(now)?.as_secs_f64().ceil();
                format!("and gets its full share of requests in {left} s")
            };
            Some(Listed {
                address: decided.address(*key).to_owned(),
                is_out: one.is_out(),
                since: one.returned.unwrap_or(one.outlier.at),
                detail,
            })
        });
        listed.collect()
    }
}
