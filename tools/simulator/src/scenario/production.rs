//! Generates a scenario in the production layout from a seed: several replicas, at most one fault of the
//! backend, and one to five faults of the replicas, the agents and the store. If the service has a write region,
//! operators or its database may move its writes. A calm period follows, in which the fleet must recover.

use fastrand::Rng;

use super::{
    Scenario,
    calls::Profile,
    dice::Dice,
    failover::Interchangeable,
    mishaps::{Interruption, Process, ProcessFault, StoreFault},
    orders::{Action, Order, Promotion},
    partial::{Partial, Scope, Symptom},
    trouble::{Fault, Trouble},
};
use crate::invariants::RETURNS_WITHIN;

/// The text before the seed in the name of such a scenario.
pub(crate) const PREFIX: &str = "production:";

/// The seconds after the last planned move within which delayed commands and drains have ended, and
/// traffic has followed.
const MOVES_SETTLE_WITHIN: f64 = 75.0;

impl Scenario {
    pub(crate) fn draw_production(seed: u64) -> Self {
        let dice = &mut Dice(Rng::with_seed(seed ^ u64::from_be_bytes(*b"replicas")).fork());
        let agents = dice.0.usize(2..=8);
        let mut scenario = Self {
            seed,
            agents,
            pops: dice.0.usize(1..=agents.min(3)),
            replicas: dice.one_of(&[2, 3, 3, 3]),
            apart: dice.one_of(&[0.0, 0.035, 0.07, 0.15]),
            nearest_first: dice.chance(0.5),
            regions: 2,
            endpoints: dice.one_of(&[3, 4, 6]),
            profile: Profile::Site,
            paths: 12,
            rate: dice.magnitude(8.0..25.0),
            deadline: dice.one_of(&[3.0, 10.0]),
            checks: dice.chance(0.25),
            priorities: true,
            warm: 12.0,
            ..Self::default()
        };
        if dice.chance(0.3) {
            scenario.yaml = format!("breaker: {{half_open_max_trials: {}}}", dice.0.u32(1..=2));
        }
        scenario.draw_backend_fault(dice);
        for _ in 0..dice.one_of(&[1, 2, 2, 3, 3, 5]) {
            scenario.draw_mishap(dice);
        }
        let ends = scenario
            .troubles
            .iter()
            .map(|one| scenario.start_of(one) + one.lasts);
        let calm = ends.filter(|end| end.is_finite()).fold(0.0, f64::max);
        scenario.end = (calm + RETURNS_WITHIN).ceil();
        if scenario.regions > 1 {
            scenario.draw_write_region(dice);
        }
        scenario
    }

    fn draw_write_region(&mut self, dice: &mut Dice) {
        use Interchangeable::{False, ForRepeatable, True, Unset};
        self.interchangeable = dice.one_of(&[True, ForRepeatable, Unset, Unset, False]);
        if !self.has_write_region() {
            return;
        }
        self.primary = dice.one_of(&[None, None, Some(0), Some(1)]);
        self.role_check = dice.chance(0.3);
        // POPs that differ in their first region have different write regions, unless the file names one.
        self.active = (self.primary.is_some() || !self.role_check) && dice.chance(0.3);
        // A move is hardest just before or during a fault.
        let fault = &self.troubles[dice.0.usize(..self.troubles.len())];
        let shift = dice.magnitude(0.02..6.0) * dice.one_of(&[-1.0, 1.0]);
        let mut at = self.start_of(fault) + shift;
        for _ in 0..dice.one_of(&[0, 1, 2, 2, 3, 4]) {
            let end = if self.role_check {
                self.draw_promotion(dice, at)
            } else {
                self.draw_order(dice, at)
            };
            self.end = self.end.max((end + MOVES_SETTLE_WITHIN).ceil());
            at = end + dice.magnitude(0.2..10.0);
        }
    }

    /// Adds an operator's action at the time `at`, and returns its end.
    fn draw_order(&mut self, dice: &mut Dice, at: f64) -> f64 {
        let last = self.orders.iter().rev().find_map(|one| match one.action {
            Action::Move { to, .. } => Some(to),
            _ => None,
        });
        let away = 1 - last.flatten().or(self.primary).unwrap_or(0);
        let has_outage = self.troubles.iter().any(|one| {
            matches!(one.fault, Fault::Partial(it) if it.scope == Scope::Region && it.urls == 0)
        });
        let action = match dice.0.usize(..5) {
            0 | 2 if has_outage => Action::Approve { within: 12.0 },
            1 => Action::Drain {
                region: dice.one_of(&[1 - away, 1 - away, away]),
                lasts: dice.between(2.0..10.0),
                expires: dice.chance(0.4),
            },
            _ => Action::Move {
                to: dice.one_of(&[None, Some(1 - away), Some(away), Some(away), Some(away)]),
                force: dice.chance(0.25),
            },
        };
        let via = dice.0.usize(..self.replicas);
        let order = Order { at, via, action };
        self.orders.push(order);
        order.end()
    }

