//! Tests the limit algorithm against a simulated backend with a fixed number of workers and an
//! unbounded queue. Whole-fleet scenarios are in tools/simulator.

use std::collections::VecDeque;

use super::*;

/// The length of one simulation step, in seconds.
const TICK: f64 = 0.01;

#[derive(Default)]
struct Rig {
    algorithm: LimitAlgorithm,
    meter: DemandTracker,
    terms: LimitInputs,
    limit: Option<Limit>,
    ticks: u64,
    /// The number of requests queued at the agent, capped at two seconds' worth.
    waiting: f64,
    /// The send ticks of the requests queued at the backend. `working` holds the send and end ticks
    /// of the requests being processed.
    queued: VecDeque<u64>,
    working: Vec<(u64, u64)>,
    sample: Sample,
    /// The number of clients, if each waits for its response before it sends another request.
    clients: Option<f64>,
    /// Whether the backend serves the newest queued request first.
    newest_first: bool,
    /// The ticks after which the backend fails a queued request, and the number of such failures.
    pool_timeout: Option<u64>,
    failed: u32,
    /// With this many requests in flight, four of five new ones fail after 2 s. `doomed` has their
    /// send ticks.
    fails_from: Option<f64>,
    doomed: VecDeque<u64>,
    started: u64,
}

/// The throughput and latency measured over the second half of a run.
#[derive(Debug)]
struct Served {
    rate: f64,
    latency: f64,
}

impl Rig {
    /// Returns a rig that has run in steady state at 30 requests/s with a latency of 0.1 s.
    fn warm() -> Self {
        let mut rig = Self::default();
        rig.run(20.0, 30.0, 10, 0.1);
        assert_eq!(rig.limit, None);
        rig
    }

    fn run(&mut self, seconds: f64, rate: f64, workers: usize, work: f64) -> Served {
        let ticks = (seconds / TICK) as u64;
        let mut latencies = Vec::new();
        for tick in 0..ticks {
            self.ticks += 1;
            let now = self.ticks;
            for (sent, _) in self.working.extract_if(.., |(_, end)| *end <= now) {
                let took = (now - sent) as f64 * TICK;
                self.algorithm.record(
                    sent / 10,
                    Step {
                        answered: 1.0,
                        speed: speed(took),
                        ..Step::default()
                    },
                );
                self.algorithm.record(
                    now / 10,
                    Step {
                        ended: 1.0,
                        ..Step::default()
                    },
                );
                self.sample.answered += 1.0;
                latencies.extend((tick >= ticks / 2).then_some(took));
            }
            self.fail_overdue();
            self.send(rate);
            while self.working.len() < workers
                && let Some(sent) = self.queued.pop_front()
            {
                self.started += 1;
                let is_full = self.fails_from.is_some_and(|most| self.in_flight() >= most);
                if is_full && !self.started.is_multiple_of(5) {
                    self.doomed.push_back(sent);
                } else {
                    self.working.push((sent, now + (work / TICK) as u64));
                }
            }
            if now.is_multiple_of(10) {
                self.decide(now as f64 * TICK);
            }
        }
        let count = latencies.len() as f64;
        Served {
            rate: 2.0 * count / seconds,
            latency: latencies.iter().sum::<f64>() / count,
        }
    }

    fn fail_overdue(&mut self) {
        let (pending, timeout) = match self.pool_timeout {
            Some(timeout) => (&mut self.queued, timeout),
            None => (&mut self.doomed, 200),
        };
        while let Some(sent) = pending.pop_front_if(|sent| *sent + timeout <= self.ticks) {
            self.failed += 1;
            self.algorithm.record(
                sent / 10,
                Step {
                    lost: 1.0,
                    lost_speed: speed(timeout as f64 * TICK),
                    ..Step::default()
                },
            );
            self.algorithm.record(
                self.ticks / 10,
                Step {
                    ended: 1.0,
                    ..Step::default()
                },
            );
        }
    }

    fn in_flight(&self) -> f64 {
        (self.queued.len() + self.working.len() + self.doomed.len()) as f64
    }

