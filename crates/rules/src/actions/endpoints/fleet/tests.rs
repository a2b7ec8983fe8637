//! Tests the rule and the fleet's decisions together, with twelve agents in four POPs.

use super::*;
use crate::{
    AgentId, FailureKind,
    endpoints::ejection::EjectionReason,
    traffic::{Attempt, End, Method, Row},
};

const FAILED: End = End::Failed(FailureKind::Http5xx);
const AGENTS: u64 = 12;
const POPS: u64 = 4;

#[derive(Clone, Copy)]
struct Request {
    endpoint: u64,
    agent: u64,
    pop: u64,
    client: u64,
    url: u64,
    /// A random number from 0 to 1.
    luck: f64,
}

struct Fleet {
    table: Table,
    ejections: Ejections,
    settings: Ejection,
    has_affinity: bool,
    endpoints: Vec<u64>,
    clients: u64,
    urls: u64,
    latency: Duration,
    /// Whether a request is slow if it is served.
    is_slow: fn(Request) -> bool,
    /// The time between two requests.
    gap: Duration,
    now: Timestamp,
    dice: fastrand::Rng,
    faults: u32,
    /// The trials that have been sent.
    trials: Vec<(u64, Timestamp)>,
    changes: Vec<(u64, Change)>,
    pops: Vec<PopId>,
}

impl Fleet {
    /// Creates a fleet that has had a little healthy traffic.
    fn new(endpoints: u64, seed: u64) -> Self {
        println!("seed {seed}");
        let pop = |pop| PopId::new(&format!("pop{pop}")).expect("a name");
        let mut fleet = Self {
            table: Table::default(),
            ejections: Ejections::default(),
            settings: Ejection::default(),
            has_affinity: false,
            endpoints: (0..endpoints).collect(),
            clients: 1000,
            urls: 40,
            latency: Duration::from_millis(10),
            is_slow: |_| false,
            gap: Duration::from_millis(20),
            now: Timestamp::from_millis(1_000_000),
            dice: fastrand::Rng::with_seed(seed),
            faults: 0,
            trials: Vec::new(),
            changes: Vec::new(),
            pops: (0..POPS).map(pop).collect(),
        };
        fleet.run(10, |_| End::Served);
        fleet
    }

    fn run(&mut self, seconds: u64, ends: impl Fn(Request) -> End) {
        let until = self.now + Duration::from_secs(seconds);
        while self.now < until {
            self.request(&ends);
        }
    }

    /// Runs until `count` endpoints are ejected everywhere, and returns the number of faults.
    fn until_ejected(&mut self, count: usize, ends: impl Fn(Request) -> End) -> u32 {
        let (until, before) = (self.now + Duration::from_secs(300), self.faults);
        while self.everywhere().len() < count {
            assert!(self.now < until, "{:?}", self.ejections);
            self.request(&ends);
        }
        self.faults - before
    }

    fn everywhere(&self) -> Vec<u64> {
        let all = self.ejections.endpoints.iter();
        let out = all.filter(|(_, one)| one.is_out() && one.scope.is_everywhere);
        out.map(|(key, _)| *key).collect()
    }

    fn request(&mut self, ends: &impl Fn(Request) -> End) {
        self.now = self.now + self.gap;
        let agent = self.dice.u64(..AGENTS);
        let request = Request {
            endpoint: self.pick(agent),
            agent,
            pop: agent % POPS,
            client: self.dice.u64(..self.clients),
            url: self.dice.u64(..self.urls),
            luck: self.dice.f64(),
        };
        let attempt = Attempt {
            endpoint: request.endpoint,
            route: 0,
            method: Method::Get,
            status: 0,
            end: ends(request),
            began: self.now,
            at: self.now,
            latency: Some(self.latency),
            slow: (self.is_slow)(request),
            was_overdue: false,
            url: request.url,
            client: request.client,
        };
        let pop = &self.pops[request.pop as usize];
        if attempt.is_fault() {
            let mut row = Row::new(Subject::Endpoint(request.endpoint), self.now);
            row.add(&attempt, 1);
            row.faults[0].agent = agent;
            self.table.add(pop, &row, self.now);
            self.faults += 1;
        } else {
            self.table.record(pop, &attempt);
        }
        let is_tick = self.now.as_millis().is_multiple_of(500);
        if attempt.is_fault() || (is_tick && !self.ejections.endpoints.is_empty()) {
            self.decide();
        }
    }

