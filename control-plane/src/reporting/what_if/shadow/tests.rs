//! Runs the estimate on a simulated backend, and compares it with what a limit would have served.

use std::{cmp::Reverse, collections::BinaryHeap};

use fleet_rules::{Counts, FailureCounts, Seen};
use rampmeter_api::{store::ShadowHour, v1::ShadowCause};

use super::*;
use crate::{
    state::journal::{Tables, shadow_records::HOUR_MS},
    store::CallerView,
};

/// The fault's start and end, and the end of the simulation, in seconds.
const FAULT: std::ops::Range<f64> = 20.0..80.0;
const END: u64 = 300;

/// The normal time for one request, in seconds.
const BASELINE: f64 = 0.02;

/// A backend that serves its requests in order, and does not notice when a client leaves.
#[derive(Debug, Clone, Copy)]
struct Scenario {
    rate: f64,
    workers: usize,
    /// The seconds that one request takes during the fault.
    work: f64,
    /// The seconds after which a client gives up.
    timeout: f64,
    /// Whether the backend fails its requests during the fault.
    fails: bool,
    /// The seed for random arrivals and costs, or `None` for even ones.
    seed: Option<u64>,
    restriction: Restriction,
    room: f64,
    capacity: Option<f64>,
}

/// Four workers that need a second for each of 8 requests per second.
const OVERLOAD: Scenario = Scenario {
    rate: 8.0,
    workers: 4,
    work: 1.0,
    timeout: 3.0,
    fails: false,
    seed: None,
    restriction: Restriction::Partial,
    room: 0.0,
    capacity: None,
};

const ERRORS: Scenario = Scenario {
    work: BASELINE,
    fails: true,
    restriction: Restriction::Open,
    ..OVERLOAD
};

const CALM: Scenario = Scenario {
    work: BASELINE,
    restriction: Restriction::None,
    ..OVERLOAD
};

#[derive(Debug, Clone, Copy, PartialEq)]
enum End {
    Served,
    Failed,
    Abandoned,
}

/// When a request began and ended, and how it ended.
type Request = (f64, f64, End);

fn at(seconds: f64) -> Timestamp {
    Timestamp::from_millis(1000 * HOUR_MS + (seconds * 1000.0) as u64)
}

impl Scenario {
    fn requests(&self) -> Vec<Request> {
        let mut random = self.seed.map(fastrand::Rng::with_seed);
        let mut free = BinaryHeap::from_iter((0..self.workers).map(|_| Reverse(0_u64)));
        let mut requests = Vec::new();
        let mut began = 0.0;
        while began < END as f64 {
            let (gap, cost) = random.as_mut().map_or((1.0, 1.0), |random| {
                (-(1.0 - random.f64()).ln(), 0.5 + random.f64())
            });
            began += gap / self.rate;
            let Reverse(free_us) = free.pop().expect("a worker");
            let start = began.max(free_us as f64 / 1e6);
            let is_faulty = FAULT.contains(&start);
            let done = start + cost * if is_faulty { self.work } else { BASELINE };
            free.push(Reverse((done * 1e6) as u64));
            requests.push(if done - began > self.timeout {
                (began, began + self.timeout, End::Abandoned)
            } else if is_faulty && self.fails {
                (began, done, End::Failed)
            } else {
                (began, done, End::Served)
            });
        }
        requests
    }

