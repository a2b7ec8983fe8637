//! Generates a random scenario from a seed. Without its faults, every scenario is healthy: the
//! backends have enough capacity for the demand, and respond to most requests in time.

use fastrand::Rng;

use super::{
    Scenario,
    calls::Profile,
    dice::Dice,
    map::{Layout, Map},
    trouble::{Fault, Trouble, Who},
};

const FOR_GOOD: f64 = f64::INFINITY;

/// The share of scenarios that are large. A large scenario takes as long to simulate as twenty
/// others.
const LARGE: f64 = 0.02;

/// The minimum request rate, the boundary between ordinary and large scenarios, and the maximum.
/// `AGENTS` has the same three values for the number of agents.
const RATES: [f64; 3] = [1.0, 600.0, 5000.0];
const AGENTS: [f64; 3] = [1.0, 24.0, 1000.0];

/// A fleet gets at least one agent for this many requests in flight, and one for every
/// `RATE_PER_AGENT` requests per second.
const IN_FLIGHT_PER_AGENT: f64 = 50.0;
const RATE_PER_AGENT: f64 = 500.0;

impl Scenario {
    /// Generates the scenario for `seed`. One in five scenarios has a sustained overload, one in
    /// twenty has a low-traffic service, and one in twenty has a crash. Of the rest, one in twenty
    /// has no fault, and a third have two faults.
    pub(crate) fn draw(seed: u64) -> Self {
        // Fork the generator so that consecutive seeds give unrelated sequences.
        let dice = &mut Dice(Rng::with_seed(seed).fork());
        let mut scenario = Self {
            seed,
            end: dice.between(50.0..75.0).round(),
            ..Self::default()
        };
        let is_large = dice.chance(LARGE);
        scenario.draw_callers(is_large, dice);
        scenario.draw_fleet(is_large, dice);
        scenario.draw_backends(dice);
        if seed.is_multiple_of(5) && !is_large {
            scenario.draw_lasting_overload(dice);
        } else if seed % 20 == 13 && !is_large {
            scenario.draw_quiet(dice);
        } else if seed % 20 == 17 {
            scenario
                .troubles
                .push(Fault::Crash.lasting(dice.between(1.0..20.0)));
        } else if dice.chance(0.95) {
            scenario.draw_trouble(0.0, dice);
            if dice.chance(0.35) {
                scenario.draw_trouble(dice.between(0.0..15.0), dice);
            }
        }
        scenario.allow_for_work(dice);
        if dice.chance(0.1) {
            let away = Fault::PlaneUnreachable.lasting(dice.between(5.0..60.0));
            scenario.troubles.push(away.after(dice.between(-5.0..10.0)));
        }
        scenario
    }

    fn draw_callers(&mut self, is_large: bool, dice: &mut Dice) {
        use Profile::*;
        let [least, usual, most] = RATES;
        self.rate = if is_large {
            dice.magnitude(usual..most)
        } else {
            // The geometric mean of two draws makes extreme rates rarer than middle ones.
            (dice.magnitude(least..usual) * dice.magnitude(least..usual)).sqrt()
        };
        self.profile = dice.one_of(&[
            Web,
            Web,
            Web,
            Web,
            Even,
            Fixed,
            Tail,
            Cached,
            Chat,
            Completions,
        ]);
        if matches!(self.profile, Web | Even | Fixed) {
            self.scale = dice.magnitude(0.25..4.5);
        }
        self.deadline = dice.one_of(&[1.5, 3.0, 3.0, 10.0, 30.0]);
        self.retries = dice.one_of(&[0, 0, 0, 0, 0, 1, 2, 3]);
        self.priorities = dice.chance(0.25);
        self.heavy = dice.sometimes(0.2, 0.2..0.8);
        self.impatient = dice.sometimes(0.2, 0.05..0.3);
    }

    fn draw_fleet(&mut self, is_large: bool, dice: &mut Dice) {
        let [least, usual, most] = AGENTS;
        let drawn = if is_large {
            dice.magnitude(usual..most)
        } else {
            dice.magnitude(least..usual)
        };
        let in_flight = self.rate * self.mean_work();
        let needed = (in_flight / IN_FLIGHT_PER_AGENT).max(self.rate / RATE_PER_AGENT);
        self.agents = drawn.max(needed).round().min(most) as usize;
        self.pops = (dice.magnitude(1.0..21.0) as usize).min(self.agents);
        self.regions = dice.one_of(&[1, 1, 2, 2, 2, 3]);
        self.layout = dice.one_of(&[Layout::Home, Layout::Globe]);
        self.far = dice.sometimes(0.9, 0.0..0.3);
        self.control = match self.layout {
            Layout::Home => dice.sometimes(0.5, 0.0..0.3),
            Layout::Continents | Layout::Globe => 0.0,
        };
        self.active = dice.chance(0.5);
        self.plane = dice.chance(0.96);
    }

