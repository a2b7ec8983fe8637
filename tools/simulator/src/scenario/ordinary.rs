//! Generates a random ordinary day from a seed: a fleet of 2 to 12 agents, and a service with one to three
//! of the things that services do every day. Half of these days also have a fault.

use fastrand::Rng;

use super::{
    Scenario,
    calls::Profile,
    dice::Dice,
    partial::{Partial, Scope, Symptom},
    trouble::{Fault, Trouble},
};

/// The text before the seed in the name of such a scenario.
pub(crate) const PREFIX: &str = "ordinary:";

/// The lowest request rate for which a service is sized. A quieter one has idle workers.
const LEAST_RATE: f64 = 8.0;

/// The functions that each add one ordinary thing to a scenario.
const HABITS: [fn(&mut Scenario, &mut Dice); 14] = [
    deploy,
    scale_down,
    unequal_endpoints,
    return_cold,
    sticky_clients,
    slow_uploads,
    expensive_requests,
    stateful_standby,
    fragile_endpoints,
    poison,
    reports,
    scanner,
    lost_node,
    watchers,
];

impl Scenario {
    /// Generates the ordinary day for `seed`.
    pub(crate) fn draw_ordinary(seed: u64) -> Self {
        use Profile::{Even, Site, Web};
        let dice = &mut Dice(Rng::with_seed(seed ^ u64::from_be_bytes(*b"ordinary")).fork());
        let agents = dice.0.usize(2..=12);
        let mut scenario = Self {
            seed,
            agents,
            cores: dice.one_of(&[1, 1, 4]),
            pops: dice.0.usize(1..=agents.min(4)),
            regions: dice.one_of(&[1, 2, 2]),
            far: dice.between(0.01..0.12),
            endpoints: dice.one_of(&[2, 3, 4, 6, 8, 12]),
            sizes: [1.0, dice.one_of(&[0.5, 1.0, 1.0]), 1.0],
            cancel: dice.chance(0.35),
            checks: dice.chance(0.4),
            cold: dice.magnitude(1.5..6.0),
            warms: dice.magnitude(20.0..150.0) as u32,
            profile: dice.one_of(&[Web, Even, Site]),
            scale: dice.magnitude(1.0..6.0),
            rate: dice.magnitude(LEAST_RATE..50.0),
            deadline: dice.one_of(&[3.0, 3.0, 10.0, 30.0]),
            retries: dice.one_of(&[0, 0, 0, 1, 2]),
            priorities: dice.chance(0.3),
            end: dice.between(55.0..75.0).round(),
            ..Self::default()
        };
        let mut habits = HABITS;
        dice.0.shuffle(&mut habits);
        for habit in &habits[..dice.one_of(&[1, 1, 2, 2, 3])] {
            habit(&mut scenario, dice);
        }
        if scenario.holds > 0 || dice.chance(0.8) {
            scenario.give_workers(dice);
        }
        if dice.chance(0.5) {
            scenario.draw_fault(dice);
        }
        scenario.tell = false;
        scenario.allow_for_work(dice);
        scenario
    }

    /// Limits the workers like [`Self::limit_capacity`], but keeps all endpoints. Requests become longer
    /// instead, until the smallest endpoint has work for one worker.
    fn give_workers(&mut self, dice: &mut Dice) {
        self.capacity = self.normal_load().max(LEAST_RATE) / dice.between(0.3..0.7);
        let smallest = self.unequal.min(1.0) / (self.unequal + (self.endpoints - 1) as f64);
        self.scale /= (self.capacity * self.mean_work() * smallest).min(1.0);
        let each = self.capacity * self.mean_work() * self.unequal.max(1.0) / self.endpoints as f64;
        if self.holds > 0 {
            self.holds += (3.0 * each) as usize;
        }
    }

    /// Adds a fault of some endpoints, or any of the faults of [`Self::draw`].
    fn draw_fault(&mut self, dice: &mut Dice) {
        let after = dice.between(0.0..20.0);
        if dice.chance(0.35) {
            let partial = Partial {
                scope: dice.one_of(&[Scope::Pod, Scope::Pod, Scope::Zone]),
                symptom: dice.one_of(&[Symptom::Errors, Symptom::Hang, Symptom::Slow]),
                share: dice.one_of(&[1.0, 1.0, 0.5, 0.2]),
                urls: 0,
                writes: false,
            };
            self.troubles.push(
                Fault::Partial(partial)
                    .lasting(dice.between(10.0..40.0))
                    .after(after),
            );
        } else {
            if self.capacity == 0.0 {
                self.give_workers(dice);
            }
            self.draw_trouble(after, dice);
        }
    }