    /// Adds a failover of the database at the time `at`, or a switchover that an operator announces.
    /// Returns its end.
    fn draw_promotion(&mut self, dice: &mut Dice, at: f64) -> f64 {
        let from = self.promotions.last().map(|last| last.to);
        let to = 1 - from.or(self.primary).unwrap_or(0);
        let is_planned = dice.chance(0.4);
        if is_planned {
            let action = Action::Move {
                to: Some(to),
                force: false,
            };
            let via = dice.0.usize(..self.replicas);
            self.orders.push(Order { at, via, action });
        }
        let promotion = Promotion {
            at: at + 2.0 * f64::from(is_planned),
            gap: dice.magnitude(0.2..8.0),
            to,
            relapse: dice.sometimes(0.4, 1.0..6.0),
        };
        self.promotions.push(promotion);
        promotion.relapses().end
    }

    fn draw_backend_fault(&mut self, dice: &mut Dice) {
        let partial = |scope, symptom, urls| {
            Fault::Partial(Partial {
                scope,
                symptom,
                share: 1.0,
                urls,
                writes: false,
            })
        };
        let lasts = dice.between(8.0..30.0);
        let may_last = dice.one_of(&[lasts, f64::INFINITY]);
        let symptom = dice.one_of(&[Symptom::Errors, Symptom::Errors, Symptom::Hang]);
        let trouble = match dice.0.usize(..6) {
            0 => return,
            1 => partial(Scope::Pod, symptom, 0).lasting(may_last),
            2 => partial(Scope::Region, Symptom::Errors, 1).lasting(may_last),
            3 | 4 => partial(Scope::Region, symptom, 0).lasting(may_last),
            _ => {
                (self.regions, self.profile, self.scale) = (1, Profile::Even, 3.0);
                self.capacity = 1.5 * self.rate;
                let peak = 2.0 * self.capacity;
                Fault::Crowd { peak }.lasting(lasts)
            }
        };
        self.troubles.push(trouble.after(dice.between(0.0..10.0)));
    }

    fn draw_mishap(&mut self, dice: &mut Dice) {
        use Interruption::{Freeze, Kill, Restart};
        let (after, lasts) = (dice.between(-3.0..20.0), dice.magnitude(0.5..25.0));
        let how = dice.one_of(&[Kill, Freeze, Restart]);
        let process = |of, nth| Fault::Process(ProcessFault { of, nth, how });
        let nth = dice.0.usize(..self.replicas);
        let fault = match dice.0.usize(..11) {
            0 => {
                // Every replica has the fault, either at once or one after another.
                let gap = dice.one_of(&[0.0, 4.0]);
                let lasts = if gap > 0.0 { lasts.min(3.0) } else { lasts };
                for nth in 0..self.replicas {
                    let trouble = process(Process::Replica, nth).lasting(lasts);
                    self.add_mishap(trouble.after(after + gap * nth as f64));
                }
                return;
            }
            1 | 2 => process(Process::Replica, nth),
            3 => process(Process::Agent, dice.0.usize(..self.agents)),
            4 => Fault::Store(StoreFault::Slow {
                extra: dice.magnitude(0.02..0.25),
            }),
            5 | 6 => Fault::Store(StoreFault::Timeouts {
                share: dice.magnitude(0.03..0.7),
            }),
            7 | 8 => Fault::Store(StoreFault::Cut { nth }),
            _ => Fault::Store(StoreFault::Failover {
                loses: dice.magnitude(0.1..8.0),
            }),
        };
        self.add_mishap(fault.lasting(lasts).after(after));
    }

    /// Adds a fault, unless its process already has one at that time.
    fn add_mishap(&mut self, trouble: Trouble) {
        if let Fault::Process(fault) = trouble.fault {
            let start = self.start_of(&trouble);
            let earlier = self.interruptions(fault.of, fault.nth);
            let mut earlier = earlier.iter().map(|(during, _)| during);
            if earlier.any(|other| other.start <= start + trouble.lasts && start <= other.end) {
                return;
            }
        }
        self.troubles.push(trouble);
    }
}