    fn draw_backends(&mut self, dice: &mut Dice) {
        self.endpoints = dice.one_of(&[1, 2, 3, 3, 3, 4, 6, 8]);
        for size in &mut self.sizes[1..] {
            *size = dice.one_of(&[0.3, 0.5, 1.0, 1.0, 1.5]);
        }
        self.cancel = dice.chance(0.35);
        if dice.chance(0.6) {
            self.limit_capacity(dice);
        }
    }

    /// Limits the backends' workers so that the busiest region is 30 to 80 % utilised when there
    /// are no faults.
    pub(super) fn limit_capacity(&mut self, dice: &mut Dice) {
        if self.capacity > 0.0 {
            return;
        }
        self.capacity = self.rate * self.busiest() / dice.between(0.3..0.8);
        // Keep at least one worker for each endpoint, because an endpoint with less would be slower
        // than its profile.
        let smallest = self.sizes[..self.regions].iter().copied();
        let workers = self.capacity * smallest.fold(1.0, f64::min) * self.mean_work();
        self.endpoints = self.endpoints.min(workers.max(1.0) as usize);
        let each = self.capacity / self.endpoints as f64;
        self.queue = if dice.chance(0.3) {
            (each * dice.between(0.3..2.0)).max(5.0) as usize
        } else {
            (each * 100.0) as usize
        };
        self.refusal_cost = dice.sometimes(0.3, 0.05..0.5);
        self.tell = dice.chance(0.2);
    }

    /// Returns the highest relative load of any region without faults: the region's share of the
    /// demand, divided by its size.
    pub(super) fn busiest(&self) -> f64 {
        let map = Map::of(self);
        let mut shares = [0.0; 3];
        for agent in 0..self.agents {
            let home = map.order(self.pop_of(agent))[0];
            shares[home] += 1.0 / self.agents as f64 / self.sizes[home];
        }
        shares.into_iter().fold(0.0, f64::max)
    }

    /// Raises the client timeout so that a healthy backend responds in time, and lengthens
    /// scenarios whose requests are slow.
    pub(super) fn allow_for_work(&mut self, dice: &mut Dice) {
        let mut answer = self.mean_work();
        if self.capacity > 0.0 {
            answer = answer.max(self.endpoints as f64 / self.capacity);
        }
        let least = dice.between(5.0..10.0) * answer + 2.0 * self.far;
        self.deadline = self.deadline.max(least).min(60.0);
        if self.profile == Profile::Chat {
            self.warm += 15.0;
            self.end += 30.0;
        }
    }

    pub(super) fn draw_trouble(&mut self, after: f64, dice: &mut Dice) {
        let status = dice.one_of(&[500, 500, 503, 503, 0]);
        let errors = |share| Fault::Errors { share, status };
        let span = dice.between(5.0..40.0);
        let trouble = match dice.0.u8(..18) {
            0 => errors(dice.between(0.05..0.7)).lasting(span),
            1 => errors(1.0).lasting(dice.between(0.5..3.0)),
            2 => errors(1.0).lasting(dice.between(3.0..15.0)).everywhere(),
            3 => errors(1.0).lasting(dice.one_of(&[span, FOR_GOOD])),
            4 => Fault::BadEndpoint { share: 1.0, status }.lasting(FOR_GOOD),
            5 if self.profile.has_search() => Fault::BadUrl { status }.lasting(span).everywhere(),
            5 | 6 => Fault::Slow {
                times: dice.between(3.0..15.0),
            }
            .lasting(span / 2.0),
            7 => Trouble {
                everywhere: dice.chance(0.2),
                ..Fault::Hang.lasting(span / 1.5)
            },
            8 => {
                let who = dice.one_of(&[Who::One, Who::All, Who::Turn]);
                Fault::Pauses {
                    pause: dice.between(0.5..3.0),
                    who,
                }
                .lasting(FOR_GOOD)
            }
            9 => {
                let callers = dice.0.u32(1..=3);
                let retry_after = dice.0.u32(0..=1);
                let rate = (self.rate * dice.between(0.3..1.5)).max(10.0);
                Fault::Abuse {
                    callers,
                    rate,
                    retry_after,
                }
                .lasting(span)
                .everywhere()
            }
            10 => {
                let rate = self.rate.min(300.0) * dice.between(0.1..0.5);
                Fault::Batch {
                    rate,
                    takes: dice.between(1.0..5.0),
                }
                .lasting(span)
            }
            11 if self.profile == Profile::Cached => Fault::CacheMisses {
                hits: dice.between(0.0..0.5),
            }
            .lasting(span)
            .everywhere(),
            11 if dice.chance(0.5) => Fault::BlackHole.lasting(span),
            11 => Trouble {
                everywhere: dice.chance(0.5),
                ..Fault::Route {
                    extra: dice.between(0.05..0.2),
                }
                .lasting(FOR_GOOD)
            },
            12 => {
                // Model a backend whose latency grows with its load, regardless of its number of
                // workers.
                self.knee = (self.rate * self.busiest() * 4.0 / 3.0).max(5.0);
                Fault::Crowd {
                    peak: self.rate * dice.between(2.0..3.5),
                }
                .lasting(span)
            }
            load => self.draw_overload(load, after, dice),
        };
        self.troubles.push(trouble.after(after));
    }