    fn send(&mut self, rate: f64) {
        let idle = self
            .clients
            .map(|all| all - self.waiting - self.in_flight());
        let arrivals = idle.unwrap_or(rate * TICK);
        self.sample.wanted[2] += arrivals;
        self.waiting = (self.waiting + arrivals).min(self.clients.unwrap_or(2.0 * rate));
        while self.waiting >= 1.0
            && self.limit.is_none_or(|limit| {
                self.in_flight() < self.terms.fleet_share.unwrap_or(1.0) * limit.memory.slots
            })
        {
            self.waiting -= 1.0;
            if self.newest_first {
                self.queued.push_front(self.ticks);
            } else {
                self.queued.push_back(self.ticks);
            }
            self.algorithm.record(
                self.ticks / 10,
                Step {
                    sent: 1.0,
                    ..Step::default()
                },
            );
        }
    }

    fn decide(&mut self, now: f64) {
        self.sample.in_flight[2] = self.in_flight();
        self.sample.waiting[2] = self.waiting.floor();
        self.meter.add(std::mem::take(&mut self.sample), now);
        self.terms.own = self.meter.demand(now);
        self.terms.unix = now;
        self.limit = self.algorithm.decide(&self.terms, now);
    }
}

#[test]
fn a_crowd_keeps_the_backend_busy_and_quick_and_the_limit_ends_after_it() {
    let mut rig = Rig::warm();
    let served = rig.run(600.0, 300.0, 10, 0.1);
    assert!(served.rate > 98.0 && served.latency < 0.7, "{served:?}");
    assert!((0.2..0.45).contains(&rig.limit.unwrap().share));
    rig.run(15.0, 30.0, 10, 0.1);
    assert_eq!(rig.limit, None);
}

#[test]
fn the_limit_follows_a_slowdown_and_a_loss_of_workers() {
    let mut rig = Rig::warm();
    for (workers, work) in [(10, 0.5), (10, 2.0), (4, 2.0)] {
        let served = rig.run(600.0, 30.0, workers, work);
        assert!(
            served.rate > 0.9 * workers as f64 / work && served.latency < 3.0 * work,
            "{workers} × {work}: {served:?}"
        );
    }
}

#[test]
fn a_slow_backend_with_idle_workers_gets_every_request() {
    for work in [0.55, 1.0, 3.0] {
        let served = Rig::warm().run(60.0, 30.0, 1000, work);
        assert!(served.rate > 29.5, "{work}: {served:?}");
    }
}

#[test]
fn no_worker_is_idle_just_after_a_second_slowdown() {
    let mut rig = Rig::default();
    for work in [0.1, 0.5] {
        rig.run(15.0, 60.0, 48, work);
    }
    rig.run(3.0, 60.0, 48, 2.0);
    for _ in 0..30 {
        rig.run(1.0, 60.0, 48, 2.0);
        assert_eq!(rig.working.len(), 48, "{:?}", rig.limit);
    }
}

#[test]
fn idle_workers_that_slow_down_little_by_little_get_every_request() {
    let mut rig = Rig::warm();
    for second in 0..120 {
        rig.run(1.0, 30.0, 1000, 0.1 + 0.02 * f64::from(second));
        assert!(
            rig.limit.is_none_or(|limit| limit.share == 1.0),
            "{second}: {:?}",
            rig.limit
        );
    }
}

#[test]
fn a_queue_that_grows_little_by_little_does_not_become_usual() {
    for rate in [100.5, 102.0, 110.0] {
        let mut rig = Rig::default();
        rig.run(60.0, 90.0, 10, 0.1);
        let served = rig.run(1200.0, rate, 10, 0.1);
        assert!(
            served.rate > 98.0 && served.latency < 1.0,
            "{rate}: {served:?}"
        );
    }
}

#[test]
fn the_limit_rises_with_the_workers() {
    let mut rig = Rig::default();
    rig.run(60.0, 3.0, 10, 2.0);
    rig.run(60.0, 30.0, 10, 2.0);
    let served = rig.run(60.0, 30.0, 50, 2.0);
    assert!(served.rate > 23.0 && served.latency < 5.0, "{served:?}");
}

