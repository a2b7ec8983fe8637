//! Decides when a running switch is complete, and when it is cancelled. The code is pure.

use std::time::Duration;

use rampmeter_api::v1::{self, WriteMoveCause};

/// How long a switch waits for agents. It covers the writes in flight and the closing of streams.
pub(super) const CONFIRM_WITHIN: Duration = Duration::from_secs(5);

/// Takes the place of [`CONFIRM_WITHIN`] if the role has already moved. The old region no longer
/// accepts writes then, and an agent that is cut off runs the check itself.
pub(super) const FOLLOW_WITHIN: Duration = Duration::from_millis(400);

/// The most agents that a record or a message names.
pub(super) const NAMED: usize = 20;

/// What is known about a running switch.
pub(super) struct Progress<'a> {
    pub(super) age: Duration,
    pub(super) unconfirmed: &'a [String],
    /// Whether the new region passes the role check, or `None` if the service has none.
    pub(super) has_role: Option<bool>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    AwaitsAgents,
    AwaitsRole,
    Complete,
    /// The switch is cancelled, because some agents have not confirmed.
    Unconfirmed,
    /// The switch is cancelled, because the new region has not passed the role check.
    WithoutRole,
}

pub(super) fn follows_role(switch: &v1::WriteSwitch) -> bool {
    let cause = switch.target.as_ref().map(v1::WritePlacement::cause);
    cause == Some(WriteMoveCause::RoleCheck)
}

pub(super) fn stage(switch: &v1::WriteSwitch, progress: &Progress<'_>) -> Stage {
    let Progress { age, has_role, .. } = *progress;
    if !progress.unconfirmed.is_empty() {
        if age < CONFIRM_WITHIN.min(switch.longest()) {
            return Stage::AwaitsAgents;
        }
        if !switch.force && has_role.is_none() {
            return Stage::Unconfirmed;
        }
    }
    match has_role {
        Some(false) if follows_role(switch) => Stage::Complete,
        Some(false) if age < switch.longest() => Stage::AwaitsRole,
        Some(false) => Stage::WithoutRole,
        Some(true) | None => Stage::Complete,
    }
}

/// Returns the record after its switch has reached `stage`, or `None` if the switch goes on.
/// `regions` names the new write regions.
pub(super) fn ended(
    record: &v1::WriteRegion,
    stage: Stage,
    unconfirmed: &[String],
    regions: &str,
) -> Option<v1::WriteRegion> {
    let mut switch = record.switch.clone()?;
    let (service, agents) = (&record.service, unconfirmed.join(", "));
    switch.outcome = match stage {
        Stage::AwaitsAgents | Stage::AwaitsRole => return None,
        Stage::Complete if unconfirmed.is_empty() => {
            format!("the writes of {service} moved to {regions}")
        }
        Stage::Complete => format!(
            "the writes of {service} moved to {regions}, but these agents did not confirm, and \
             may still use the old region: {agents}"
        ),
        Stage::Unconfirmed => format!(
            "the writes of {service} did not move to {regions}, because these agents did not \
             confirm: {agents}. They are unreachable, or still have writes in flight. To go on \
             without them, {}",
            forcing(&switch, service, regions)
        ),
        Stage::WithoutRole => format!(
            "the writes of {service} did not move to {regions}, because it did not pass the role \
             check within {} s",
            switch.longest().as_secs()
        ),
    };
    switch.cancelled = stage != Stage::Complete;
    switch.unconfirmed_agents = unconfirmed.to_vec();
    Some(v1::WriteRegion {
        service: service.clone(),
        placement: if switch.cancelled {
            record.placement.clone()
        } else {
            switch.target.clone()
        },
        switch: Some(switch),
    })
}

/// Says how to repeat a switch without waiting for agents.
fn forcing(switch: &v1::WriteSwitch, service: &str, regions: &str) -> String {
    let is_home = (switch.target.as_ref()).is_some_and(|target| target.moves.is_empty());
    let to = match (regions.contains(' '), is_home) {
        (false, _) => regions,
        (true, true) => "--home",
        (true, false) => return "drain the old region with `--break-glass`".to_owned(),
    };
    format!("run `rampctl primary {service} {to} --force --reason \"...\"`")
}

#[cfg(test)]
mod tests {
    use rampmeter_api::convert::duration;

    use super::{Stage::*, *};

    #[test]
    fn a_switch_goes_on_without_an_agent_only_if_forced_or_fenced_by_the_role_check() {
        for (seconds, is_confirmed, force, has_role, expected) in [
            (0, true, false, None, Complete),
            (4, false, true, None, AwaitsAgents),
            (5, false, false, None, Unconfirmed),
            (5, false, true, None, Complete),
            (0, true, true, Some(false), AwaitsRole),
            (4, false, false, Some(true), AwaitsAgents),
            (5, false, false, Some(false), AwaitsRole),
            (5, false, false, Some(true), Complete),
            (30, true, true, Some(false), WithoutRole),
        ] {
            let switch = v1::WriteSwitch {
                timeout: Some(duration(Duration::from_secs(30))),
                force,
                ..Default::default()
            };
            let progress = Progress {
                age: Duration::from_secs(seconds),
                unconfirmed: &Vec::from_iter((!is_confirmed).then(|| "g1".to_owned())),
                has_role,
            };
            let case = (seconds, is_confirmed, force, has_role);
            assert_eq!(stage(&switch, &progress), expected, "{case:?}");
        }
    }
}
