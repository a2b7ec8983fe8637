//! Asks agents for prompt reports. Failures are reported at once and successes once a second,
//! and where the throttle meters, a decision needs both: waiting a second would let a dead
//! backend get two hundred requests.

use std::{
    collections::{BTreeMap, BTreeSet},
    slice,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use breaker_core::{AgentId, BackendName, PopId, breaker::StateName};
use rampmeter_api::v1;
use tokio::{sync::Notify, time::Instant};

use crate::plane::Plane;

/// Agents that were asked about a backend report on it more often for longer than
/// this, so they need not be asked again sooner.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// But so soon where a decision waits for nothing else. Thousands of answers take nearly as long.
const AGAIN_SOON: Duration = Duration::from_millis(250);

/// So many agents are asked at once.
const FEW: usize = 300;

/// Of more, first so many of each POP, and one of so many others: a quarter shows whether a backend
/// still serves, and thousands of answers would keep the decision waiting.
const FIRST: (usize, usize) = (4, 3);

/// When the others are asked, if the backend has not opened: the throttle needs all.
const OTHERS_AFTER: Duration = Duration::from_millis(150);

/// Asks about backends that refuse requests, so that the throttle knows what they serve. Of many
/// agents none is asked at once: the answers would be too early to show that a backend is down, and
/// would delay those that do.
pub(super) fn for_throttle(plane: &Arc<Plane>, backends: &[BackendName]) {
    for name in plane.asked.due(backends) {
        if plane.figures.count_users(&name) <= FEW {
            for_verdict(plane, &name);
            continue;
        }
        ask_later(plane, name, |plane, name| {
            let is_due = plane.asked.is_due_soon(name);
            if is_due {
                plane.figures.users(name)
            } else {
                Vec::new()
            }
        });
    }
}

/// Asks about a backend that would open if nobody has been served since the last reports.
pub(crate) fn for_verdict(plane: &Arc<Plane>, name: &BackendName) {
    if !plane.asked.is_due_soon(name) {
        return;
    }
    let (first, others) = in_turns(plane.figures.users(name), |(_, pop)| pop);
    ask(plane, name, &first);
    if !others.is_empty() {
        ask_later(plane, name.clone(), |_, _| others);
    }
}

fn ask(plane: &Plane, name: &BackendName, users: &[(AgentId, PopId)]) {
    for session in users.iter().filter_map(|(id, _)| plane.agents.get(id)) {
        session.asking.put(slice::from_ref(name));
    }
}

/// Asks after [`OTHERS_AFTER`], unless the backend has opened by then.
fn ask_later(
    plane: &Arc<Plane>,
    name: BackendName,
    users: impl FnOnce(&Plane, &BackendName) -> Vec<(AgentId, PopId)> + Send + 'static,
) {
    let plane = plane.clone();
    tokio::spawn(async move {
        tokio::time::sleep(OTHERS_AFTER).await;
        let seen = plane.board.get(&name);
        if seen.is_none_or(|seen| seen.breaker.fleet.state() == StateName::Closed) {
            ask(&plane, &name, &users(&plane, &name));
        }
    });
}

/// Those to ask first, and the others.
fn in_turns<User>(users: Vec<User>, pop: impl Fn(&User) -> &PopId) -> (Vec<User>, Vec<User>) {
    if users.len() <= FEW {
        return (users, Vec::new());
    }
    let mut of_pop = BTreeMap::<PopId, usize>::new();
    users.into_iter().partition(|user| {
        let number = of_pop.entry(pop(user).clone()).or_default();
        *number += 1;
        *number <= FIRST.0 || *number % FIRST.1 == 1
    })
}

/// When this replica last asked about each backend.
#[derive(Debug, Default)]
pub struct Asked {
    for_throttle: Times,
    at_all: Times,
}

impl Asked {
    /// Returns those of `backends` that agents should be asked about now.
    pub fn due(&self, backends: &[BackendName]) -> Vec<BackendName> {
        let is_due = |name: &&BackendName| self.for_throttle.take(name, AGAIN_AFTER);
        backends.iter().filter(is_due).cloned().collect()
    }

    fn is_due_soon(&self, name: &BackendName) -> bool {
        self.at_all.take(name, AGAIN_SOON)
    }
}

#[derive(Debug, Default)]
struct Times(Mutex<BTreeMap<BackendName, Instant>>);

impl Times {
    /// Whether a backend was not asked about within `again`. If so, it is now.
    fn take(&self, name: &BackendName, again: Duration) -> bool {
        let mut asked = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let now = Instant::now();
        asked.retain(|_, at| now.duration_since(*at) < again);
        let is_due = !asked.contains_key(name);
        if is_due {
            asked.insert(name.clone(), now);
        }
        is_due
    }
}

/// Backends to ask one agent about, until its stream has room.
#[derive(Debug, Default)]
pub struct Slot {
    waiting: Mutex<BTreeSet<BackendName>>,
    filled: Notify,
}

impl Slot {
    /// Asks about these backends, too.
    pub fn put(&self, backends: &[BackendName]) {
        self.lock().extend(backends.iter().cloned());
        self.filled.notify_one();
    }

    /// Waits until there is something to ask. Cancel safe.
    pub async fn filled(&self) {
        self.filled.notified().await;
    }

    /// Takes what is to be asked; `None` if nothing is.
    pub fn take(&self) -> Option<v1::ReportNow> {
        let waiting = std::mem::take(&mut *self.lock());
        let names = waiting.iter().map(|name| name.as_str().to_owned());
        let backends: Vec<_> = names.collect();
        (!backends.is_empty()).then_some(v1::ReportNow { backends })
    }

    fn lock(&self) -> MutexGuard<'_, BTreeSet<BackendName>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn of_many_agents_a_third_of_each_pop_is_asked_first() {
        let pops = ["fra", "iad"].map(|name| PopId::new(name).expect("a name"));
        let asked = |agents: usize| {
            let users = (0..agents).map(|agent| pops[usize::from(agent % 5 == 0)].clone());
            let (first, others) = in_turns(users.collect(), |pop| pop);
            let of = |pop| first.iter().filter(|of| *of == pop).count();
            (of(&pops[0]), of(&pops[1]), others.len())
        };
        assert_eq!(asked(300), (240, 60, 0));
        assert_eq!(asked(600), (162, 42, 396));
    }

    #[tokio::test(start_paused = true)]
    async fn a_backend_is_asked_about_again_after_its_time() {
        let asked = Asked::default();
        let names = ["pay/east", "pay/west"].map(|name| BackendName::parse(name).expect("a name"));
        assert_eq!(asked.due(&names[..1]), names[..1]);
        assert_eq!(asked.due(&names), names[1..]);
        assert!(
            asked.is_due_soon(&names[0]),
            "a verdict does not wait for that"
        );
        assert!(!asked.is_due_soon(&names[0]));
        tokio::time::advance(AGAIN_SOON).await;
        assert!(asked.is_due_soon(&names[0]) && asked.due(&names).is_empty());
        tokio::time::advance(AGAIN_AFTER).await;
        assert_eq!(asked.due(&names), names);
    }
}