    /// Returns what the control plane knows at `now`.
    fn sample(&self, requests: &[Request], now: f64) -> (Sample, CallerView) {
        let within = |time: f64, span: f64| time <= now && time > now - span;
        let ended = |how: End, span: f64| {
            requests
                .iter()
                .filter(move |(_, end, is)| *is == how && within(*end, span))
        };
        let demand = |span: f64| {
            requests
                .iter()
                .filter(|(began, ..)| within(*began, span))
                .count() as f64
                / span
        };
        let mut outcomes = Window::default();
        for &(began, end, how) in requests.iter().filter(|(_, end, _)| within(*end, 10.0)) {
            let counts = Counts {
                requests: (how != End::Abandoned).into(),
                failures: (how == End::Failed).into(),
                overloads: 0,
                slow: (how == End::Served && end - began > 0.3).into(),
            };
            outcomes.add(at(end), Seen::from(counts));
        }
        let latencies = Vec::from_iter(ended(End::Served, 1.5).map(|(began, end, _)| end - began));
        let waiting = requests
            .iter()
            .filter(|(began, end, _)| (*began..*end).contains(&now));
        let count = |how| ended(how, 10.0).count() as u64;
        let is_restricted = FAULT.contains(&(now - 2.0));
        let sample = Sample {
            now: at(now),
            outcomes,
            demand: demand(3.0),
            mean_demand: demand(10.0),
            waiting: waiting.count() as f64,
            latency: (!latencies.is_empty()).then(|| Latency {
                recent: latencies.iter().sum::<f64>() / latencies.len() as f64,
                baseline: BASELINE,
            }),
            failures: FailureCounts {
                http_5xx: count(End::Failed),
                abandoned: count(End::Abandoned),
                ..FailureCounts::default()
            },
            is_slow: ended(End::Abandoned, 2.0).next().is_some(),
            restriction: if is_restricted {
                self.restriction
            } else {
                Restriction::None
            },
            capacity: self.capacity,
            room: self.room,
            has_limit: true,
            ..Sample::default()
        };
        let clients = CallerView {
            succeeded: count(End::Served) as f64 / 10.0,
            failed: (count(End::Failed) + count(End::Abandoned)) as f64 / 10.0,
            ..CallerView::default()
        };
        (sample, clients)
    }

    /// Runs a newly started replica, which takes a sample at each of `times`.
    fn replica(&self, journal: &mut Tables, times: impl Iterator<Item = f64>) {
        let backend = BackendName::parse("cart/east").expect("a valid name");
        let requests = self.requests();
        let mut overload = None;
        for now in times {
            let (sample, clients) = self.sample(&requests, now);
            let incidents = &mut journal.shadow_incidents;
            let overload = overload.get_or_insert_with(|| {
                Overload::resume(record::throughput(incidents, &backend, at(now)), at(now))
            });
            let mut second = Second::measure(clients, std::slice::from_ref(&sample), at(now));
            let effect = estimate::effect(&sample, overload, second.noticed_share);
            second.effects.push((backend.to_string(), effect));
            record::add_to_incident(incidents, "cart", &second);
            record::add_to_hour(&mut journal.shadow_traffic, "cart", &second);
        }
    }

    fn report(&self) -> v1::GetShadowReportResponse {
        let mut journal = Tables::default();
        self.replica(&mut journal, seconds(0..END));
        report_of(&journal)
    }

    fn unserved(&self) -> f64 {
        self.requests()
            .iter()
            .filter(|(.., how)| *how != End::Served)
            .count() as f64
    }

    /// Returns how many more requests a perfect concurrency limit would have served.
    fn gain_of_limit(&self) -> f64 {
        let excess = (self.rate - self.workers as f64 / self.work).max(0.0);
        self.unserved() - excess * (FAULT.end - FAULT.start)
    }
}

fn seconds(range: std::ops::Range<u64>) -> impl Iterator<Item = f64> {
    range.map(|second| second as f64 + 0.3)
}

fn report_of(journal: &Tables) -> v1::GetShadowReportResponse {
    report::build(
        journal,
        ["cart"].into_iter(),
        Duration::from_hours(1),
        at(END as f64),
    )
}

fn gain(report: &v1::GetShadowReportResponse) -> f64 {
    report.services[0].saved - report.services[0].harmed
}

#[track_caller]
fn assert_near(found: f64, expected: f64, share: f64, context: impl std::fmt::Debug) {
    let is_near = (found - expected).abs() <= 10.0 + share * expected.abs();
    assert!(is_near, "{found} instead of {expected}: {context:?}");
}

#[test]
fn requests_that_time_out_in_an_overload_are_not_served() {
    let report = OVERLOAD.report();
    let [incident] = &report.incidents[..] else {
        panic!("one incident: {report:?}");
    };
    assert_eq!(incident.cause(), ShadowCause::Overload);
    assert_near(
        incident.outcomes.unwrap().abandoned,
        OVERLOAD.unserved(),
        0.0,
        incident,
    );
    assert_near(
        incident.duration.unwrap().seconds as f64,
        60.0,
        0.0,
        incident,
    );
    assert_eq!(
        (incident.harmed, incident.not_estimated),
        (0.0, 0.0),
        "{incident:?}"
    );
    assert!(
        (3.5..4.5).contains(&incident.throughput_per_second),
        "{incident:?}"
    );
    assert_near(incident.refused, 240.0, 0.15, incident);
    assert_near(
        report.services[0].outcomes.unwrap().requests,
        8.0 * END as f64,
        0.02,
        &report,
    );
}