#[test]
fn the_law_recovers_from_absurd_reports() {
    for (count, speed) in [(4e9, 0.0), (4e9, 1e30), (1e3, 1e-30)] {
        let mut rig = Rig::warm();
        rig.run(10.0, 300.0, 10, 0.1);
        let step = Step {
            sent: count,
            answered: count,
            speed,
            ended: count,
            ..Step::default()
        };
        rig.algorithm.record(rig.ticks / 10, step);
        let served = rig.run(60.0, 300.0, 10, 0.1);
        assert!(
            served.rate > 95.0 && served.latency < 1.0,
            "{step:?}: {served:?}"
        );
    }
}

#[test]
fn the_limit_is_found_without_a_calm_time() {
    let served = Rig::default().run(120.0, 300.0, 10, 0.1);
    assert!(served.rate > 95.0 && served.latency < 1.0, "{served:?}");
}

#[test]
fn a_latency_target_shortens_the_queue() {
    let mut rig = Rig::warm();
    rig.terms.target = Some(0.3);
    let served = rig.run(60.0, 300.0, 10, 0.1);
    assert!(served.rate > 95.0 && served.latency < 0.3, "{served:?}");
}

#[test]
fn a_stall_is_probed_and_is_no_lasting_overload() {
    let mut rig = Rig::warm();
    rig.run(8.0, 30.0, 0, 0.1);
    let grant = rig.limit.unwrap().grant(&rig.meter);
    assert!(
        grant.probes > 0.0 && grant.served == [1.0; 4] && rig.in_flight() < 50.0,
        "{grant:?}"
    );
}

#[test]
fn a_flood_starts_a_limit_even_from_a_young_baseline() {
    let mut rig = Rig::default();
    rig.run(2.5, 30.0, 10, 0.1);
    rig.run(2.0, 300.0, 10, 0.1);
    assert!(rig.limit.is_some());
}

#[test]
fn an_open_breaker_discards_the_limit_that_a_hang_has_caused() {
    let mut rig = Rig::warm();
    rig.run(4.0, 30.0, 0, 0.1);
    assert!(rig.limit.is_some());
    rig.terms.is_down = true;
    rig.run(0.2, 0.0, 0, 0.1);
    assert_eq!(rig.limit, None);
}

#[test]
fn endpoints_that_agents_cannot_reach_start_a_limit_only_if_responses_stop() {
    for (rate, is_limited) in [(15.0, false), (0.0, true)] {
        let mut rig = Rig::warm();
        rig.terms.endpoints_down = (6, 6);
        rig.run(5.0, rate, 10, 0.1);
        assert_eq!(rig.limit.is_some(), is_limited, "{:?}", rig.limit);
    }
}

#[test]
fn a_silence_that_callers_bear_ends_the_limit() {
    let mut rig = Rig::warm();
    rig.run(10.0, 30.0, 10_000, 60.0);
    assert_eq!(rig.limit, None);
}

#[test]
fn an_agent_that_was_granted_nothing_goes_on_alone() {
    let mut rig = Rig::warm();
    rig.terms.leader = Some(LearnedState {
        slots: 0.0,
        base: 0.1,
        is_limiting: true,
    });
    rig.run(3.0, 30.0, 10, 0.1);
    rig.terms.leader = None;
    rig.run(0.2, 30.0, 10, 0.1);
    assert!(rig.limit.unwrap().grant(&rig.meter).slots > 0.99);
}

#[test]
fn waits_that_no_second_agent_confirms_set_no_limit() {
    let mut rig = Rig::warm();
    rig.terms.confirmed = Some(0.1);
    rig.run(10.0, 300.0, 10, 0.1);
    assert_eq!(rig.limit, None);
}