    fn pick(&mut self, agent: u64) -> u64 {
        for (key, one) in &self.ejections.endpoints {
            if let Some(trial) = &one.trials.running
                && trial.agent.as_str() == format!("agent{agent}")
                && !self.trials.contains(&(*key, trial.at))
            {
                self.trials.push((*key, trial.at));
                return *key;
            }
        }
        let pop = &self.pops[(agent % POPS) as usize];
        loop {
            let key = self.endpoints[self.dice.usize(..self.endpoints.len())];
            if self
                .ejections
                .out(key)
                .is_none_or(|one| !one.scope.includes(pop))
            {
                return key;
            }
        }
    }

    fn decide(&mut self) {
        self.table.expire(self.now);
        let peers = Peers {
            table: &self.table,
            members: &self.ejections.members(&self.table, self.now),
            settings: &self.settings,
            has_affinity: self.has_affinity,
            in_flight: 0,
            admission: 1.0,
            now: self.now,
        };
        let candidate = |agent: u64| TrialCandidate {
            agent: AgentId::new(&format!("agent{agent}")).expect("a name"),
            pop: self.pops[(agent % POPS) as usize].clone(),
            demand: 1.0,
            idempotent: 1.0,
        };
        let candidates = || (0..AGENTS).map(candidate).collect();
        self.changes.extend(self.ejections.judge(&peers, &|_| true));
        self.changes
            .extend(self.ejections.test(&peers, &candidates));
    }
}

fn fails_if(is_bad: impl Fn(Request) -> bool) -> impl Fn(Request) -> End {
    move |request| if is_bad(request) { FAILED } else { End::Served }
}

#[test]
fn a_few_faults_eject_an_endpoint_at_any_size_and_rate() {
    for (seed, (endpoints, gap)) in (0..).zip([(50, 1), (50, 20), (6, 1), (6, 500), (2, 20)]) {
        let mut fleet = Fleet::new(endpoints, seed);
        fleet.gap = Duration::from_millis(gap);
        let faults = fleet.until_ejected(1, fails_if(|r| r.endpoint == 0));
        assert!(
            (5..=13).contains(&faults),
            "{endpoints}, {gap} ms: {faults}"
        );
    }
}

#[test]
fn the_reason_is_the_most_common_fault() {
    for (end, reason) in [
        (FAILED, EjectionReason::FailsMoreOften),
        (End::Refused, EjectionReason::RefusesMoreOften),
        (End::Overdue, EjectionReason::SlowerThanSiblings),
    ] {
        let mut fleet = Fleet::new(6, 1);
        fleet.until_ejected(1, |r| if r.endpoint == 0 { end } else { End::Served });
        assert_eq!(fleet.ejections.endpoints[&0].outlier.reason, reason);
    }
}

#[test]
fn a_flaky_endpoint_is_ejected_also_among_other_errors() {
    for (shared, most) in [(0.0, 15), (0.02, 60)] {
        let mut fleet = Fleet::new(6, 2);
        fleet.run(30, fails_if(|r| r.luck < shared));
        let is_bad = |r: Request| r.luck < if r.endpoint == 0 { 0.3 } else { shared };
        let faults = fleet.until_ejected(1, fails_if(is_bad));
        assert_eq!(fleet.everywhere(), [0]);
        assert!(faults <= most, "beside {shared}: {faults}");
    }
}

#[test]
fn a_flaky_endpoint_seldom_passes_its_trials_by_luck() {
    let flaky = fails_if(|r| r.endpoint == 0 && r.luck < 0.3);
    let returns = (0..20).filter(|seed| {
        let mut fleet = Fleet::new(6, *seed);
        fleet.until_ejected(1, &flaky);
        fleet.run(50, &flaky);
        fleet
            .changes
            .contains(&(0, Change::Returned(Return::Passed)))
    });
    assert!(returns.count() <= 3);
}

#[test]
fn a_flaky_endpoint_returns_once_it_has_recovered() {
    let mut fleet = Fleet::new(6, 1);
    fleet.until_ejected(1, fails_if(|r| r.endpoint == 0 && r.luck < 0.3));
    fleet.run(60, |_| End::Served);
    let returned = Change::Returned(Return::Passed);
    assert_eq!(fleet.changes.last(), Some(&(0, returned)));
}