#[test]
fn workers_that_finish_in_bursts_do_not_inflate_the_throughput() {
    let report = Scenario {
        timeout: 2.9,
        ..OVERLOAD
    }
    .report();
    let throughput = report.incidents[0].throughput_per_second;
    assert!((3.7..4.3).contains(&throughput), "{report:?}");
    assert!(report.summary.contains("went unserved anyway. In total, "));
    assert_eq!(report.start_time.unwrap().seconds, 1000 * 3600);
}

#[test]
fn the_gain_of_a_limit_is_estimated_at_any_scale() {
    for (rate, workers, work, timeout) in [
        (8.0, 4, 1.0, 3.0),
        (8.0, 4, 2.0, 3.0),
        (5.0, 2, 0.8, 2.0),
        (20.0, 12, 0.7, 3.0),
        (30.0, 4, 0.4, 8.0),
        (100.0, 50, 1.0, 3.0),
    ] {
        let scenario = Scenario {
            rate,
            workers,
            work,
            timeout,
            ..OVERLOAD
        };
        // The estimate justifies ENFORCE mode, so it should rather be too low than too high.
        let share = gain(&scenario.report()) / scenario.gain_of_limit();
        assert!((0.7..1.15).contains(&share), "{share}: {scenario:?}");
    }
}

#[test]
fn a_backend_that_recovers_behind_its_backlog_is_credited_only_with_what_it_showed() {
    let scenario = Scenario {
        rate: 40.0,
        workers: 2,
        work: 0.2,
        timeout: 1.0,
        ..OVERLOAD
    };
    // The backlog outlasts the fault by 30 s, and no response reveals that the fault has ended.
    let estimated = gain(&scenario.report());
    assert_near(estimated, 10.0 * 90.0, 0.1, scenario);
    assert!(estimated < scenario.gain_of_limit());
}

#[test]
fn random_traffic_gives_the_same_estimate_on_average() {
    let scenarios = (0..10).map(|seed| Scenario {
        rate: 16.0,
        workers: 8,
        seed: Some(seed),
        ..OVERLOAD
    });
    let pairs = Vec::from_iter(scenarios.map(|one| (gain(&one.report()), one.gain_of_limit())));
    let (estimated, real) = pairs
        .iter()
        .fold((0.0, 0.0), |sum, one| (sum.0 + one.0, sum.1 + one.1));
    assert_near(estimated, real, 0.2, ("seeds 0 to 9", pairs));
}

#[test]
fn a_slowdown_that_the_backend_can_bear_changes_nothing() {
    for seed in [None, Some(1), Some(2), Some(3)] {
        for (workers, work) in [(4, 0.3), (1000, 1.5)] {
            let scenario = Scenario {
                workers,
                work,
                seed,
                ..OVERLOAD
            };
            let service = &scenario.report().services[0];
            let figures = (service.saved, service.refused, service.harmed);
            assert_eq!(figures, (0.0, 0.0, 0.0), "{scenario:?}");
        }
    }
}

#[test]
fn a_limit_harms_clients_that_would_have_waited() {
    let patient = Scenario {
        timeout: 100.0,
        ..OVERLOAD
    };
    let report = patient.report();
    assert_eq!(report.services[0].saved, 0.0);
    assert_near(gain(&report), patient.gain_of_limit(), 0.15, &report);
    assert_eq!(
        gain(
            &Scenario {
                room: 1.0,
                ..patient
            }
            .report()
        ),
        0.0,
        "another region has room"
    );
}

#[test]
fn no_gain_is_claimed_for_a_backend_that_falls_silent() {
    let report = Scenario {
        workers: 1000,
        work: 50.0,
        ..OVERLOAD
    }
    .report();
    let incident = &report.incidents[0];
    assert_eq!(
        (incident.cause(), incident.saved),
        (ShadowCause::Timeouts, 0.0)
    );
    assert!(
        incident.estimated.contains("cannot be estimated"),
        "{incident:?}"
    );
}

