//! Limits how fast agents are let in, so that a restart is not a storm.

use std::{
    collections::HashMap,
    sync::{Mutex, PoisonError},
    time::Duration,
};

use breaker_core::AgentId;
use tokio::time::Instant;
use tonic::Status;

use crate::{clock::jitter, status};

/// Hellos let in a second where there are no backends.
const HELLOS_PER_SECOND: f64 = 1000.0;

/// So many backends make a hello twice as dear: each is in it, and in the snapshot.
const BACKENDS: f64 = 3000.0;

/// Hellos let in at once.
const BURST: u32 = 200;

/// An agent may come back so much before its time.
const EARLY: Duration = Duration::from_millis(100);

/// An agent whose place is this near waits for it on its stream. That saves both sides a connection,
/// and agents wait three seconds for an answer.
const HELD: Duration = Duration::from_secs(1);

/// How often this process measures how late it is.
const MEASURED: Duration = Duration::from_millis(50);

/// Tasks that wait longer than this for their turn show that there is too much to do: fewer agents
/// are let in. After the longer time, none is until that is over.
const LATE: Duration = Duration::from_millis(50);
const VERY_LATE: Duration = Duration::from_millis(500);

/// The most by which hellos are slowed down.
const SLOWEST: f64 = 50.0;

/// The last place is so far ahead. An agent that finds none comes back within this time: names that
/// somebody makes up cannot keep others away for longer.
const LAST: Duration = Duration::from_secs(60);

/// The same while this process is late. Places are far apart then, and would stay so after that.
const LAST_WHILE_LATE: Duration = Duration::from_secs(10);

/// Places kept for agents that were told to come back: more than one replica serves.
const PLACES: usize = 20_000;

/// Lets agents in one after the other. One that comes too soon is told when to come back, and then
/// its place is free: a fleet that lost its control plane needs two attempts each.
#[derive(Debug)]
pub struct HelloLimit(Mutex<Places>);

#[derive(Debug)]
struct Places {
    /// The first that is free.
    next: Instant,
    taken: HashMap<AgentId, Instant>,
    /// How much further apart hellos are than they should be, because this process is late.
    slower: f64,
    late: Duration,
}

impl Default for HelloLimit {
    fn default() -> Self {
        Self(Mutex::new(Places::from(Instant::now())))
    }
}

impl HelloLimit {
    /// Lets in fewer agents while this process has too much to do. Never returns.
    pub async fn follow_load(&self) {
        loop {
            let due = Instant::now() + MEASURED;
            tokio::time::sleep_until(due).await;
            let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            places.follow(due.elapsed());
        }
    }

    /// How long the agent has to wait on its stream.
    pub(super) fn admit(&self, agent: &AgentId, backends: usize) -> Result<Duration, Status> {
        let each = (1.0 + backends as f64 / BACKENDS) / HELLOS_PER_SECOND;
        let each = Duration::from_secs_f64(each);
        let mut places = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        match places.wait(agent, each, Instant::now()) {
            None => Ok(Duration::ZERO),
            Some(wait) if wait <= HELD && places.late <= VERY_LATE => {
                places.taken.remove(agent);
                Ok(wait)
            }
            Some(wait) => Err(status::try_later(
                "too many agents connect at once".to_owned(),
                wait,
            )),
        }
    }
}

impl Places {
    /// All places are free.
    fn from(now: Instant) -> Self {
        Self {
            next: now.checked_sub(Duration::from_mins(1)).unwrap_or(now),
            taken: HashMap::new(),
            slower: 1.0,
            late: Duration::ZERO,
        }
    }

    /// This process was so late.
    fn follow(&mut self, late: Duration) {
        self.late = late;
        let factor = if late > LATE { 1.5 } else { 0.9 };
        self.slower = (self.slower * factor).clamp(1.0, SLOWEST);
    }

    /// How long an agent has to wait for its place; `None`: it is let in. Hellos are `each` apart.
    fn wait(&mut self, agent: &AgentId, each: Duration, now: Instant) -> Option<Duration> {
        let each = each.mul_f64(self.slower);
        let overloaded = self.late > VERY_LATE;
        match self.taken.remove(agent) {
            Some(place) if place > now + EARLY => {
                self.taken.insert(agent.clone(), place);
                return Some(place - now);
            }
            Some(_) if !overloaded => return None,
            Some(_) | None => {}
        }
        let burst = now.checked_sub(each * BURST).unwrap_or(now);
        let place = match overloaded {
            true => self.next.max(now + self.late),
            false => self.next.max(burst),
        };
        let last = LAST.div_f64(self.slower).max(LAST_WHILE_LATE);
        if place > now + last {
            return Some(last.mul_f64(0.5 + jitter() / 2.0));
        }
        self.next = place + each;
        if place <= now {
            return None;
        }
        if self.taken.len() >= PLACES {
            // Those that did not come back went elsewhere.
            self.taken.retain(|_, place| *place > now);
        }
        if self.taken.len() < PLACES {
            self.taken.insert(agent.clone(), place);
        }
        Some(place - now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn agents_that_come_all_at_once_need_two_attempts_each() {
        let start = Instant::now();
        let mut places = Places::from(start);
        let each = Duration::from_millis(2);
        let mut waits = Vec::new();
        for number in 0..3000 {
            let agent = AgentId::new(&format!("a{number}")).expect("a name");
            waits.extend(places.wait(&agent, each, start).map(|wait| (agent, wait)));
        }
        assert_eq!(waits.len(), 3000 - 1 - BURST as usize);
        let last = waits.iter().map(|(_, wait)| *wait).max();
        assert_eq!(last, Some(each * (3000 - 1 - BURST)));
        for (agent, wait) in waits {
            assert_eq!(places.wait(&agent, each, start + wait), None);
        }
        assert!(places.taken.is_empty());
    }

    #[test]
    fn one_that_does_not_wait_keeps_its_place() {
        let start = Instant::now();
        let mut places = Places::from(start);
        places.next = start + Duration::from_secs(5);
        let agent = AgentId::new("a").expect("a name");
        let each = Duration::from_millis(2);
        assert_eq!(
            places.wait(&agent, each, start),
            Some(Duration::from_secs(5))
        );
        let second = Duration::from_secs(1);
        assert_eq!(
            places.wait(&agent, each, start + second),
            Some(Duration::from_secs(4))
        );
        assert_eq!(places.wait(&agent, each, start + 5 * second), None);
    }

    #[test]
    fn a_control_plane_that_has_too_much_to_do_lets_in_fewer_and_then_none() {
        let start = Instant::now();
        let mut places = Places::from(start);
        let each = Duration::from_millis(2);
        let agent = |name| AgentId::new(name).expect("a name");
        assert_eq!(places.wait(&agent("a"), each, start), None);
        for _ in 0..20 {
            places.follow(Duration::from_millis(100));
        }
        let before = places.next;
        assert_eq!(places.wait(&agent("b"), each, start), None);
        assert_eq!(places.next - before, 50 * each);
        places.follow(Duration::from_secs(2));
        let wait = places
            .wait(&agent("c"), each, start)
            .expect("it has to wait");
        assert!(wait >= Duration::from_secs(2), "{wait:?}");
        // At its place it is still so, and then not any more.
        let later = start + wait;
        let wait = places
            .wait(&agent("c"), each, later)
            .expect("it has to wait again");
        places.follow(Duration::ZERO);
        assert_eq!(places.wait(&agent("c"), each, later + wait), None);
    }
}