#[test]
fn a_wave_of_long_polls_beside_quick_answers_sets_no_limit() {
    let mut rig = Rig::warm();
    for _ in 0..100 {
        rig.algorithm.record(
            rig.ticks / 10,
            Step {
                sent: 20.0,
                ..Step::default()
            },
        );
        rig.working.extend([(rig.ticks, u64::MAX); 20]);
        rig.run(0.1, 30.0, 10_000, 0.1);
        assert!(rig.waiting < 1.0, "{:?}", rig.limit);
    }
}

#[test]
fn places_go_to_the_higher_priority_and_then_to_a_regions_own_callers() {
    let mut limit = Limit::default();
    limit.memory.slots = 10.0;
    let agents = [(0, true), (2, false), (2, true), (3, false)].map(|(priority, is_standby)| {
        let mut meter = DemandTracker::default();
        let mut sample = Sample {
            is_standby,
            ..Sample::default()
        };
        sample.waiting[priority] = 4.0;
        meter.add(sample, 0.0);
        limit.demand += meter.demand(100.0);
        meter
    });
    assert_eq!(
        agents.map(|meter| limit.grant(&meter).slots),
        [4.0, 4.0, 2.0, 0.0]
    );
}

#[test]
fn a_fixed_number_of_patient_clients_is_no_sustained_overload() {
    for clients in [64.0, 128.0, 256.0] {
        let mut rig = Rig::warm();
        rig.clients = Some(clients);
        for _ in 0..600 {
            rig.run(0.1, 0.0, 10, 0.25);
            assert!(
                rig.limit.is_none_or(|limit| limit.refused() == [0.0; 4]),
                "{clients}"
            );
        }
        assert!(rig.waiting > 0.0, "{clients} clients queue at the agent");
    }
}

#[test]
fn the_silence_between_the_responses_of_a_quiet_backend_starts_no_limit() {
    let mut rig = Rig::default();
    rig.run(20.0, 2.0, 1000, 0.03);
    for _ in 0..100 {
        // A long poll, which gets no response.
        rig.working.push((rig.ticks, u64::MAX));
        rig.algorithm.record(
            rig.ticks / 10,
            Step {
                sent: 1.0,
                ..Step::default()
            },
        );
        rig.run(0.2, 2.0, 1000, 0.03);
        assert_eq!(rig.limit, None);
    }
}

#[test]
fn a_slowdown_passes_through_every_phase() {
    let mut rig = Rig::warm();
    let mut phases = Vec::new();
    for _ in 0..1200 {
        let phase = rig.algorithm.phase();
        phases.extend((!phases.contains(&phase)).then_some(phase));
        rig.run(0.1, 30.0, 10, 1.0);
    }
    assert_eq!(
        phases[..3],
        [Phase::Off, Phase::Precaution, Phase::Limiting]
    );
    assert_eq!(phases.len(), 5, "{phases:?}");
    assert!((7.0..13.0).contains(&rig.algorithm.estimated_workers().unwrap()));
    rig.run(30.0, 30.0, 10, 0.1);
    assert_eq!(rig.algorithm.phase(), Phase::Off);
    assert_eq!(rig.algorithm.estimated_workers(), None);
}

#[test]
fn a_queue_that_is_served_out_of_order_is_limited() {
    let mut rig = Rig::warm();
    rig.newest_first = true;
    let served = rig.run(30.0, 200.0, 10, 0.1);
    assert!(
        served.rate > 95.0 && rig.in_flight() < 100.0,
        "{served:?}, {:?}",
        rig.limit
    );
}

#[test]
fn requests_stop_reaching_the_timeout_of_a_connection_pool() {
    let mut rig = Rig {
        pool_timeout: Some(100),
        ..Rig::default()
    };
    rig.run(30.0, 5.0, 8, 0.8);
    rig.run(20.0, 30.0, 8, 0.8);
    assert!(std::mem::take(&mut rig.failed) > 0);
    let served = rig.run(30.0, 30.0, 8, 0.8);
    assert!(
        served.rate > 9.0 && rig.failed < 15,
        "{served:?}, {} failed",
        rig.failed
    );
}