#[test]
fn slow_siblings_do_not_delay_the_ejection_of_a_failing_endpoint() {
    let mut fleet = Fleet::new(6, 1);
    fleet.is_slow = |r| r.client % 10 < 7;
    fleet.run(5, |_| End::Served);
    let began = fleet.now;
    fleet.until_ejected(1, fails_if(|r| r.endpoint == 0));
    assert!(fleet.now.since(began) <= Duration::from_secs(2));
}

#[test]
fn slow_requests_confirm_neither_rare_failures_nor_those_of_one_agent() {
    let faults: [fn(Request) -> bool; 2] = [|r| r.luck < 0.02, |r| r.endpoint == 0 && r.agent == 0];
    for (seed, is_bad) in (0..).zip(faults) {
        let mut fleet = Fleet::new(3, seed);
        fleet.is_slow = |_| true;
        fleet.run(15, fails_if(is_bad));
        assert_eq!(fleet.changes, []);
    }
}

#[test]
fn a_failing_endpoint_is_ejected_before_a_slow_one() {
    let mut fleet = Fleet::new(2, 1);
    let flaky = fails_if(|r| r.endpoint == 0 && r.luck < 0.3);
    fleet.is_slow = |r| r.endpoint == 1;
    fleet.run(10, &flaky);
    fleet
        .changes
        .retain(|(_, change)| *change != Change::Rescoped);
    assert_eq!(fleet.changes, [(0, Change::Ejected)]);
}

#[test]
fn a_whole_zone_is_ejected() {
    for endpoints in [6, 24] {
        let mut fleet = Fleet::new(endpoints, 3);
        let zone = Vec::from_iter((0..endpoints).step_by(3));
        let faults = fleet.until_ejected(zone.len(), fails_if(|r| zone.contains(&r.endpoint)));
        assert_eq!(fleet.everywhere(), zone);
        assert!(faults as usize <= 10 * zone.len(), "{faults}");
    }
}

#[test]
fn no_more_than_max_ejection_is_ejected() {
    let mut fleet = Fleet::new(8, 4);
    fleet.settings.max_ejection = 0.25;
    fleet.run(10, fails_if(|r| r.endpoint < 3));
    let out = fleet.ejections.endpoints.values();
    assert_eq!(out.filter(|one| one.is_out()).count(), 2);
}

#[test]
fn shared_and_rare_faults_eject_nothing() {
    let faults: [fn(Request) -> bool; 6] = [
        |_| true,
        |r| r.luck < 0.3,
        |r| r.url == 0,
        |r| r.pop == 0,
        |r| r.agent == 0,
        |r| r.endpoint == 0 && r.luck < 0.02,
    ];
    for (seed, is_bad) in (0..).zip(faults) {
        let mut fleet = Fleet::new(6, seed);
        fleet.run(5, fails_if(is_bad));
        assert_eq!(fleet.changes, []);
    }
}

#[test]
fn one_agent_or_sticky_client_ejects_nothing_for_the_others() {
    let faults: [fn(Request) -> bool; 2] = [|r| r.agent == 0, |r| r.client == 0];
    for (seed, is_bad) in (0..).zip(faults) {
        let mut fleet = Fleet::new(6, seed);
        (fleet.clients, fleet.has_affinity) = (3, seed == 1);
        fleet.run(30, fails_if(|r| r.endpoint == 0 && is_bad(r)));
        assert_eq!(fleet.changes, []);
    }
}

#[test]
fn an_outlier_that_stays_in_use_is_listed_with_the_reason() {
    let reasons = |fleet: &Fleet| {
        let spared = fleet.ejections.spared(&Peers {
            table: &fleet.table,
            members: &fleet.ejections.members(&fleet.table, fleet.now),
            settings: &fleet.settings,
            has_affinity: false,
            in_flight: 0,
            admission: 1.0,
            now: fleet.now,
        });
        Vec::from_iter(spared.into_values().map(|(_, why)| why))
    };
    let mut fleet = Fleet::new(10, 1);
    fleet.settings.max_ejection = 0.1;
    fleet.run(20, fails_if(|request| request.endpoint < 2));
    assert_eq!(reasons(&fleet), [Spared::By(Exception::MaxEjection)]);

    let mut fleet = Fleet::new(3, 1);
    fleet.run(20, fails_if(|one| one.endpoint == 0 && one.agent == 0));
    assert_eq!(reasons(&fleet), [Spared::By(Exception::EjectionOneAgent)]);

    let mut fleet = Fleet::new(3, 1);
    fleet.settings.consecutive_failures = 0;
    fleet.run(20, fails_if(|request| request.luck < 0.2));
    assert_eq!(reasons(&fleet), []);
    fleet.run(20, fails_if(|request| request.endpoint == 0));
    assert_eq!(reasons(&fleet), [Spared::Disabled]);
}

