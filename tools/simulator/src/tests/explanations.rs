//! Tests that `rampctl explain` names the exception that keeps a breaker closed or an endpoint in use.

use super::stage;
use crate::{gateways::Side::Rampmeter, log::Log};

/// Returns the explanation of the first region, five seconds after the warm-up.
fn explanation(scenario: &str) -> String {
    let log = Log::default();
    let warm = if scenario.contains("warm=") {
        ""
    } else {
        " warm=8"
    };
    Rampmeter
        .simulate(
            &stage(&format!("{scenario}{warm} agents=2 end=14")),
            Some(&log),
        )
        .unwrap();
    let mut lines = log.lines().into_iter();
    lines.find(|line| line.is_explanation()).unwrap().message
}

#[test]
fn a_closed_breaker_is_explained_by_the_deciding_exception() {
    for (scenario, reason) in [
        (
            "errors share=0.6 lasts=10 rate=60",
            "no other region could take all of its traffic, so it opens only if",
        ),
        (
            "hang endpoints=1 deadline=30",
            "no other region could take all of its traffic, so it opens only if",
        ),
        (
            "hang regions=2 after=2.5 deadline=30",
            "the slowness has lasted no longer than a pause",
        ),
    ] {
        let text = explanation(scenario);
        assert!(
            text.contains(&format!("The breaker stays closed, because {reason}")),
            "{scenario}: {text}"
        );
    }
}

#[test]
fn an_endpoint_in_use_is_explained_by_the_deciding_exception() {
    for (scenario, reason) in [
        (
            "errors share=0.3 lasts=10 rate=60",
            "them, because the other endpoints do not do clearly better",
        ),
        (
            "pod share=0.04 rate=200 warm=0",
            "it, because too small a share of the requests is affected",
        ),
        (
            "tenant abuse=4 off=ejection.agent,ejection.in-a-row",
            "it, because most faults belong to a few clients",
        ),
    ] {
        let text = explanation(scenario);
        assert!(
            text.contains(&format!("The fleet has not ejected {reason}")),
            "{scenario}: {text}"
        );
    }
}

#[test]
fn no_exception_is_named_for_a_healthy_backend_an_open_breaker_or_an_ejected_endpoint() {
    for scenario in [
        "healthy",
        "errors share=0.005 lasts=10 rate=200",
        "dead regions=2",
        "pod",
    ] {
        let text = explanation(scenario);
        assert!(
            !text.contains("stays closed, because") && !text.contains("has not ejected"),
            "{scenario}: {text}"
        );
    }
}
