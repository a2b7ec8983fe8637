//! Describes the results of a backend's health checks.

use fleet_rules::BackendName;

use crate::{decisions::health_checks, state::config::ActiveConfig, store::ReplicaView};

/// A summary of a backend's health check results.
#[derive(Default)]
pub(super) struct ProbeSummary {
    /// The sentences to show, each with a leading space. Empty if the backend has no health checks.
    pub(super) text: String,
    /// Whether every endpoint is unhealthy from every POP, or `None` if the backend has no health
    /// checks.
    pub(super) hopeless: Option<bool>,
}

pub(super) fn health(
    fleet: &ActiveConfig,
    name: &BackendName,
    figures: Option<&ReplicaView>,
) -> ProbeSummary {
    let empty = ReplicaView::default();
    let figures = figures.unwrap_or(&empty);
    let status = health_checks::status(&fleet.file, name, figures);
    if status.is_empty() {
        return ProbeSummary::default();
    }
    let unhealthy = health_checks::unhealthy(&fleet.file, name, figures);
    let hopeless = health_checks::is_hopeless(&fleet.file, name, &unhealthy, None);
    let mut text = match (figures.endpoints.is_empty(), unhealthy.len()) {
        (true, _) => {
            " There are no recent health check results, so every endpoint counts as healthy."
                .to_owned()
        }
        (false, 0) => format!(
            " All endpoints ({}) pass their health checks.",
            status.len()
        ),
        (false, out) => {
            format!(
                " {out} of {} endpoints fail their health checks:",
                status.len()
            )
        }
    };
    for (endpoint, unhealthy) in &unhealthy {
        let location = health_checks::location(unhealthy);
        let of_endpoint = status.iter().find(|s| s.endpoint == *endpoint);
        let error = of_endpoint.map_or("", |s| s.error.as_str());
        text.push_str(&format!(" {endpoint} is avoided {location} ({error})."));
    }
    for (endpoint, error) in health_checks::partly_failing(figures) {
        text.push_str(&format!(" For {endpoint}, {error}."));
    }
    // What happens to the requests of a write region is described with its writes.
    let service = fleet.file.services.get(name.service());
    if hopeless && service.is_none_or(|service| !service.has_write_region()) {
        text.push_str(" Requests go to other regions if possible, and otherwise to any endpoint.");
    }
    ProbeSummary {
        text,
        hopeless: Some(hopeless),
    }
}
