//! Renders where the writes of services go.

use rampmeter_api::v1::{WriteMoveCause, WritePlacement, WriteRegionStatus, WriteState};

use crate::{
    style::{Tone, Word},
    table::{Table, line},
    view::Eye,
    words,
};

/// Renders a table with one row for each service.
pub(crate) fn list(services: &[WriteRegionStatus], eye: Eye) -> String {
    let mut table = Table::new(&["SERVICE", "WRITE REGION", "STATE", "NOTE"]);
    for status in services {
        let note = match status.state() {
            WriteState::Serving if status.moved => placed(status, eye).unwrap_or_default(),
            WriteState::Serving => String::new(),
            _ => status.summary.clone(),
        };
        table.row([
            Word::plain(&status.service),
            status.regions.join(", ").into(),
            state(status),
            note.into(),
        ]);
    }
    table.render(eye.colour)
}

/// Renders one sentence for each service, to follow the output of a command that may move writes.
pub(crate) fn summaries(services: &[WriteRegionStatus], eye: Eye) -> String {
    let lines = services.iter().map(summary);
    lines.map(|word| line(&[], &word, eye.colour)).collect()
}

/// Names a service's write region and its state, as in `us-east, SERVING`.
pub(crate) fn brief(status: &WriteRegionStatus) -> Word {
    let state = state(status);
    let text = format!("{}, {}", status.regions.join(" and "), state.text());
    Word::new(text, state.tone())
}

/// Returns the control plane's description of a service's writes, coloured unless they are served.
fn summary(status: &WriteRegionStatus) -> Word {
    match state(status).tone() {
        Tone::Good => Word::plain(&status.summary),
        tone => Word::new(&status.summary, tone),
    }
}

/// Renders one service's write region, its role check and its latest switch.
pub(crate) fn details(status: &WriteRegionStatus, eye: Eye) -> String {
    let mut table = Table::plain();
    let mut fact = |name: &str, value: Word| table.row([Word::new(name, Tone::Faint), value]);
    fact("write region", status.regions.join(", ").into());
    fact("state", state(status));
    if let Some(placed) = placed(status, eye) {
        fact("decision", placed.into());
    }
    if let Some(claims) = &status.claims {
        let passing = match claims.claiming_regions.as_slice() {
            [] => "no region".to_owned(),
            regions => regions.join(", "),
        };
        fact("role check", format!("passes in {passing}").into());
    }
    let switch = status.decision.as_ref().and_then(|d| d.switch.as_ref());
    let ended = switch.filter(|switch| !switch.outcome.is_empty());
    if let Some(switch) = ended {
        fact("last switch", Word::plain(&switch.outcome));
    }
    let unconfirmed = ended.map_or(&status.unconfirmed_agents, |s| &s.unconfirmed_agents);
    if !unconfirmed.is_empty() {
        fact(
            "not confirmed",
            Word::new(unconfirmed.join(", "), Tone::Warn),
        );
    }
    if !status.proposed_region.is_empty() {
        let (service, region) = (&status.service, &status.proposed_region);
        let text = format!("{region}: rampctl plan approve {service} --reason …");
        fact("proposed", Word::new(text, Tone::Warn));
    }
    line(&[], &summary(status), eye.colour) + "\n" + &table.render(eye.colour)
}

fn state(status: &WriteRegionStatus) -> Word {
    let (word, tone) = match status.state() {
        WriteState::Serving => ("SERVING", Tone::Good),
        WriteState::Down => ("DOWN", Tone::Bad),
        WriteState::Switching => ("SWITCHING", Tone::Warn),
        WriteState::AwaitingRole => ("AWAITING_ROLE", Tone::Warn),
        WriteState::NoRole => ("NO_ROLE", Tone::Bad),
        WriteState::SeveralRoles => ("SEVERAL_ROLES", Tone::Bad),
        WriteState::RoleUnknown => ("ROLE_UNKNOWN", Tone::Warn),
        WriteState::Unspecified => ("?", Tone::Faint),
    };
    Word::new(word, tone)
}

/// Says who last moved the writes, when and why. Returns `None` if they have never been moved.
fn placed(status: &WriteRegionStatus, eye: Eye) -> Option<String> {
    let placement = status.decision.as_ref()?.placement.as_ref()?;
    let WritePlacement { actor, reason, .. } = placement;
    let by = match placement.cause() {
        _ if placement.term == 0 => return None,
        WriteMoveCause::RoleCheck => "the role check".to_owned(),
        WriteMoveCause::FleetFile => "the fleet file".to_owned(),
        WriteMoveCause::Drain => format!("a drain of {actor}: {reason}"),
        WriteMoveCause::Operator | WriteMoveCause::Unspecified => format!("{actor}: {reason}"),
    };
    let ago = words::ago(placement.create_time, eye.now);
    Some(format!("moved {ago} ago by {by}"))
}
