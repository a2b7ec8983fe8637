//! Describes the fleet's ejections in events and in `rampctl explain`.

use fleet_rules::{
    BackendName, PopId, Timestamp,
    endpoints::{
        ejection::EjectionReason,
        fleet::{Change, Ejected, Return},
        outliers::Outlier,
    },
};
use rampmeter_api::v1::EventKind;

use super::Decided;

/// The number of ejected endpoints that `rampctl explain` describes.
const EXPLAINED: usize = 5;

/// Returns the kind and summary of an event. The summary begins with the endpoint's address, by
/// which repeated events are folded.
pub(super) fn event(
    name: &BackendName,
    address: &str,
    one: &Ejected,
    change: Change,
) -> (EventKind, String) {
    let (kind, text) = match change {
        Change::Ejected => (
            EventKind::EndpointUnhealthy,
            format!("is ejected {}, because {}", location(one), why(one)),
        ),
        Change::Rescoped => (
            EventKind::EndpointUnhealthy,
            format!("is now avoided {}", location(one)),
        ),
        Change::Returned(reason) => {
            let text = match reason {
                Return::Passed => "returns gradually, because its trial requests succeeded",
                Return::Untested => "returns gradually, because no agent has been able to test it",
                Return::Needed => "returns, because the other endpoints do no better without it",
            };
            (EventKind::EndpointHealthy, text.to_owned())
        }
    };
    (kind, format!("{address} of {name} {text}"))
}

pub(super) fn sentences(decided: &Decided, now: Timestamp) -> String {
    let mut text = String::new();
    for (address, one) in decided.out().take(EXPLAINED) {
        let next = match now.until(one.trials.due).as_secs() {
            0 => "Trial requests are testing it, one at a time".to_owned(),
            seconds => format!("A trial request will test it in {seconds} s"),
        };
        let (location, why) = (location(one), why(one));
        let lasts = now.since(one.outlier.at).as_secs();
        text.push_str(&format!(
            " The endpoint {address} has been ejected {location} for {lasts} s, because {why}. {next}."
        ));
    }
    let more = decided.out().skip(EXPLAINED).count();
    if more > 0 {
        text.push_str(&format!(" Further ejected endpoints: {more}."));
    }
    text
}

pub(super) fn location(one: &Ejected) -> String {
    if one.scope.is_everywhere {
        return "at every POP".to_owned();
    }
    let pops = Vec::from_iter(one.scope.pops.iter().map(PopId::as_str));
    format!("at {}", pops.join(", "))
}

pub(super) fn why(one: &Ejected) -> String {
    format!("it {}", evidence(&one.outlier))
}

/// Says what an endpoint did, as in "failed 5 of 5 requests, compared with …".
pub(crate) fn evidence(outlier: &Outlier) -> String {
    let verb = match outlier.reason {
        EjectionReason::RefusesMoreOften => "rejected",
        EjectionReason::SlowerThanSiblings => "hung or was slow for",
        _ => "failed",
    };
    format!("{verb} {outlier}")
}
