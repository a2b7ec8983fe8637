//! Simulates a controller in front of a backend with workers and a queue, in steps of one
//! millisecond.

use std::{collections::VecDeque, time::Duration};

use fleet_rules::{
    AgentId, Breaker, BreakerPolicy, ByPriority, Counts, FleetView, PopId, PopView, Timestamp,
    Window,
    controller::{Controller, Observations},
    queue::Elsewhere,
    waits::Waits,
};

/// The interval between the controller's evaluations, in milliseconds.
const EVALUATE_EVERY: u64 = 100;

/// The outcomes of the requests during one simulated period.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Got {
    pub(crate) served: u64,
    /// The number of requests rejected by the throttle.
    pub(crate) refused: u64,
    /// The number of requests rejected by the backend.
    pub(crate) shed: u64,
    pub(crate) late: u64,
    pub(crate) longest_ms: u64,
}

/// A simulated backend and its controller, with times in milliseconds. The backend keeps working on
/// requests whose clients have disconnected.
pub(crate) struct Loaded {
    pub(crate) rate: f64,
    pub(crate) workers: usize,
    pub(crate) takes: u64,
    /// The backend's queue capacity. Requests beyond it get a 503.
    pub(crate) queue: usize,
    /// Every n-th request gets a 503, regardless of the load.
    pub(crate) sheds_every: u64,
    /// The URL or group that those requests belong to. Its window collects their outcomes.
    pub(crate) accused: Option<fleet_rules::OutlierCandidate>,
    /// Whether the backend responds with 500 instead of 503.
    pub(crate) sheds_with_errors: bool,
    pub(crate) has_standby: bool,
    pub(crate) patience: u64,
    pub(crate) stands_still: bool,
    pub(crate) fails_for_callee: bool,
    /// The number of requests that hang without blocking the others.
    pub(crate) hanging: u64,
    pub(crate) latency_target: Option<Duration>,
    pub(crate) elsewhere: Elsewhere,
    pub(crate) directed: ByPriority,
    pub(crate) breaker: Breaker,
    pub(crate) controller: Controller,
    now: u64,
    /// Fractional accumulators for the requests that are due to arrive and due to be admitted.
    due: (f64, f64),
    sent: u64,
    /// The arrival time of each queued request. `running` holds the end and arrival times of the
    /// requests being processed.
    waiting: VecDeque<u64>,
    running: Vec<(u64, u64)>,
    waits: Waits,
    outcomes: Window,
    throttled: Window,
    got: Got,
}

impl Loaded {
    /// Creates a backend that can serve 100 requests/s and has been serving 50 requests/s for a
    /// while.
    pub(crate) fn new() -> Self {
        let mut loaded = Self {
            rate: 50.0,
            workers: 10,
            takes: 100,
            queue: usize::MAX,
            sheds_every: u64::MAX,
            accused: None,
            sheds_with_errors: false,
            has_standby: false,
            patience: 3000,
            stands_still: false,
            fails_for_callee: false,
            hanging: 0,
            latency_target: None,
            elsewhere: Elsewhere::default(),
            directed: ByPriority::default(),
            breaker: Breaker::new(1, Timestamp::default()),
            controller: Controller::default(),
            now: 0,
            due: (0.0, 0.0),
            sent: 0,
            waiting: VecDeque::new(),
            running: Vec::new(),
            waits: Waits::default(),
            outcomes: Window::default(),
            throttled: Window::default(),
            got: Got::default(),
        };
        loaded.run(15);
        loaded
    }

    pub(crate) fn run(&mut self, seconds: u64) -> Got {
        self.run_ms(seconds * 1000)
    }

    pub(crate) fn run_ms(&mut self, milliseconds: u64) -> Got {
        for _ in 0..milliseconds {
            self.now += 1;
            self.arrive();
            self.work();
            if self.now.is_multiple_of(EVALUATE_EVERY) {
                self.evaluate();
            }
        }
        std::mem::take(&mut self.got)
    }

