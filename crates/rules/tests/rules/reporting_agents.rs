//! Tests that failures seen by a backend's only agent, or caused by one URL or one client, do not
//! open the breaker for everyone else.

use std::time::Duration;

use fleet_rules::{
    AgentId, Baseline, Breaker, BreakerPolicy, Circuit, Counts, Evidence, FleetView,
    OutlierCandidate, OutlierKind, PopId, PopView, Timestamp, Verdict, Window, explain,
    outliers as named, verdict::judge,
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

/// Builds a window from `requests`, spaced 20 ms apart and ending just before now.
fn seen(requests: &[Counts]) -> Window {
    let mut window = Window::default();
    for (nth, counts) in requests.iter().rev().enumerate() {
        window.record(NOW - Duration::from_millis(20 * (nth as u64 + 1)), *counts);
    }
    window
}

/// Returns the verdict when one agent in POP `fra` saw `window`. `connected` is the number of
/// agents in that POP, and `known` is the number in the whole fleet.
fn judged(window: &Window, connected: u32, known: u32, accused: Vec<OutlierCandidate>) -> Verdict {
    judged_of(&["f1"], window, connected, known, accused)
}

/// Returns the verdict when each of several `agents` in POP `fra` saw the same `window`.
fn judged_of(
    agents: &[&str],
    window: &Window,
    connected: u32,
    known: u32,
    accused: Vec<OutlierCandidate>,
) -> Verdict {
    let policy = BreakerPolicy::default();
    let id = |name: &&str| AgentId::new(name).expect("a valid name");
    let agents: Vec<_> = agents.iter().map(id).collect();
    let pop = PopId::new("fra").expect("a valid name");
    let baseline = Baseline::default();
    let since = Timestamp::default();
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
    judge(&view, &policy, since, NOW, Default::default()).0
}

#[test]
fn the_only_agent_that_uses_a_region_opens_it_for_itself_alone() {
    let window = seen(&[FAILED; 20]);
    let verdict = judged(&window, 3, 5, Vec::new());
    assert!(!verdict.fleet && verdict.pops.is_empty());
    assert_eq!(verdict.evidence.suspects.len(), 1, "and is named");
    // The agent is the only one in its POP, so opening that POP's circuit affects nobody else.
    let verdict = judged(&window, 1, 5, Vec::new());
    assert!(!verdict.fleet);
    assert_eq!(verdict.pops.len(), 1);
    // The agent is the only one in the fleet, so its evidence opens the fleet-wide circuit.
    assert!(judged(&window, 1, 1, Vec::new()).fleet);
}

#[test]
fn an_agent_is_no_suspect_once_something_else_confirms_its_failures() {
    let evidence = judged(&seen(&[FAILED; 20]), 3, 5, Vec::new()).evidence;
    let is_named = |mut evidence: Evidence, breaker: &Breaker, is_down: bool| {
        evidence.clear_confirmed_suspects(breaker, is_down);
        !evidence.suspects.is_empty()
    };
    let closed = Breaker::new(1, NOW);
    assert!(is_named(evidence.clone(), &closed, false));
    assert!(!is_named(evidence.clone(), &closed, true), "region down");

    let open = Circuit::Open {
        since: NOW,
        until: NOW,
        trips: 1,
    };
    for (pop, is_still_named) in [(None, false), (Some("fra"), false), (Some("iad"), true)] {
        let mut breaker = closed.clone();
        match pop.map(|pop| PopId::new(pop).unwrap()) {
            Some(pop) => drop(breaker.pops.insert(pop, open.clone())),
            None => breaker.fleet = open.clone(),
        }
        let named = is_named(evidence.clone(), &breaker, false);
        assert_eq!(named, is_still_named, "open at {pop:?}");
    }

    // Other agents have sent two requests.
    for (failed, is_still_named) in [(2, false), (1, true)] {
        let mut evidence = evidence.clone();
        evidence.overall.requests += 2;
        evidence.overall.bad += failed;
        assert_eq!(is_named(evidence, &closed, false), is_still_named);
    }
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

fn accused(kind: OutlierKind, window: Window, share: f64) -> OutlierCandidate {
    OutlierCandidate {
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
    let all = seen(&requests);
    let own = seen(&[FAILED; 8]);
    assert!(judged(&all, 1, 1, Vec::new()).fleet, "by numbers alone");
    for kind in [OutlierKind::Url, OutlierKind::Caller] {
        let one = accused(kind, own.clone(), 0.03);
        let verdict = judged(&all, 1, 1, vec![one]);
        assert!(!verdict.fleet && verdict.pops.is_empty());
        let text = explain::evidence(&verdict.evidence);
        assert!(
            text.contains("other requests are not affected, so the breaker stays closed"),
            "{text}"
        );
        // A URL or client that sends nearly all requests does open the breaker.
        assert!(judged(&all, 1, 1, vec![accused(kind, own.clone(), 0.97)]).fleet);
    }
}

/// Returns whether the breaker opens for `requests`, of which the failed ones belong to `one`.
fn opens(requests: &[Counts], one: OutlierCandidate, more: &[OutlierCandidate]) -> bool {
    let own = |counts: &Counts| {
        if *counts == GOOD {
            Counts::default()
        } else {
            *counts
        }
    };
    let window = seen(&Vec::from_iter(requests.iter().map(own)));
    let accused = [&[OutlierCandidate { window, ..one }], more].concat();
    judged(&seen(requests), 1, 1, accused).fleet
}

#[test]
fn retries_do_not_make_a_client_the_whole_traffic_of_an_agent_that_has_served_little() {
    let client = |share_of| OutlierCandidate {
        share_of,
        ..accused(OutlierKind::Caller, Window::default(), 0.0)
    };
    assert!(!opens(&[FAILED; 40], client(1), &[]));
    assert!(opens(&[FAILED; 40], client(0), &[]), "no other is known");
    let beside_others = [[GOOD].as_slice(), &[FAILED; 12]].concat().repeat(4);
    assert!(!opens(&beside_others, client(0), &[]));
}

#[test]
fn the_main_client_opens_the_breaker_unless_its_urls_are_served_to_others() {
    let client = || accused(OutlierKind::Caller, Window::default(), 0.9);
    assert!(!opens(&[FAILED; 29], client(), &[]), "others are awaited");
    assert!(opens(&[FAILED; 30], client(), &[]));
    let requests = [[FAILED; 20].as_slice(), &[GOOD], &[FAILED; 20]].concat();
    let same_url = accused(OutlierKind::Url, seen(&requests), 1.0);
    assert!(!opens(&requests, client(), &[same_url]));
    assert!(opens(&requests, client(), &[]), "a monitor proves nothing");
}

#[test]
fn a_backend_that_responds_to_nobody_cannot_blame_a_url() {
    let url = || accused(OutlierKind::Url, Window::default(), 0.1);
    let timed_out = Counts { slow: 1, ..FAILED };
    assert!(opens(&[timed_out; 300], url(), &[]));
    assert!(!opens(&[timed_out; 100], url(), &[]), "for only 2 s");
    assert!(!opens(&[FAILED; 300], url(), &[]), "errors are responses");
}

#[test]
fn only_a_small_path_prefix_keeps_the_breaker_closed() {
    for (level, share, expected) in [(1, 0.1, false), (1, 0.5, true), (0, 0.1, true)] {
        let group = OutlierCandidate {
            hash: named::group::hash(level, 7),
            ..accused(OutlierKind::Url, Window::default(), share)
        };
        assert_eq!(
            opens(&[FAILED; 20], group, &[]),
            expected,
            "{level} {share}"
        );
    }
}

#[test]
fn one_failure_of_another_url_is_enough_to_believe_the_first() {
    let mut requests = vec![GOOD; 300];
    requests.extend([FAILED; 9]);
    let all = seen(&requests);
    let own = seen(&[[FAILED; 8].as_slice(), &[Counts::default()]].concat());
    let one = accused(OutlierKind::Url, own, 0.5);
    assert!(judged(&all, 1, 1, vec![one]).fleet);
}

#[test]
fn the_first_request_of_a_new_agent_does_not_count_as_all_of_its_traffic() {
    let mut requests = vec![GOOD; 300];
    requests.extend([FAILED; 8]);
    let all = seen(&requests);
    let own = seen(&[FAILED; 8]);
    let new = OutlierCandidate {
        share_of: 1,
        ..accused(OutlierKind::Url, own, 1.0)
    };
    assert!(!judged(&all, 1, 1, vec![new.clone()]).fleet);
    // A share measured over few requests has little weight when merged with other agents' counts.
    let mut merged = vec![accused(OutlierKind::Url, Window::default(), 0.1)];
    named::merge(&mut merged, std::slice::from_ref(&new));
    assert!(
        merged[0].share < 0.2 && merged[0].share_of == 65,
        "{merged:?}"
    );
    // The breaker opens if the failing URL accounts for all requests.
    let only = seen(&[FAILED; 20]);
    let new = OutlierCandidate {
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
    let one = |hash, times| OutlierCandidate {
        hash,
        ..accused(OutlierKind::Caller, seen(&vec![refused; times]), 0.1)
    };
    let mut all: Vec<_> = (0..20).map(|hash| one(hash, 1)).collect();
    named::merge(&mut all, &[one(99, 5)]);
    assert_eq!((all.len(), all[0].hash), (named::ACCUSED_KEPT, 99));
}
