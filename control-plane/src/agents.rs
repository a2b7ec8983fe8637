//! Agents that are connected to this replica, or were recently.

pub mod accept;
pub mod adoption;
pub(crate) mod hosts;
pub mod stream;
pub mod table;
pub mod wire;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use breaker_core::{AgentId, BackendName, PopId, Timestamp};
use fleet_config::Kind;
use rampmeter_api::{convert::duration, v1};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};

use crate::{
    agents::stream::asking, decide::probes::Assignment, quota, store::AgentPresence, usage,
};

/// An agent without a message for this long is lost: five heartbeats.
pub const SILENCE: Duration = Duration::from_secs(5);

/// How long a lost agent counts as known.
pub const KNOWN_FOR: Duration = Duration::from_secs(60);

/// How long a lost agent is still listed after that.
const LOST_FOR: Duration = Duration::from_secs(24 * 3600);
/// Most lost agents that are listed: the latest.
const LOST_SHOWN: usize = 100;

/// Most grants that wait for one stream. A lease without room expires and is granted elsewhere.
pub const GRANTS_WAITING: usize = 64;

/// All agents of this replica.
#[derive(Debug, Default)]
pub struct Agents {
    inner: Mutex<BTreeMap<AgentId, Arc<Session>>>,
    next: AtomicU64,
    /// An agent joined, or its stream ended.
    pub moved: Notify,
}

/// One agent's stream.
#[derive(Debug)]
pub struct Session {
    /// Unique in this process.
    pub number: u64,
    /// Its identity, from the hello.
    pub who: Identity,
    /// What it is, by its version.
    pub(crate) kind: Kind,
    /// Since when, by the store's clock.
    pub connected: Timestamp,
    /// Time of its last message, in milliseconds of the store's clock.
    last_message: AtomicU64,
    gone: AtomicBool,
    /// Its stream ended because of silence.
    lost: AtomicBool,
    /// An event reports its loss.
    missed: AtomicBool,
    reported: Mutex<Told>,
    /// The heartbeat that it has not answered yet, and when it was sent.
    pinged: Mutex<Option<(u64, Instant)>>,
    /// The round trip that is due to distance, in microseconds.
    round_trip_us: AtomicU64,
    /// Trials on their way to it.
    pub grants: mpsc::Sender<Grant>,
    /// Its health checks; `None` before the first assignment.
    pub probes: watch::Sender<Option<Arc<Assignment>>>,
    /// Quotas on their way to it.
    pub quotas: quota::Slot,
    /// Allowances on their way to it.
    pub(crate) allowances: usage::Outbox,
    /// Backends to ask it about.
    pub asking: asking::Slot,
    /// Why its stream must end; empty while it need not.
    pub dismissed: watch::Sender<String>,
}

/// A trial lease on its way to its agent.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// Which backend to try.
    pub backend: BackendName,
    /// The lease's id.
    pub lease: String,
    /// When it is lost, by the store's clock.
    pub expires: Timestamp,
}

impl Grant {
    /// The message to send at `now`; `None` if it has expired meanwhile and may be granted
    /// elsewhere.
    pub fn wire(&self, now: Timestamp) -> Option<v1::TrialGrant> {
        let left = self.expires.since(now);
        (!left.is_zero()).then(|| v1::TrialGrant {
            backend: self.backend.as_str().to_owned(),
            lease_id: self.lease.clone(),
            expires_in: Some(duration(left)),
        })
    }
}

/// An agent's checked description of itself, from its hello.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// Its id.
    pub agent: AgentId,
    /// Unique for each start of its process.
    pub instance: String,
    /// Its POP.
    pub pop: PopId,
    /// Version of its software.
    pub version: String,
    /// Where it serves.
    pub address: String,
}

/// What an agent has reported on its stream.
#[derive(Debug, Clone, Default)]
pub struct Told {
    /// Round trip of the last heartbeat.
    pub round_trip: Duration,
    /// Sequence of the newest decisions sent to it.
    pub sent: u64,
    /// Sequence of the newest decisions it applied.
    pub acknowledged: u64,
    /// Since when some were not acknowledged.
    pub behind: Option<Instant>,
    /// How long it may take for that.
    pub acknowledges_within: Duration,
    /// The configuration it runs on.
    pub config_revision: u64,
    /// Why it did not apply a newer one.
    pub config_error: String,
}

impl Told {
    /// Decisions up to this sequence are on their way to it.
    pub fn send(&mut self, sequence: u64) {
        self.sent = sequence;
        if sequence > self.acknowledged {
            self.behind.get_or_insert_with(Instant::now);
        }
    }

    /// It applied them up to this sequence.
    pub fn acknowledge(&mut self, sequence: u64) {
        self.acknowledged = sequence.min(self.sent);
        let is_behind = self.acknowledged < self.sent;
        // The others were sent later.
        self.behind = is_behind.then(Instant::now);
    }