#[test]
fn a_service_with_a_single_client_and_url_is_protected() {
    let mut fleet = Fleet::new(6, 5);
    (fleet.clients, fleet.urls) = (1, 1);
    fleet.run(5, |_| End::Served);
    assert!(fleet.until_ejected(1, fails_if(|r| r.endpoint == 0)) <= 10);
}

#[test]
fn rate_limits_of_a_few_sticky_clients_eject_nothing() {
    let mut fleet = Fleet::new(3, 6);
    (fleet.clients, fleet.has_affinity) = (6, true);
    let is_limited = |r: Request| r.endpoint == 0 && r.client < 3;
    fleet.run(10, |r| {
        if is_limited(r) {
            End::Refused
        } else {
            End::Served
        }
    });
    assert_eq!(fleet.changes, []);
}

#[test]
fn only_the_pops_that_cannot_reach_an_endpoint_avoid_it() {
    for broken in 1..POPS {
        let mut fleet = Fleet::new(6, broken);
        fleet.run(25, fails_if(|r| r.endpoint == 0 && r.pop < broken));
        let scope = &fleet.ejections.endpoints[&0].scope;
        let avoiding = fleet.pops.iter().filter(|pop| scope.includes(pop));
        assert!(avoiding.eq(&fleet.pops[..broken as usize]), "{scope:?}");
    }
}

#[test]
fn single_trials_test_an_ejected_endpoint_until_it_returns_gradually() {
    let mut fleet = Fleet::new(6, 7);
    let before = fleet.until_ejected(1, fails_if(|r| r.endpoint == 0));
    fleet.run(20, fails_if(|r| r.endpoint == 0));
    assert_eq!((fleet.faults - before, fleet.trials.len()), (3, 3));
    fleet.run(17, |_| End::Served);
    let returned = Change::Returned(Return::Passed);
    assert_eq!(fleet.changes.last(), Some(&(0, returned)));
    assert_eq!(fleet.trials.len(), 6);
    let left = fleet.ejections.endpoints[&0].returns_in(fleet.now);
    assert!((FIRST_SHARE..1.0).contains(&returning_share(left.expect("it is returning"))));
    fleet.gap = Duration::from_millis(500);
    fleet.run(310, |_| End::Served);
    fleet.decide();
    assert_eq!(fleet.ejections, Ejections::default());
    assert_eq!(fleet.changes.last(), Some(&(0, returned)));
}

#[test]
fn an_endpoint_that_was_out_briefly_returns_as_quickly() {
    let mut fleet = Fleet::new(6, 7);
    fleet.until_ejected(1, fails_if(|r| r.endpoint == 0));
    fleet.run(8, |_| End::Served);
    let returned = Change::Returned(Return::Passed);
    assert_eq!(fleet.changes.last(), Some(&(0, returned)));
    assert_eq!(fleet.ejections.endpoints[&0].returns_in(fleet.now), None);
}

#[test]
fn two_slow_endpoints_among_many_do_not_excuse_each_other() {
    let mut fleet = Fleet::new(6, 10);
    fleet.is_slow = |r| r.endpoint < 2;
    fleet.run(4, |_| End::Served);
    assert_eq!(fleet.everywhere(), [0, 1]);
}

#[test]
fn slowness_ejects_an_endpoint_once_it_has_outlasted_a_pause() {
    for (seconds, changes) in [(1, &[][..]), (4, &[(0, Change::Ejected)])] {
        let mut fleet = Fleet::new(3, 10);
        fleet.is_slow = |r| r.endpoint == 0;
        fleet.run(seconds, |_| End::Served);
        fleet
            .changes
            .retain(|(_, change)| *change != Change::Rescoped);
        assert_eq!(fleet.changes, changes);
    }
}