    fn add(&mut self, trouble: Trouble, dice: &mut Dice) {
        self.troubles
            .push(trouble.after(dice.between(0.0..10.0).round()));
    }
}

fn deploy(scenario: &mut Scenario, dice: &mut Dice) {
    let at_once = scenario.endpoints.div_ceil(dice.one_of(&[2, 4, 4, 6]));
    let step = dice.between(5.0..15.0).round();
    scenario.add(Fault::Replacement { at_once, step }.lasting(0.0), dice);
}

fn scale_down(scenario: &mut Scenario, dice: &mut Dice) {
    let to = ((scenario.endpoints as f64 * dice.between(0.5..0.9)) as usize).max(1);
    let lag = dice.between(0.0..8.0).round();
    scenario.add(
        Fault::ScaleDown { to, lag }
            .lasting(f64::INFINITY)
            .everywhere(),
        dice,
    );
}

fn unequal_endpoints(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.unequal = dice.magnitude(2.0..5.0).powi(dice.one_of(&[-1, 1]));
}

fn return_cold(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.regions = 2;
    scenario.end += 25.0;
    let down = Fault::Down {
        scope: Scope::Region,
        spread: dice.sometimes(0.5, 0.1..0.5),
    };
    scenario.add(down.lasting(dice.between(5.0..20.0)), dice);
}

fn sticky_clients(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.sticky = true;
    scenario.addresses = dice.one_of(&[1, 1, 5]);
    if dice.chance(0.6) {
        let rate = scenario.rate * dice.between(0.03..0.2);
        let status = dice.one_of(&[500, 500, 503]);
        scenario.add(
            Fault::Mistakes { rate, status }
                .lasting(f64::INFINITY)
                .everywhere(),
            dice,
        );
    }
}

fn slow_uploads(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.uploads = dice.between(0.1..0.8);
    scenario.upload = dice.magnitude(2.0..15.0);
}

fn expensive_requests(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.scale = 1.0;
    scenario.expensive = dice.magnitude(0.02..0.2);
    scenario.expense = dice.magnitude(10.0..60.0);
    scenario.deadline = 30.0;
}

fn stateful_standby(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.regions = 2;
    scenario.own_state = dice.between(0.05..0.4);
}

/// Lets endpoints crash under load, and often starts that with a crash of some of them.
fn fragile_endpoints(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.holds = dice.0.usize(6..20);
    scenario.restart = dice.between(4.0..15.0);
    if dice.chance(0.7) {
        let down = Fault::Down {
            scope: dice.one_of(&[Scope::Zone, Scope::Region]),
            spread: 0.6,
        };
        scenario.add(down.lasting(1.4 * scenario.restart), dice);
    }
}

fn poison(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.restart = dice.between(4.0..15.0);
    let every = dice.between(10.0..30.0);
    scenario.add(Fault::Poison { every }.lasting(f64::INFINITY), dice);
}

/// Adds slow requests to quick ones. The workers suffice for both.
fn reports(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.rate = dice.magnitude(4.0..20.0);
    scenario.deadline = scenario.deadline.max(10.0);
    let (rate, takes) = (dice.magnitude(4.0..20.0), dice.between(0.8..2.0));
    scenario.add(Fault::Reports { rate, takes }.lasting(f64::INFINITY), dice);
}

/// Makes the site quiet, and lets a scanner send most of its requests.
fn scanner(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.rate = dice.magnitude(0.5..3.0);
    scenario.warm += 45.0;
    scenario.end += 60.0;
    let scan = Fault::Scan {
        rate: scenario.rate * dice.between(10.0..20.0),
        addresses: dice.0.u32(8..=40),
        guesses: true,
    };
    scenario.add(scan.lasting(f64::INFINITY).everywhere(), dice);
}

/// Kills a third of the endpoints while they hold long requests.
fn lost_node(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.regions = 2;
    scenario.endpoints = dice.one_of(&[6, 6, 9, 12]);
    scenario.scale = dice.between(0.5..2.0) / scenario.profile.mean();
    let down = Fault::Down {
        scope: Scope::Zone,
        spread: 0.0,
    };
    scenario.add(down.lasting(dice.between(5.0..20.0)), dice);
}

/// Restarts the endpoints in turn while they hold streams.
fn watchers(scenario: &mut Scenario, dice: &mut Dice) {
    scenario.regions = 2;
    scenario.watchers = dice.0.u32(20..=60);
    let step = dice.between(6.0..15.0).round();
    let lasts = step * scenario.endpoints as f64;
    scenario.add(Fault::Restarts { step }.lasting(lasts), dice);
}
