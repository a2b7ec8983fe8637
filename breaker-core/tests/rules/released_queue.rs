//! Tests that `queue::Queue` keeps its released behaviour: a backend is throttled only if load is
//! what makes it slow.

use std::{collections::VecDeque, time::Duration};

use breaker_core::{
    Timestamp,
    queue::{Flow, Queue, SPAN, Slowness},
};

/// A simulated backend with a fixed number of workers and an unbounded queue.
struct Backend {
    workers: usize,
    took: u64,
    /// The end time and arrival time of each request being processed.
    busy: Vec<(u64, u64)>,
    waiting: VecDeque<u64>,
    /// The time and latency of each response.
    answers: VecDeque<(u64, u64)>,
    /// The number of long polls and hung requests, which stay in flight without delaying others.
    silent: usize,
}

impl Backend {
    fn new(workers: usize, took: u64) -> Self {
        Self {
            workers,
            took,
            busy: Vec::new(),
            waiting: VecDeque::new(),
            answers: VecDeque::new(),
            silent: 0,
        }
    }

    fn pass(&mut self, now: u64) {
        let ended = self.busy.extract_if(.., |(end, _)| *end <= now);
        self.answers
            .extend(ended.map(|(end, came)| (end, end - came)));
        while self.busy.len() < self.workers
            && let Some(came) = self.waiting.pop_front()
        {
            self.busy.push((now + self.took, came));
        }
    }

    /// Returns the mean latency as the control plane measures it, over the current and the previous
    /// second.
    fn took_lately(&self, now: u64) -> Duration {
        let lately = |(at, _): &&(u64, u64)| at / 1000 + 2 > now / 1000;
        let took = self.answers.iter().rev().take_while(lately).map(|a| a.1);
        let count = took.clone().count().max(1) as u64;
        Duration::from_millis(took.sum::<u64>() / count)
    }

    fn in_flight(&self) -> usize {
        self.busy.len() + self.waiting.len()
    }
}

struct Run {
    /// The number of responses and the p99 latency in each second.
    seconds: Vec<(usize, u64)>,
    refused: usize,
    last: Slowness,
}

/// Simulates evenly arriving requests. Agents report their requests in flight every 100 ms, and
/// receive the new throttle slightly later. `change` modifies the backend, given the time in
/// milliseconds.
fn run(
    seconds: u64,
    rate: impl Fn(u64) -> f64,
    usual: u64,
    mut backend: Backend,
    change: impl Fn(&mut Backend, u64),
) -> Run {
    let mut limiter = Queue::default();
    let mut share = 1.0_f64;
    let mut next_share = 1.0_f64;
    let mut due = 0.0;
    let mut lot = 0.0;
    let mut refused = 0;
    let mut refusals: VecDeque<u64> = VecDeque::new();
    let mut last = Slowness::None;
    for now in 0..seconds * 1000 {
        change(&mut backend, now);
        backend.pass(now);
        due += rate(now) / 1000.0;
        while due >= 1.0 {
            due -= 1.0;
            lot += share;
            if lot >= 1.0 {
                lot -= 1.0;
                backend.waiting.push_back(now);
            } else {
                refused += 1;
                refusals.push_back(now);
            }
        }
        backend.pass(now);
        let second = |at: &u64| *at + SPAN.as_millis() as u64 > now;
        if now % 100 == 20 {
            share = next_share;
        }
        if now % 100 == 0 {
            refusals.retain(second);
            let answered = backend.answers.iter().filter(|(at, _)| second(at)).count();
            let flow = Flow {
                in_flight: (backend.in_flight() + backend.silent) as f64,
                answered: answered as f64,
                refused: refusals.len() as f64,
                took: backend.took_lately(now),
                usual: Duration::from_millis(usual),
            };
            last = limiter.look(flow, Timestamp::from_millis(now));
            next_share = match last {
                Slowness::Load(share) => share,
                _ => 1.0,
            };
        }
    }
    let of = |second: u64| {
        let within = |(at, _): &&(u64, u64)| at / 1000 == second;
        let mut took: Vec<u64> = backend.answers.iter().filter(within).map(|a| a.1).collect();
        took.sort_unstable();
        (
            took.len(),
            took.get(took.len() * 99 / 100).copied().unwrap_or(0),
        )
    };
    Run {
        seconds: (0..seconds).map(of).collect(),
        refused,
        last,
    }
}

#[test]
fn from_the_fifth_second_on_a_backend_with_a_queue_serves_nine_tenths_of_what_it_can_and_quickly() {
    // The backend can serve 400 requests/s, and demand rises to 800 after five seconds.
    for (workers, took) in [(40, 100), (20, 50), (8, 20)] {
        let rate = |now| if now < 5000 { 200.0 } else { 800.0 };
        let run = run(40, rate, took, Backend::new(workers, took), |_, _| {});
        println!("{workers} x {took} ms: {:?}", run.seconds);
        for (second, (served, p99)) in run.seconds.iter().enumerate().skip(10) {
            assert!(
                *served >= 360,
                "{served} served in second {second} of {workers} x {took}"
            );
            assert!(
                *p99 <= 3 * took + 10,
                "{p99} ms in second {second} of {workers} x {took}"
            );
        }
    }
}

#[test]
fn nobody_is_refused_where_each_request_takes_longer_whatever_the_load() {
    for slower in [500, 2000, 5000] {
        let change = |backend: &mut Backend, now| {
            if now == 5000 {
                backend.took = slower;
            }
        };
        let run = run(30, |_| 200.0, 100, Backend::new(usize::MAX, 100), change);
        assert_eq!(run.refused, 0, "{slower} ms: {:?}", run.seconds);
        assert_eq!(run.last, Slowness::Itself);
    }
}

#[test]
fn a_backend_that_can_as_much_again_is_given_everything_again() {
    let rate = |now| {
        if (5000..20_000).contains(&now) {
            800.0
        } else {
            200.0
        }
    };
    let run = run(40, rate, 50, Backend::new(20, 50), |_, _| {});
    assert_eq!(run.last, Slowness::None);
    assert!(run.seconds[30..].iter().all(|(served, _)| *served >= 198));
}

#[test]
fn a_burst_is_no_reason_to_refuse_anybody() {
    let rate = |now: u64| if now % 5000 < 300 { 700.0 } else { 200.0 };
    let run = run(30, rate, 50, Backend::new(20, 50), |_, _| {});
    assert_eq!(run.refused, 0);
}

#[test]
fn long_polls_that_come_back_and_requests_that_hang_beside_quick_ones_are_no_queue() {
    // In the first case 1,000 long-poll clients reconnect over four seconds. In the second, a third
    // of the requests hang.
    for (from, until, a_second) in [(5000, 9000, 250), (5000, 30_000, 100)] {
        let change = |backend: &mut Backend, now: u64| {
            if (from..until).contains(&now) && now.is_multiple_of(1000) {
                backend.silent += a_second;
            }
        };
        let run = run(30, |_| 200.0, 50, Backend::new(20, 50), change);
        assert_eq!(run.refused, 0);
    }
}