#[test]
fn a_new_endpoint_is_ejected_for_errors_and_lost_clients_but_not_for_slowness() {
    for (end, is_ejected) in [(End::Served, false), (FAILED, true), (End::Abandoned, true)] {
        let mut fleet = Fleet::new(3, 10);
        fleet.table.mark_new(0, fleet.now);
        fleet.is_slow = |r| r.endpoint == 0;
        fleet.run(3, |r| {
            if r.endpoint == 0 && r.luck < 0.3 {
                end
            } else {
                End::Served
            }
        });
        assert_eq!(!fleet.changes.is_empty(), is_ejected, "{end:?}");
    }
}

#[test]
fn an_ejection_ends_when_the_siblings_do_no_better() {
    let needed = (0, Change::Returned(Return::Needed));
    let mut fleet = Fleet::new(3, 8);
    fleet.until_ejected(1, fails_if(|r| r.endpoint == 0));
    fleet.latency = Duration::from_secs(1);
    fleet.run(1, fails_if(|r| r.endpoint == 0 || r.luck < 0.2));
    fleet.run(1, |_| End::Overdue);
    assert_eq!(fleet.everywhere(), [0], "late is better than never");
    fleet.run(2, |_| FAILED);
    assert_eq!(fleet.changes.last(), Some(&needed));

    let flaky = fails_if(|r| r.endpoint == 0 && r.luck < 0.3);
    let mut fleet = Fleet::new(3, 8);
    fleet.until_ejected(1, &flaky);
    fleet.latency = Duration::from_secs(1);
    fleet.run(20, &flaky);
    assert_eq!(fleet.changes.last(), Some(&needed), "and it stays in use");
}

/// The rule's cost and its chances to err both grow with the number of faults, so this day has few
/// requests. The simulator has busy ones.
#[test]
fn timeouts_count_against_an_ejection_only_if_their_requests_were_sent_after_it() {
    for (ejected_after, helps) in [(0, false), (2, true)] {
        let mut fleet = Fleet::new(3, 1);
        let stalled = fleet.now;
        let after = |seconds| stalled + Duration::from_secs(seconds);
        let mut ejected = Outlier::dead(0, after(ejected_after));
        ejected.onset = stalled;
        let timeout = End::Failed(FailureKind::Timeout);
        let steps = [
            (End::Overdue, 0, 1, 9),
            (End::Served, 3, 3, 1),
            (timeout, 0, 5, 9),
        ];
        for (end, began, at, count) in steps {
            for endpoint in [1, 2].repeat(count) {
                let attempt = Attempt {
                    endpoint,
                    route: 0,
                    method: Method::Get,
                    status: 0,
                    end,
                    began: after(began),
                    at: after(at),
                    latency: Some(fleet.latency),
                    slow: false,
                    was_overdue: end == timeout,
                    url: 0,
                    client: 0,
                };
                fleet.table.record(&fleet.pops[0], &attempt);
            }
        }
        let peers = Peers {
            table: &fleet.table,
            members: &fleet.ejections.members(&fleet.table, fleet.now),
            settings: &fleet.settings,
            has_affinity: false,
            in_flight: 0,
            admission: 1.0,
            now: after(5),
        };
        assert_eq!(peers.is_helped_by(&|_| true, &ejected), helps);
    }
}

#[test]
fn a_healthy_day_with_errors_and_deployments_ejects_nothing() {
    let mut fleet = Fleet::new(10, 9);
    fleet.gap = Duration::from_millis(100);
    for minute in 0..24 * 60 {
        if minute % 120 < 10 {
            fleet.endpoints[minute % 120] += 10;
        }
        fleet.run(60, fails_if(|r| r.luck < 0.01));
    }
    assert!(fleet.faults > 8000);
    assert_eq!(fleet.changes, []);
}

#[test]
fn questions_about_the_same_suspect_become_rare() {
    let mut inquiry = Inquiry::default();
    let wait = || Duration::from_millis(100);
    let times = (1..600).map(|tenth| Timestamp::from_millis(100 * tenth));
    let old = Suspect::Ejection(1);
    let asked = Vec::from_iter(times.filter(|now| inquiry.ask(&[(old, *now)], wait, *now)));
    assert!((8..=12).contains(&asked.len()), "{asked:?}");
    let now = Timestamp::from_millis(61_000);
    assert!(
        inquiry.ask(&[(Suspect::Endpoint(1), now)], wait, now),
        "a new one does not wait"
    );
    assert!(!inquiry.is_answered(now) && inquiry.is_answered(now + wait()));
}