#[test]
fn failover_saves_what_other_regions_have_room_for() {
    for fault in [
        ERRORS,
        Scenario {
            work: 50.0,
            workers: 1000,
            ..ERRORS
        },
    ] {
        for room in [0.0, 0.5, 1.0] {
            let report = Scenario { room, ..fault }.report();
            let service = &report.services[0];
            assert_near(service.saved, room * fault.unserved(), 0.05, &report);
            assert_near(
                service.refused,
                (1.0 - room) * fault.unserved(),
                0.05,
                &report,
            );
            assert_near(service.harmed, 0.0, 0.0, &report);
        }
    }
    let report = Scenario {
        room: 0.5,
        ..OVERLOAD
    }
    .report();
    assert_near(gain(&report), OVERLOAD.unserved(), 0.15, &report);
}

#[test]
fn failures_that_retries_hid_are_not_saved_again() {
    let (sample, mut clients) = Scenario {
        room: 1.0,
        ..ERRORS
    }
    .sample(&ERRORS.requests(), 50.0);
    (clients.succeeded, clients.failed) = (8.0, 0.0);
    let second = Second::measure(clients, std::slice::from_ref(&sample), sample.now);
    let effect = estimate::effect(&sample, &mut Overload::default(), second.noticed_share);
    assert_eq!(
        (effect.cause, effect.failed_over),
        (Some(ShadowCause::Errors), 0.0)
    );
}

#[test]
fn a_capacity_that_is_too_low_rejects_requests_that_were_served() {
    let report = Scenario {
        capacity: Some(6.0),
        ..CALM
    }
    .report();
    assert_eq!(report.incidents[0].cause(), ShadowCause::AboveCapacity);
    assert_near(report.services[0].harmed, 2.0 * END as f64, 0.05, &report);
}

#[test]
fn a_calm_period_differs_from_one_without_requests() {
    let calm = CALM.report();
    assert!(calm.incidents.is_empty());
    assert!(
        calm.summary.contains("rejected none of the 2,3"),
        "{calm:?}"
    );
    assert!(calm.measured.ends_with("none went unserved."), "{calm:?}");
    assert!(
        report_of(&Tables::default())
            .summary
            .contains("nothing can be estimated")
    );
}

#[test]
fn a_restarted_replica_continues_the_incident() {
    let mut journal = Tables::default();
    OVERLOAD.replica(&mut journal, seconds(0..40));
    OVERLOAD.replica(&mut journal, seconds(55..END));
    let report = report_of(&journal);
    assert_eq!(report.incidents.len(), 1, "{report:?}");
    assert_near(
        gain(&report),
        gain(&OVERLOAD.report()) - 4.0 * 6.0,
        0.0,
        &report,
    );
    assert!(
        report.incidents[0].measured.ends_with("counting for 6 s."),
        "{report:?}"
    );
}

#[test]
fn several_replicas_count_each_request_once() {
    let [mut first, mut second] = [Tables::default(), Tables::default()];
    OVERLOAD.replica(&mut first, seconds(0..END));
    OVERLOAD.replica(&mut second, seconds(30..END));
    let alone = report_of(&first);
    for incident in second.shadow_incidents.all() {
        first.shadow_incidents.merge(incident.clone());
    }
    for hour in second.shadow_traffic.all() {
        first.shadow_traffic.merge(hour.clone());
    }
    assert_eq!(first.shadow_incidents.all().count(), 2);
    assert_eq!(report_of(&first), alone);
}

#[test]
fn an_older_replicas_estimate_counts_only_where_there_is_no_other() {
    let mut journal = Tables::default();
    let mut hour = ShadowHour {
        service: "cart".to_owned(),
        start_ms: at(0.0).as_millis(),
        ..Default::default()
    };
    (hour.saved, hour.refused) = (70.0, 376.0);
    journal.shadow_hours.put(hour);
    assert_eq!(gain(&report_of(&journal)), 70.0);
    OVERLOAD.replica(&mut journal, seconds(0..END));
    assert_eq!(report_of(&journal), OVERLOAD.report());
}