#[test]
fn new_endpoints_raise_the_limit_at_once_but_only_for_good_if_they_add_workers() {
    for workers in [16, 4] {
        let mut rig = Rig::default();
        rig.terms.endpoints = 2;
        rig.run(20.0, 6.0, 4, 0.4);
        rig.run(20.0, 60.0, 4, 0.4);
        rig.terms.endpoints = 8;
        rig.run(0.3, 60.0, workers, 0.4);
        assert_eq!(rig.working.len(), workers);
        let served = rig.run(30.0, 60.0, workers, 0.4);
        assert!(
            served.rate > 2.4 * workers as f64 && served.latency < 1.3,
            "{workers}: {served:?}"
        );
    }
}

#[test]
fn nothing_is_rejected_while_a_higher_limit_brings_more_responses() {
    let mut rig = Rig::warm();
    // A slowdown that develops like this looks exactly like a growing queue.
    for tenth in 0..400 {
        rig.run(0.1, 30.0, 2000, (1.0 + 0.3 * f64::from(tenth)).min(4.0));
        assert!(
            rig.limit.is_none_or(|limit| limit.refused() == [0.0; 4]),
            "{tenth}: {:?}",
            rig.limit
        );
    }
    assert!(rig.waiting < 1.0);
}

#[test]
fn an_excess_request_is_rejected_before_its_client_gives_up() {
    let wait = |served, client_timeout| {
        Grant {
            served: [served; 4],
            latency: 0.4,
            client_timeout,
            ..Grant::default()
        }
        .excess_wait(0)
    };
    assert!((0.2..0.4).contains(&wait(0.9, Some(0.8))));
    assert!(wait(0.3, None) < 1.0 && wait(0.9, None) > 2.0);
    assert_eq!(wait(0.3, Some(30.0)), wait(0.3, None));
}

#[test]
fn a_contingency_limit_gives_the_same_queue_in_any_fleet_and_ends_after_the_overload() {
    for agents in [1.0, 8.0, 200.0] {
        let mut rig = Rig::default();
        rig.terms.fleet_share = Some(1.0 / agents);
        rig.terms.contingency_base = Some(0.2);
        rig.run(1.0, 300.0, 0, 0.2);
        rig.run(30.0, 300.0, 20, 0.2);
        let grant = rig.limit.unwrap().grant(&rig.meter);
        assert!(rig.algorithm.is_overrun(), "{agents}: {grant:?}");
        assert!(
            (60.0..80.0).contains(&grant.slots) && (0.2..0.4).contains(&grant.served[2]),
            "{agents}: {grant:?}"
        );
        rig.run(30.0, 30.0, 20, 0.2);
        assert_eq!(rig.limit, None);
    }
}

#[test]
fn a_limit_stays_only_if_it_ends_slow_failures() {
    for (fails_from, limit_helps) in [(20.0, true), (0.0, false)] {
        let mut rig = Rig::warm();
        rig.fails_from = Some(fails_from);
        let served = rig.run(60.0, 60.0, 1000, 0.5);
        // Without a limit, 12 requests per second succeed.
        let least = if limit_helps { 18.0 } else { 11.5 };
        assert!(
            served.rate > least,
            "{fails_from}: {served:?}, {:?}",
            rig.limit
        );
    }
}

#[test]
fn requests_that_arrive_in_groups_are_not_rejected_on_arrival() {
    let rejected = |counts: [f64; 5]| {
        let mut meter = DemandTracker::default();
        for (step, count) in (0..100).zip(counts.into_iter().cycle()) {
            let mut sample = Sample::default();
            sample.wanted[2] = count;
            meter.add(sample, f64::from(step) / 10.0);
        }
        let grant = Grant {
            rejected: [0.0, 0.0, 0.3, 1.0],
            bridge: Some(0.1),
            ..Grant::default()
        };
        grant.for_arrivals(&meter).rejected[2]
    };
    assert_eq!(rejected([2.0, 6.0, 4.0, 5.0, 3.0]), 0.3);
    assert_eq!(rejected([20.0, 0.0, 0.0, 0.0, 0.0]), 0.0);
}