    /// Whether it has acknowledged all decisions, or still has time for the last ones.
    fn is_in_sync(&self) -> bool {
        let has_time =
            |since: Instant| since.elapsed() < 2 * (self.acknowledges_within + self.round_trip);
        let first = self.acknowledged > 0;
        first && (self.acknowledged >= self.sent || self.behind.is_some_and(has_time))
    }
}

/// Another process uses the id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Duplicate {
    /// Where the other one is.
    pub address: String,
    /// Its process.
    pub instance: String,
}

impl Agents {
    /// Registers an agent. Replaces a stream of the same instance and a silent one; a live
    /// stream of another instance keeps the id.
    pub fn join(
        &self,
        who: Identity,
        reported: Told,
        now: Timestamp,
    ) -> Result<(Arc<Session>, mpsc::Receiver<Grant>), Duplicate> {
        let mut agents = self.lock();
        if let Some(old) = agents.get(&who.agent) {
            if old.is_alive(now) && old.who.instance != who.instance {
                return Err(old.who.duplicate());
            }
            old.dismiss("replaced by a newer stream of the same agent");
        }
        let (grants, granted) = mpsc::channel(GRANTS_WAITING);
        let session = Arc::new(Session {
            number: self.next.fetch_add(1, Ordering::Relaxed),
            kind: Kind::of(&who.version),
            connected: now,
            last_message: AtomicU64::new(now.as_millis()),
            gone: AtomicBool::new(false),
            lost: AtomicBool::new(false),
            missed: AtomicBool::new(false),
            reported: Mutex::new(reported),
            pinged: Mutex::default(),
            round_trip_us: AtomicU64::new(0),
            grants,
            probes: watch::Sender::new(None),
            quotas: quota::Slot::default(),
            allowances: usage::Outbox::default(),
            asking: asking::Slot::default(),
            dismissed: watch::Sender::new(String::new()),
            who,
        });
        agents.insert(session.who.agent.clone(), session.clone());
        self.moved.notify_one();
        Ok((session, granted))
    }

    /// Removes a stream. After a goodbye, the agent is no longer known.
    pub fn leave(&self, session: &Session, goodbye: bool) {
        let mut agents = self.lock();
        session.gone.store(true, Ordering::Relaxed);
        let current = agents.get(&session.who.agent);
        if goodbye && current.is_some_and(|s| s.number == session.number) {
            agents.remove(&session.who.agent);
        }
        self.moved.notify_one();
    }

    /// A connected agent.
    pub fn get(&self, agent: &AgentId) -> Option<Arc<Session>> {
        let agents = self.lock();
        agents.get(agent).filter(|s| !s.is_gone()).cloned()
    }

    /// How many are connected, or were lately.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// Connected agents.
    pub fn connected(&self) -> Vec<Arc<Session>> {
        let agents = self.lock();
        agents.values().filter(|s| !s.is_gone()).cloned().collect()
    }

    /// Agents that may still use their last grants: connected ones, and known ones lost by
    /// silence, which may be alive behind a broken path.
    pub fn may_send(&self, now: Timestamp) -> Vec<Arc<Session>> {
        let agents = self.lock();
        let lost = |s: &Session| s.lost.load(Ordering::Relaxed) && now.since(s.heard()) < KNOWN_FOR;
        let may_send = agents.values().filter(|s| !s.is_gone() || lost(s));
        may_send.cloned().collect()
    }

    /// The agents that this replica reports to the others, lost ones included.
    pub fn presence(&self, now: Timestamp) -> Vec<AgentPresence> {
        let mut agents = self.lock();
        let lost = agents.values().filter(|s| s.is_gone()).map(|s| s.heard());
        let mut lost: Vec<_> = lost.filter(|at| now.since(*at) < LOST_FOR).collect();
        lost.sort_unstable_by(|a, b| b.cmp(a));
        lost.truncate(LOST_SHOWN);
        let oldest = lost.last().copied().unwrap_or(now);
        let is_shown = |at| now.since(at) < KNOWN_FOR || at >= oldest;
        agents.retain(|_, s| !s.is_gone() || is_shown(s.heard()));
        agents.values().map(|s| s.presence()).collect()
    }

    /// Forgets lost agents that are connected to another replica.
    pub fn forget_moved(&self, elsewhere: impl Fn(&AgentId) -> bool) {
        let mut agents = self.lock();
        agents.retain(|agent, session| !session.is_gone() || !elsewhere(agent));
    }

