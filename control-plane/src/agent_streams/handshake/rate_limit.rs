//! Limits the rate at which agents are admitted, so that the reconnections after a restart do not
//! overload the control plane.

use std::{collections::HashMap, time::Duration};

use fleet_rules::AgentId;
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use crate::{grpc_errors, state::clock::jitter};

/// The base rate at which connecting agents are admitted, per second. The actual rate falls as the
/// number of configured backends grows.
const HELLOS_PER_SECOND: f64 = 1000.0;

/// The number of configured backends at which connecting agents are admitted at half the base rate.
/// More backends make admitting an agent more expensive, because each backend appears in the
/// agent's `Hello` and in the full set of decisions sent back.
const BACKENDS: f64 = 3000.0;

/// The number of agents that can be admitted in one burst.
const BURST: u32 = 200;

/// An agent that was told to reconnect at a reserved time is still admitted if it arrives this much
/// too early.
const EARLY: Duration = Duration::from_millis(100);

/// The longest time that a connecting agent is kept waiting for admission on its open stream. If
/// the wait would be longer, the agent is told to reconnect later. A short wait saves both sides a
/// new connection, and is safe because agents allow three seconds for a response.
const HELD: Duration = Duration::from_secs(1);

/// The interval at which this process measures its scheduling delay (how late a timer fires), in
/// order to detect that it is overloaded.
const MEASURED: Duration = Duration::from_millis(50);

/// The scheduling delays that indicate overload. Above `LATE`, agents are admitted more slowly.
/// Above `VERY_LATE`, none are admitted until the delay falls.
const LATE: Duration = Duration::from_millis(50);
const VERY_LATE: Duration = Duration::from_millis(500);

/// The maximum factor by which the admission of connecting agents is slowed while this process is
/// overloaded.
const SLOWEST: f64 = 50.0;

/// How far into the future an admission time can be reserved for a connecting agent. An agent that
/// gets no reservation is told to retry within this time. A flood of made-up agent names therefore
/// cannot lock out real agents for longer than this.
const LAST: Duration = Duration::from_secs(60);

/// How far into the future an admission time can be reserved for a connecting agent while this
/// process is overloaded. The limit is shorter than normal because reservations made under overload
/// are far apart, and would keep admission slow after the overload has ended.
const LAST_WHILE_LATE: Duration = Duration::from_secs(10);

/// The maximum number of reserved admission times that are remembered for agents that were told to
/// reconnect later. The limit exceeds the number of agents that one replica serves.
const MAX_WAITING: usize = 20_000;

/// A rate limiter for agent connections. An agent that arrives too early gets a reserved time at
/// which to retry, so each agent needs only two attempts after a control plane restart.
#[derive(Debug)]
pub(crate) struct HelloLimit(Mutex<AdmissionSlots>);

#[derive(Debug)]
struct AdmissionSlots {
    /// The earliest time at which a connecting agent can be admitted, because earlier times are
    /// used or reserved for other agents.
    next: Instant,
    taken: HashMap<AgentId, Instant>,
    /// The factor by which admissions are currently slowed because this process is overloaded.
    slower: f64,
    /// The shorter of the last two scheduling delays, and the last one.
    late: Duration,
    last_late: Duration,
}

impl Default for HelloLimit {
    fn default() -> Self {
        Self(Mutex::new(AdmissionSlots::from(Instant::now())))
    }
}

impl HelloLimit {
    /// Periodically measures how late this process's timers fire, and slows the admission of
    /// connecting agents while that delay indicates overload. Never returns.
    pub(crate) async fn follow_load(&self) {
        loop {
            let due = Instant::now() + MEASURED;
            tokio::time::sleep_until(due).await;
            let mut turns = self.0.lock();
            turns.follow(due.elapsed());
        }
    }

    /// Applies the connection rate limit to an agent. Returns how long the agent must wait on its
    /// open stream before it is admitted, or an error that tells the agent when to reconnect.
    pub(super) fn admit(&self, agent: &AgentId, backends: usize) -> Result<Duration, Status> {
        let each = (1.0 + backends as f64 / BACKENDS) / HELLOS_PER_SECOND;
        let each = Duration::from_secs_f64(each);
        let mut turns = self.0.lock();
        match turns.wait(agent, each, Instant::now()) {
            None => Ok(Duration::ZERO),
            Some(wait) if wait <= HELD && turns.late <= VERY_LATE => {
                turns.taken.remove(agent);
                Ok(wait)
            }
            Some(wait) => Err(grpc_errors::try_later(
                "too many agents are connecting at once".to_owned(),
                wait,
            )),
        }
    }
}

impl AdmissionSlots {
    /// Creates an empty schedule for admitting agents, which allows a full burst of agents to
    /// connect immediately.
    fn from(now: Instant) -> Self {
        Self {
            next: now.checked_sub(Duration::from_mins(1)).unwrap_or(now),
            taken: HashMap::new(),
            slower: 1.0,
            late: Duration::ZERO,
            last_late: Duration::ZERO,
        }
    }