    /// Adds an outage of a low-traffic service, with as little as one request per minute. Short
    /// scenarios may also get additional services on the same endpoints.
    fn draw_quiet(&mut self, dice: &mut Dice) {
        self.rate = dice.magnitude(1.0 / 60.0..5.0);
        self.capacity = 0.0;
        self.tell = false;
        self.agents = self.agents.min(6);
        self.pops = self.pops.min(self.agents);
        self.warm = (10.0 / self.rate).max(self.warm).round();
        self.end = self.warm + (45.0 / self.rate).max(60.0).round();
        self.neighbours =
            dice.sometimes(if self.end < 300.0 { 0.5 } else { 0.0 }, 3.0..12.0) as u32;
        let fault = match dice.one_of(&[Some(500), Some(500), Some(503), Some(0), None]) {
            Some(status) => Fault::Errors { share: 1.0, status },
            None => Fault::Hang,
        };
        self.troubles
            .push(fault.lasting((self.end - self.warm) * dice.between(0.3..1.0)));
    }

    /// Adds a traffic spike or a slowdown that overloads backends with limited workers for minutes.
    fn draw_lasting_overload(&mut self, dice: &mut Dice) {
        self.limit_capacity(dice);
        let lasts = dice.between(60.0..150.0);
        let peak = self.capacity / self.busiest() * dice.between(1.3..3.0);
        self.end = (self.warm + lasts + 10.0).round();
        self.deadline = dice.one_of(&[3.0, 10.0, 30.0, 60.0]);
        self.priorities = dice.chance(0.6);
        self.thrash = dice.sometimes(0.25, 0.01..0.1);
        // If clients run in a closed loop, use enough of them to build a queue of several seconds.
        self.loops = (peak * (1.0 + self.mean_work()) * dice.sometimes(0.2, 1.0..5.0)) as usize;
        let everywhere = dice.chance(0.5);
        self.troubles.push(if dice.chance(0.5) {
            Fault::Crowd { peak }.lasting(lasts)
        } else {
            Trouble {
                everywhere,
                ..Fault::Slow {
                    times: peak / self.rate,
                }
                .lasting(lasts)
            }
        });
        if dice.chance(0.3) {
            let restart = if dice.chance(0.5) {
                Fault::PlaneRestart
            } else {
                Fault::NewAgents
            };
            self.troubles
                .push(restart.lasting(0.0).after(dice.between(10.0..50.0)));
        }
    }

    /// Draws a fault that overloads backends with limited workers.
    fn draw_overload(&mut self, which: u8, after: f64, dice: &mut Dice) -> Trouble {
        self.limit_capacity(dice);
        let full = self.capacity / self.busiest();
        let crowd = |times: f64| Fault::Crowd { peak: full * times };
        match which {
            13 => crowd(dice.between(1.1..3.0)).lasting(dice.between(5.0..25.0)),
            14 => crowd(dice.between(0.8..0.95)).lasting(dice.between(5.0..25.0)),
            15 => Fault::Spikes {
                peak: full * dice.between(1.2..2.5),
                each: dice.between(0.5..2.0),
            }
            .lasting(FOR_GOOD),
            16 => {
                let growth = Fault::Resize { times: 2.0 }.lasting(FOR_GOOD).everywhere();
                self.troubles
                    .push(growth.after(after + dice.between(8.0..25.0)));
                crowd(dice.between(1.2..1.8)).lasting(FOR_GOOD)
            }
            _ => {
                // A short hang, combined with retries and short timeouts, causes a retry storm.
                self.retries = self.retries.max(2);
                self.deadline = self.deadline.min(3.0);
                Fault::Hang.lasting(dice.between(2.0..6.0))
            }
        }
    }
}
