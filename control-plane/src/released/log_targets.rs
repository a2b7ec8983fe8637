//! Keeps `--log` filters working that name a module by its released path.

/// The modules that write log messages and have moved, as (released path, current path).
const MOVED: &[(&str, &str)] = &[
    ("access::durability", "auth::durability"),
    ("access::pki", "auth::pki"),
    ("access::refusals", "auth::rejections"),
    ("access::revoking", "auth::revocations"),
    (
        "adapters::envoy::runtime",
        "agent_streams::adapters::envoy::runtime",
    ),
    ("adapters::haproxy", "agent_streams::adapters::haproxy"),
    ("adapters::proxy", "agent_streams::adapters::proxy"),
    ("agents::accept", "api::listener"),
    ("agents::adoption", "recovery::adoption"),
    (
        "agents::adoption::gathering",
        "state::agent_copies::gathering",
    ),
    ("agents::stream", "agent_streams::connection"),
    ("agents::stream::hello", "agent_streams::handshake"),
    ("agents::stream::reading", "agent_streams::receive_reports"),
    ("backup::signing", "recovery::backup::signing"),
    ("config::commit", "decisions::config_changes::commit"),
    ("config::file", "decisions::config_changes::file"),
    ("config::in_force", "state::config::active"),
    ("config::sync", "state::config::sync"),
    ("decide::coordinator", "decisions::coordinator"),
    (
        "decide::coordinator::health",
        "decisions::coordinator::endpoint_health",
    ),
    (
        "decide::coordinator::judging",
        "decisions::coordinator::breakers",
    ),
    ("decide::settle", "recovery::startup"),
    ("endpoint_drains", "state::endpoint_drains"),
    ("events", "state::events"),
    ("ingest", "agent_streams::receive_reports::ingest"),
    ("peers", "state::peers"),
    ("plane", "state::store_calls"),
    ("quota::granting", "decisions::quotas::granting"),
    ("rollouts", "decisions::rollouts"),
    ("splits", "decisions::splits"),
    ("status", "grpc_errors"),
];

/// Returns `filter` with an additional directive for each moved module that the filter selects.
pub fn with_moved_log_targets(filter: &str) -> String {
    let directives = filter.split(',').filter_map(|directive| {
        let directive = directive.trim().strip_prefix("control_plane::")?;
        Some(directive.split_once('=').unwrap_or((directive, "trace")))
    });
    let added = MOVED.iter().filter_map(|(released, current)| {
        let matching = directives
            .clone()
            .filter(|(target, _)| released.starts_with(target));
        let (_, level) = matching.max_by_key(|(target, _)| target.len())?;
        Some(format!("control_plane::{current}={level},"))
    });
    added.collect::<String>() + filter
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_moved_module_gets_the_level_of_its_most_specific_released_path() {
        let filter = "warn,control_plane::config::file=off,control_plane::config=debug";
        let extended = with_moved_log_targets(filter);
        assert!(extended.contains("control_plane::decisions::config_changes::file=off,"));
        assert!(extended.contains("control_plane::state::config::sync=debug,"));
        assert!(extended.ends_with(filter));
    }

    #[test]
    fn other_filters_are_unchanged() {
        for filter in [
            "info",
            "warn,control_plane=debug",
            "control_plane::state=debug",
        ] {
            assert_eq!(with_moved_log_targets(filter), filter);
        }
    }
}