    fn count(window: &mut Window, now: u64, overloads: u64) {
        let counts = Counts {
            requests: 1,
            overloads,
            ..Counts::default()
        };
        window.record(Timestamp::from_millis(now), counts);
    }

    fn arrive(&mut self) {
        self.due.0 += self.rate / 1000.0;
        while self.due.0 >= 1.0 {
            self.due.0 -= 1.0;
            self.waits.wanted += 1;
            self.due.1 += self.breaker.throttle.map_or(1.0, |t| t.admission);
            if self.due.1 < 1.0 {
                self.got.refused += 1;
                Self::count(&mut self.throttled, self.now, 0);
                continue;
            }
            self.due.1 -= 1.0;
            self.sent += 1;
            if let Some(accused) = &mut self.accused
                && self.sent.is_multiple_of(self.sheds_every)
            {
                Self::count(&mut accused.window, self.now, 1);
            }
            if self.waiting.len() >= self.queue || self.sent.is_multiple_of(self.sheds_every) {
                self.got.shed += 1;
                let failures = u64::from(self.sheds_with_errors);
                let counts = Counts {
                    requests: 1,
                    failures,
                    overloads: 1 - failures,
                    slow: 0,
                };
                self.outcomes
                    .record(Timestamp::from_millis(self.now), counts);
            } else {
                self.waiting.push_back(self.now);
            }
        }
    }

    fn work(&mut self) {
        let now = self.now;
        let patience = self.patience;
        let leaving = self.came().filter(|came| now - came == patience).count();
        self.got.late += leaving as u64;
        self.waits
            .left
            .add(Duration::from_millis(patience), leaving as u32);
        if self.stands_still {
            return;
        }
        let ended = self.running.extract_if(.., |(end, _)| *end <= now);
        for took in ended
            .map(|(_, came)| now - came)
            .filter(|took| *took < patience)
        {
            self.got.served += 1;
            self.got.longest_ms = self.got.longest_ms.max(took);
            self.waits.answered.add(Duration::from_millis(took), 1);
            Self::count(&mut self.outcomes, now, 0);
        }
        while self.running.len() < self.workers
            && let Some(came) = self.waiting.pop_front()
        {
            self.running.push((now + self.takes, came));
        }
    }

    fn came(&self) -> impl Iterator<Item = u64> {
        let running = self.running.iter().map(|(_, came)| *came);
        running.chain(self.waiting.iter().copied())
    }

    fn evaluate(&mut self) {
        let now = Timestamp::from_millis(self.now);
        let mut policy = BreakerPolicy::default();
        if !self.has_standby {
            policy = policy.alone();
        }
        let mut waits = std::mem::take(&mut self.waits);
        for age in self
            .came()
            .map(|came| self.now - came)
            .filter(|age| *age < self.patience)
        {
            waits.waiting.add(Duration::from_millis(age), 1);
        }
        waits.in_flight = waits.waiting.total() + self.hanging;
        waits.confirmed = Duration::MAX;
        self.outcomes.compact(now, policy.window);
        self.throttled.compact(now, policy.window);
        let agent = AgentId::new("a").expect("a valid id");
        let pop = PopId::new("p").expect("a valid id");
        let only = [(&agent, &self.outcomes)];
        let since = self.breaker.evidence_since();
        let mut pop = PopView::of_agents(pop, only.into_iter(), &policy, Default::default(), since);
        pop.accused.extend(self.accused.clone());
        let view = FleetView {
            pops: vec![pop],
            ..FleetView::default()
        };
        let mut observed = Observations::new(&view, 0.5);
        observed.throttled = Some(&self.throttled);
        observed.waits = Some(&waits);
        observed.directed = self.directed;
        observed.latency_target = self.latency_target;
        observed.elsewhere = self.elsewhere;
        observed.fails_for_callee = self.fails_for_callee;
        let evaluate = self.controller.evaluate(&observed, &policy);
        evaluate.run(&mut self.breaker, &(), now);
    }
}