    /// Lost agents that did not come back at once; each is returned once.
    pub fn newly_lost(&self, now: Timestamp) -> Vec<AgentPresence> {
        let agents = self.lock();
        let lost = agents.values().filter(|s| {
            let is_lost = s.is_gone() && now.since(s.heard()) >= SILENCE;
            is_lost && !s.missed.swap(true, Ordering::Relaxed)
        });
        lost.map(|s| s.presence()).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<AgentId, Arc<Session>>> {
        self.inner.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The round trip that is due to distance, after two measurements in a row. Waiting in a queue only adds to it,
/// and differs each time. So it falls at once, and rises only when both agree.
fn distance(known: Duration, before: Duration, latest: Duration) -> Duration {
    let shorter = before.min(latest);
    if before.abs_diff(latest) <= shorter / 8 + Duration::from_millis(3) {
        shorter
    } else {
        known.min(latest)
    }
}

impl Session {
    /// Notes that a message arrived.
    pub fn hear(&self, now: Timestamp) {
        self.last_message.store(now.as_millis(), Ordering::Relaxed);
    }

    /// When its last message arrived.
    pub fn heard(&self) -> Timestamp {
        Timestamp::from_millis(self.last_message.load(Ordering::Relaxed))
    }

    /// It sent nothing for as long as `limit`, or its stream has ended.
    pub fn is_silent(&self, now: Timestamp, limit: Duration) -> bool {
        self.is_gone() || now.since(self.heard()) >= limit
    }

    /// Its stream ends because it fell silent.
    pub fn lose(&self) {
        self.lost.store(true, Ordering::Relaxed);
    }

    /// Its stream has ended.
    pub fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Ends its stream with a reason.
    pub fn dismiss(&self, reason: &str) {
        self.dismissed.send_replace(reason.to_owned());
    }

    /// What it has reported.
    pub fn told(&self) -> MutexGuard<'_, Told> {
        self.reported.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A heartbeat with this number goes out.
    pub fn ping(&self, nonce: u64) {
        *self.pinged.lock().unwrap_or_else(PoisonError::into_inner) = Some((nonce, Instant::now()));
    }

    /// A heartbeat came in: `true` if it answers ours.
    pub fn pong(&self, nonce: u64) -> bool {
        let mut pinged = self.pinged.lock().unwrap_or_else(PoisonError::into_inner);
        let Some((_, at)) = pinged.take_if(|(sent, _)| *sent == nonce) else {
            return false;
        };
        let took = at.elapsed();
        let before = std::mem::replace(&mut self.told().round_trip, took);
        let distance = distance(self.round_trip(), before, took);
        self.round_trip_us
            .store(distance.as_micros() as u64, Ordering::Relaxed);
        true
    }

    /// The round trip by which its reports are dated.
    pub(crate) fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    fn is_alive(&self, now: Timestamp) -> bool {
        !self.is_gone() && now.since(self.heard()) < SILENCE
    }

    fn presence(&self) -> AgentPresence {
        let reported = self.told().clone();
        AgentPresence {
            agent: self.who.agent.clone(),
            // See `peers::is_connected`.
            instance: if self.is_gone() {
                String::new()
            } else {
                self.who.instance.clone()
            },
            pop: self.who.pop.clone(),
            version: self.who.version.clone(),
            address: self.who.address.clone(),
            connected: self.connected,
            heard: self.heard(),
            round_trip: reported.round_trip,
            in_sync: !self.is_gone() && reported.is_in_sync(),
            config_revision: reported.config_revision,
            config_error: reported.config_error,
        }
    }
}

impl Identity {
    fn duplicate(&self) -> Duplicate {
        Duplicate {
            address: self.address.clone(),
            instance: self.instance.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_agent_is_out_of_sync_once_its_time_to_acknowledge_is_over() {
        let mut told = Told {
            acknowledges_within: Duration::from_secs(1),
            ..Told::default()
        };
        told.send(5);
        assert!(!told.is_in_sync(), "it has applied nothing yet");
        told.acknowledge(5);
        assert!(told.is_in_sync());
        told.send(6);
        assert!(told.is_in_sync());
        tokio::time::advance(Duration::from_secs(2)).await;
        told.send(7);
        assert!(!told.is_in_sync());
        told.acknowledge(6);
        assert!(told.is_in_sync());
    }

    #[test]
    fn a_grant_that_waited_has_less_time_left_and_none_after_its_end() {
        let grant = Grant {
            backend: BackendName::parse("pay/us-east").expect("a valid name"),
            lease: "one".to_owned(),
            expires: Timestamp::from_millis(5_000),
        };
        let left = |now| grant.wire(Timestamp::from_millis(now));
        let in_time = left(4_250).and_then(|grant| grant.expires_in);
        assert_eq!(in_time, Some(duration(Duration::from_millis(750))));
        assert_eq!(left(5_000), None);
        assert_eq!(left(6_000), None);
    }

    #[test]
    fn a_round_trip_counts_as_distance_once_the_next_confirms_it() {
        let after = |samples: &[u64]| {
            let (mut known, mut before) = (Duration::ZERO, Duration::ZERO);
            for latest in samples.iter().copied().map(Duration::from_millis) {
                (known, before) = (distance(known, before, latest), latest);
            }
            known.as_millis()
        };
        assert_eq!(after(&[390, 250]), 0);
        assert_eq!(after(&[104, 100, 900]), 100);
        assert_eq!(after(&[100, 100, 200, 210]), 200);
        assert_eq!(after(&[200, 200, 20]), 20);
    }
}
