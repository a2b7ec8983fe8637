//! Evidence that must not open a backend for others: that of a region's only agent, of one URL,
//! or of one caller.

use std::time::Duration;

use breaker_core::{
    Accused, AccusedKind, AgentId, Baseline, BreakerPolicy, Counts, FleetView, PopId, PopView,
    Timestamp, Verdict, Window, accused as named, explain, vantage::judge,
};

const NOW: Timestamp = Timestamp::from_millis(60_000);
const GOOD: Counts = Counts {
    requests: 1,
    failures: 0,
    overloads: 0,
    slow: 0,
};
const FAILED: Counts = Counts {
    failures: 1,
    ..GOOD
};

/// Requests 20 ms apart up to now, the last of them last.
fn seen(requests: &[Counts]) -> Window {
    let mut window = Window::default();
    for (nth, counts) in requests.iter().rev().enumerate() {
        window.record(NOW - Duration::from_millis(20 * (nth as u64 + 1)), *counts);
    }
    window
}

/// The verdict on the traffic of one agent of POP `fra`, with so many agents connected there and
/// so many known everywhere.
fn judged(window: &Window, connected: u32, known: u32, accused: Vec<Accused>) -> Verdict {
    judged_of(&["f1"], window, connected, known, accused)
}

/// The same where several agents of that POP saw the same.
fn judged_of(
    agents: &[&str],
    window: &Window,
    connected: u32,
    known: u32,
    accused: Vec<Accused>,
) -> Verdict {
    let policy = BreakerPolicy::default();
    let id = |name: &&str| AgentId::new(name).expect("a valid name");
    let agents: Vec<_> = agents.iter().map(id).collect();
    let pop = PopId::new("fra").expect("a valid name");
    let (baseline, since) = (Baseline::default(), Timestamp::default());
    let agents = agents.iter().map(|agent| (agent, window));
    let pop = PopView {
        connected,
        accused,
        ..PopView::of_agents(pop, agents, &policy, baseline, since)
    };
    let view = FleetView {
        pops: vec![pop],
        baseline,
        agents_known: known,
        agents_reporting: known,
    };
    judge(&view, &policy, since, NOW)
}

#[test]
fn the_only_agent_that_uses_a_region_opens_it_for_itself_alone() {
    let window = seen(&[FAILED; 20]);
    let verdict = judged(&window, 3, 5, Vec::new());
    assert!(!verdict.fleet && verdict.pops.is_empty());
    assert_eq!(verdict.evidence.suspects.len(), 1, "and is named");
    // It is its POP's only agent, so a circuit that opens there binds only itself.
    let verdict = judged(&window, 1, 5, Vec::new());
    assert!(!verdict.fleet);
    assert_eq!(verdict.pops.len(), 1);
    // It is the whole fleet.
    assert!(judged(&window, 1, 1, Vec::new()).fleet);
}

#[test]
fn the_first_pop_to_report_on_a_quiet_region_opens_it_for_itself_until_others_could_report() {
    let judged = |slots, known| {
        judged_of(
            &["f1", "f2"],
            &seen(&vec![FAILED; slots]),
            2,
            known,
            Vec::new(),
        )
    };
    let verdict = judged(10, 5);
    assert!(!verdict.fleet);
    assert_eq!(verdict.pops.len(), 1);
    assert!(judged(70, 5).fleet, "no other POP uses it");
    assert!(judged(10, 2).fleet, "there is no other POP");
}

fn accused(kind: AccusedKind, window: Window, share: f64) -> Accused {
    Accused {
        kind,
        hash: 7,
        window,
        share,
        share_of: 64,
    }
}

#[test]
fn one_url_or_caller_that_fails_again_and_again_opens_nothing_for_others() {
    let mut requests = vec![GOOD; 300];
    requests.extend([FAILED; 8]);
    let (all, own) = (seen(&requests), seen(&[FAILED; 8]));
    assert!(judged(&all, 1, 1, Vec::new()).fleet, "by numbers alone");
    for kind in [AccusedKind::Url, AccusedKind::Caller] {
        let one = accused(kind, own.clone(), 0.03);
        let verdict = judged(&all, 1, 1, vec![one]);
        assert!(!verdict.fleet && verdict.pops.is_empty());
        let text = explain::evidence(&verdict.evidence);
        assert!(text.contains("nothing is opened for others"), "{text}");
        // It makes nearly all of the requests.
        assert!(judged(&all, 1, 1, vec![accused(kind, own.clone(), 0.9)]).fleet);
    }
}

#[test]
fn one_failure_of_another_url_is_enough_to_believe_the_first() {
    let mut requests = vec![GOOD; 300];
    requests.extend([FAILED; 9]);
    let all = seen(&requests);
    let own = seen(&[[FAILED; 8].as_slice(), &[Counts::default()]].concat());
    let one = accused(AccusedKind::Url, own, 0.5);
    assert!(judged(&all, 1, 1, vec![one]).fleet);
}

#[test]
fn the_first_request_of_a_new_agent_does_not_count_as_all_of_its_traffic() {
    let mut requests = vec![GOOD; 300];
    requests.extend([FAILED; 8]);
    let (all, own) = (seen(&requests), seen(&[FAILED; 8]));
    let new = Accused {
        share_of: 1,
        ..accused(AccusedKind::Url, own, 1.0)
    };
    assert!(!judged(&all, 1, 1, vec![new.clone()]).fleet);
    // Beside the counts of others it hardly matters.
    let mut merged = vec![accused(AccusedKind::Url, Window::default(), 0.1)];
    named::merge(&mut merged, std::slice::from_ref(&new));
    assert!(
        merged[0].share < 0.2 && merged[0].share_of == 65,
        "{merged:?}"
    );
    // There are no other requests.
    let only = seen(&[FAILED; 20]);
    let new = Accused {
        window: only.clone(),
        ..new
    };
    assert!(judged(&only, 1, 1, vec![new]).fleet);
}

#[test]
fn of_too_many_accused_the_worst_are_kept_whether_they_failed_or_were_refused() {
    let refused = Counts {
        overloads: 1,
        ..GOOD
    };
    let one = |hash, times| Accused {
        hash,
        ..accused(AccusedKind::Caller, seen(&vec![refused; times]), 0.1)
    };
    let mut all: Vec<_> = (0..20).map(|hash| one(hash, 1)).collect();
    named::merge(&mut all, &[one(99, 5)]);
    assert_eq!((all.len(), all[0].hash), (named::ACCUSED_KEPT, 99));
}