    /// Adjusts the rate at which connecting agents are admitted. The rate falls if the measured
    /// scheduling delay `late` shows that this process is overloaded, and recovers if not. Only a
    /// repeated delay shows that, because a single one may be a pause of the whole process.
    fn follow(&mut self, late: Duration) {
        self.late = late.min(std::mem::replace(&mut self.last_late, late));
        let factor = if self.late > LATE { 1.5 } else { 0.9 };
        self.slower = (self.slower * factor).clamp(1.0, SLOWEST);
    }

    /// Returns how long `agent` must wait for its turn, or `None` if it is admitted now. `each` is
    /// the normal interval between admissions.
    fn wait(&mut self, agent: &AgentId, each: Duration, now: Instant) -> Option<Duration> {
        let each = each.mul_f64(self.slower);
        let overloaded = self.late > VERY_LATE;
        match self.taken.remove(agent) {
            Some(turn_of) if turn_of > now + EARLY => {
                self.taken.insert(agent.clone(), turn_of);
                return Some(turn_of - now);
            }
            Some(_) if !overloaded => return None,
            Some(_) | None => {}
        }
        let burst = now.checked_sub(each * BURST).unwrap_or(now);
        let turn_of = if overloaded {
            self.next.max(now + self.late)
        } else {
            self.next.max(burst)
        };
        let last = LAST.div_f64(self.slower).max(LAST_WHILE_LATE);
        if turn_of > now + last {
            return Some(last.mul_f64(0.5 + jitter() / 2.0));
        }
        self.next = turn_of + each;
        if turn_of <= now {
            return None;
        }
        if self.taken.len() >= MAX_WAITING {
            // The table of reserved admission times is full. Drop the reservations that have
            // passed, because their agents have presumably connected to another replica.
            self.taken.retain(|_, turn_of| *turn_of > now);
        }
        if self.taken.len() < MAX_WAITING {
            self.taken.insert(agent.clone(), turn_of);
        }
        Some(turn_of - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_that_come_all_at_once_need_two_attempts_each() {
        let start = Instant::now();
        let mut turns = AdmissionSlots::from(start);
        let each = Duration::from_millis(2);
        let mut waits = Vec::new();
        for number in 0..3000 {
            let agent = AgentId::new(&format!("a{number}")).expect("a name");
            waits.extend(turns.wait(&agent, each, start).map(|wait| (agent, wait)));
        }
        assert_eq!(waits.len(), 3000 - 1 - BURST as usize);
        let last = waits.iter().map(|(_, wait)| *wait).max();
        assert_eq!(last, Some(each * (3000 - 1 - BURST)));
        for (agent, wait) in waits {
            assert_eq!(turns.wait(&agent, each, start + wait), None);
        }
        assert!(turns.taken.is_empty());
    }

    #[test]
    fn one_that_does_not_wait_keeps_its_place() {
        let start = Instant::now();
        let mut turns = AdmissionSlots::from(start);
        turns.next = start + Duration::from_secs(5);
        let agent = AgentId::new("a").expect("a name");
        let each = Duration::from_millis(2);
        assert_eq!(
            turns.wait(&agent, each, start),
            Some(Duration::from_secs(5))
        );
        let second = Duration::from_secs(1);
        assert_eq!(
            turns.wait(&agent, each, start + second),
            Some(Duration::from_secs(4))
        );
        assert_eq!(turns.wait(&agent, each, start + 5 * second), None);
    }

    #[test]
    fn one_pause_turns_nobody_away() {
        let start = Instant::now();
        let mut turns = AdmissionSlots::from(start);
        turns.follow(Duration::from_secs(12));
        let agent = AgentId::new("a").expect("a name");
        assert_eq!(turns.wait(&agent, Duration::from_millis(2), start), None);
    }

    #[test]
    fn a_control_plane_that_has_too_much_to_do_lets_in_fewer_and_then_none() {
        let start = Instant::now();
        let mut turns = AdmissionSlots::from(start);
        let each = Duration::from_millis(2);
        let agent = |name| AgentId::new(name).expect("a name");
        assert_eq!(turns.wait(&agent("a"), each, start), None);
        for _ in 0..20 {
            turns.follow(Duration::from_millis(100));
        }
        let before = turns.next;
        assert_eq!(turns.wait(&agent("b"), each, start), None);
        assert_eq!(turns.next - before, 50 * each);
        turns.follow(Duration::from_secs(2));
        turns.follow(Duration::from_secs(2));
        let wait = turns
            .wait(&agent("c"), each, start)
            .expect("it has to wait");
        assert!(wait >= Duration::from_secs(2), "{wait:?}");
        // The process is still overloaded at the agent's reserved time, and recovers before the
        // next one.
        let later = start + wait;
        let wait = turns
            .wait(&agent("c"), each, later)
            .expect("it has to wait again");
        turns.follow(Duration::ZERO);
        assert_eq!(turns.wait(&agent("c"), each, later + wait), None);
    }
}
