//! Tracks the agents that are connected to this replica. Disconnected agents are remembered for a
//! while, because they may still be serving traffic and operators need to see them.

mod allowances;
pub(crate) mod health_checks;
pub(crate) mod quota_leases;
pub(crate) mod report_now;
pub(crate) mod stalls;

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use fleet_config::Kind;
use fleet_rules::{AgentId, BackendName, PopId, Timestamp};
use parking_lot::Mutex;
use rampmeter_api::{convert::duration, v1};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::Instant,
};

use self::health_checks::Assignment;
use crate::store::AgentPresence;

/// An agent that sends no message for this long is considered lost. The time equals five heartbeat
/// intervals.
pub(crate) const SILENCE: Duration = Duration::from_secs(5);

/// How long an agent still counts as a member of the fleet after the control plane has lost contact
/// with it.
pub(crate) const KNOWN_FOR: Duration = Duration::from_secs(60);

/// How long an agent is still listed for operators after the control plane has lost contact with
/// it.
const LOST_FOR: Duration = Duration::from_secs(24 * 3600);
/// The maximum number of lost agents that are listed. The most recently lost ones are kept.
const LOST_SHOWN: usize = 100;

/// The maximum number of trial leases (permissions to send a trial request) that can be queued for
/// one agent. If the queue is full, a new lease is not sent. That lease then expires, and another
/// agent is granted one.
pub(crate) const GRANTS_WAITING: usize = 64;

/// The connected and recently lost agents of this replica.
#[derive(Debug, Default)]
pub(crate) struct Sessions {
    stalls: stalls::Stalls,
    inner: Mutex<BTreeMap<AgentId, Arc<Session>>>,
    next: AtomicU64,
    /// Notified whenever an agent connects or its stream ends.
    pub moved: Notify,
}

/// The state of one agent's stream.
#[derive(Debug)]
pub(crate) struct Session {
    /// A session number that is unique within this process.
    pub number: u64,
    /// The agent's identity, from its `Hello` message.
    pub who: AgentIdentity,
    /// The kind of agent, derived from its version string.
    pub(crate) kind: Kind,
    /// When the agent connected, by the store's clock.
    pub connected: Timestamp,
    /// The time of the agent's last message, in milliseconds on the store's clock.
    last_message: AtomicU64,
    gone: AtomicBool,
    /// Whether the stream was closed because the agent stopped sending.
    lost: AtomicBool,
    /// Whether an event has already announced that contact with this agent was lost, so that the
    /// loss is announced only once.
    missed: AtomicBool,
    reported: std::sync::Mutex<DeliveryStatus>,
    /// The nonce and send time of the heartbeat that the agent has not responded to yet.
    pinged: Mutex<Option<(u64, Instant)>>,
    /// The estimated network round-trip time without queueing delay, in microseconds.
    round_trip_us: AtomicU64,
    /// The queue of trial leases (permissions to send a trial request to a backend) that are
    /// waiting to be sent to the agent.
    pub grants: mpsc::Sender<TrialGrant>,
    /// The health checks that the agent must run, or `None` before the first assignment.
    pub probes: watch::Sender<Option<Arc<Assignment>>>,
    /// The quota leases (the agent's time-limited shares of fleet-wide quotas) that are waiting to
    /// be sent to the agent.
    pub quotas: quota_leases::QuotaOutbox,
    /// The allowances (the agent's shares of fleet-wide limits) that are waiting to be sent.
    pub(crate) allowances: allowances::AllowanceOutbox,
    /// The backends on which the agent should report immediately. They wait here until the agent's
    /// stream can send that request.
    pub asking: report_now::ReportNowOutbox,
    /// The reason for closing the stream, or an empty string while it may stay open.
    pub dismissed: watch::Sender<String>,
}

/// A trial lease that is waiting to be sent to an agent. The lease permits the agent to send a
/// trial request, which tests whether a backend has recovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TrialGrant {
    /// The backend to send the trial request to.
    pub backend: BackendName,
    /// The ID of the trial lease, which the agent returns with the trial request's result.
    pub lease: String,
    /// When the permission to send the trial request expires, by the store's clock.
    pub expires: Timestamp,
}

impl TrialGrant {
    /// Builds the message that permits an agent to send a trial request. Returns `None` if the
    /// permission (the lease) has expired by `now`, because another agent may then be granted the
    /// trial.
    pub(crate) fn wire(&self, now: Timestamp) -> Option<v1::TrialGrant> {
        let left = self.expires.since(now);
        (!left.is_zero()).then(|| v1::TrialGrant {
            backend: self.backend.as_str().to_owned(),
            lease_id: self.lease.clone(),
            expires_in: Some(duration(left)),
        })
    }
}

/// An agent's validated description of itself, from its `Hello` message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AgentIdentity {
    /// The agent's ID.
    pub agent: AgentId,
    /// An ID that is unique for each start of the agent's process.
    pub instance: String,
    /// The POP that the agent belongs to.
    pub pop: PopId,
    /// The agent's software version.
    pub version: String,
    /// The address on which the agent serves traffic.
    pub address: String,
}

/// The decisions and configuration that an agent has been sent and has acknowledged.
#[derive(Debug, Clone, Default)]
pub(crate) struct DeliveryStatus {
    /// The round-trip time of the last heartbeat.
    pub round_trip: Duration,
    /// The sequence number of the newest decisions sent to the agent.
    pub sent: u64,
    /// The sequence number of the newest decisions that the agent has applied.
    pub acknowledged: u64,
    /// When the agent fell behind in acknowledging decisions, or `None` if it has acknowledged
    /// every decision that it was sent.
    pub behind: Option<Instant>,
    /// The time that the agent is given to acknowledge decisions.
    pub acknowledges_within: Duration,
    /// The configuration revision that the agent is running.
    pub config_revision: u64,
    /// The agent's reason for rejecting a newer configuration, or an empty string.
    pub config_error: String,
}

impl DeliveryStatus {
    /// Records that the decisions up to `sequence` were sent to the agent.
    pub(crate) fn send(&mut self, sequence: u64) {
        self.sent = sequence;
        if sequence > self.acknowledged {
            self.behind.get_or_insert_with(Instant::now);
        }
    }

    /// Records that the agent has applied the decisions up to `sequence`.
    pub(crate) fn acknowledge(&mut self, sequence: u64) {
        self.acknowledged = sequence.min(self.sent);
        let is_behind = self.acknowledged < self.sent;
        // If some decisions are still unacknowledged, restart the time that the agent has to
        // acknowledge them, because they were sent later than the ones just acknowledged.
        self.behind = is_behind.then(Instant::now);
    }

    /// Returns whether the agent has acknowledged all decisions, or still has time to acknowledge
    /// the latest ones.
    fn is_in_sync(&self) -> bool {
        let has_time =
            |since: Instant| since.elapsed() < 2 * (self.acknowledges_within + self.round_trip);
        let first = self.acknowledged > 0;
        first && (self.acknowledged >= self.sent || self.behind.is_some_and(has_time))
    }
}

/// The error for an agent ID that another process is already using.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Duplicate {
    /// The address of the process that is already connected under this agent name.
    pub address: String,
    /// The instance ID of the process that is already connected under this agent name.
    pub instance: String,
}

impl Sessions {
    /// Registers an agent's new stream. If a stream with the same agent ID exists, that old stream
    /// is replaced, provided that it has gone silent or comes from the same process. If the old
    /// stream is live and comes from another process, the new stream is rejected.
    pub(crate) fn join(
        &self,
        who: AgentIdentity,
        reported: DeliveryStatus,
        now: Timestamp,
    ) -> Result<(Arc<Session>, mpsc::Receiver<TrialGrant>), Duplicate> {
        let mut agents = self.inner.lock();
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
            reported: std::sync::Mutex::new(reported),
            pinged: Mutex::default(),
            round_trip_us: AtomicU64::new(0),
            grants,
            probes: watch::Sender::new(None),
            quotas: quota_leases::QuotaOutbox::default(),
            allowances: allowances::AllowanceOutbox::default(),
            asking: report_now::ReportNowOutbox::default(),
            dismissed: watch::Sender::new(String::new()),
            who,
        });
        agents.insert(session.who.agent.clone(), session.clone());
        self.moved.notify_one();
        Ok((session, granted))
    }

    /// Marks an agent's stream as closed. If the agent announced that it was disconnecting
    /// (`goodbye`), it is forgotten instead of being listed as lost.
    pub(crate) fn leave(&self, session: &Session, goodbye: bool) {
        let mut agents = self.inner.lock();
        session.gone.store(true, Ordering::Relaxed);
        let current = agents.get(&session.who.agent);
        if goodbye && current.is_some_and(|s| s.number == session.number) {
            agents.remove(&session.who.agent);
        }
        self.moved.notify_one();
    }

    /// Returns the session of `agent`, if it is connected.
    pub(crate) fn get(&self, agent: &AgentId) -> Option<Arc<Session>> {
        let agents = self.inner.lock();
        agents.get(agent).filter(|s| !s.is_gone()).cloned()
    }

    /// Returns the number of agents that are connected or were recently lost.
    pub(crate) fn count(&self) -> usize {
        self.inner.lock().len()
    }

    /// Returns the sessions of all connected agents.
    pub(crate) fn connected(&self) -> Vec<Arc<Session>> {
        let agents = self.inner.lock();
        agents.values().filter(|s| !s.is_gone()).cloned().collect()
    }

    /// Returns the agents that may still be using their granted shares of fleet-wide limits.
    /// Besides the connected agents, this includes agents that recently fell silent, because they
    /// may still be running behind a broken network path.
    pub(crate) fn may_send(&self, now: Timestamp) -> Vec<Arc<Session>> {
        let agents = self.inner.lock();
        let lost = |s: &Session| s.lost.load(Ordering::Relaxed) && now.since(s.heard()) < KNOWN_FOR;
        let may_send = agents.values().filter(|s| !s.is_gone() || lost(s));
        may_send.cloned().collect()
    }

    /// Returns this replica's connected and recently lost agents, for sharing with the other
    /// replicas.
    pub(crate) fn presence(&self, now: Timestamp) -> Vec<AgentPresence> {
        self.excuse_stall(now);
        let mut agents = self.inner.lock();
        let lost = agents.values().filter(|s| s.is_gone()).map(|s| s.heard());
        let mut lost: Vec<_> = lost.filter(|at| now.since(*at) < LOST_FOR).collect();
        lost.sort_unstable_by(|a, b| b.cmp(a));
        lost.truncate(LOST_SHOWN);
        let oldest = lost.last().copied().unwrap_or(now);
        let is_shown = |at| now.since(at) < KNOWN_FOR || at >= oldest;
        agents.retain(|_, s| !s.is_gone() || is_shown(s.heard()));
        agents.values().map(|s| s.presence()).collect()
    }

    /// Forgets the agents that lost their connection to this replica and have reconnected to
    /// another replica, as determined by `elsewhere`.
    pub(crate) fn forget_moved(&self, elsewhere: impl Fn(&AgentId) -> bool) {
        let mut agents = self.inner.lock();
        agents.retain(|agent, session| !session.is_gone() || !elsewhere(agent));
    }

    /// Returns the agents that were lost and did not reconnect promptly. Each loss is returned only
    /// once.
    pub(crate) fn newly_lost(&self, now: Timestamp) -> Vec<AgentPresence> {
        let agents = self.inner.lock();
        let lost = agents.values().filter(|s| {
            let is_lost = s.is_gone() && now.since(s.heard()) >= SILENCE;
            is_lost && !s.missed.swap(true, Ordering::Relaxed)
        });
        lost.map(|s| s.presence()).collect()
    }
}

/// Returns a new estimate of the network round-trip time, given the current estimate `known` and
/// two consecutive measurements. A high measurement may only be queueing delay, which varies from
/// one measurement to the next. The estimate therefore falls immediately, but rises only when both
/// measurements are about equal.
fn distance(known: Duration, before: Duration, latest: Duration) -> Duration {
    let shorter = before.min(latest);
    if before.abs_diff(latest) <= shorter / 8 + Duration::from_millis(3) {
        shorter
    } else {
        known.min(latest)
    }
}

impl Session {
    /// Records that a message arrived from the agent.
    pub(crate) fn hear(&self, now: Timestamp) {
        self.last_message.store(now.as_millis(), Ordering::Relaxed);
    }

    /// Returns when the agent's last message arrived.
    pub(crate) fn heard(&self) -> Timestamp {
        Timestamp::from_millis(self.last_message.load(Ordering::Relaxed))
    }

    /// Returns whether the stream has ended or the agent has sent nothing for `limit`.
    pub(crate) fn is_silent(&self, now: Timestamp, limit: Duration) -> bool {
        self.is_gone() || now.since(self.heard()) >= limit
    }

    /// Records that the stream is being closed because the agent stopped sending.
    pub(crate) fn lose(&self) {
        self.lost.store(true, Ordering::Relaxed);
    }

    /// Returns whether the agent's stream has ended.
    pub(crate) fn is_gone(&self) -> bool {
        self.gone.load(Ordering::Relaxed)
    }

    /// Closes the agent's stream, giving `reason` to the agent.
    pub(crate) fn dismiss(&self, reason: &str) {
        self.dismissed.send_replace(reason.to_owned());
    }

    /// Locks and returns the record of what the agent was sent and has acknowledged.
    pub(crate) fn told(&self) -> std::sync::MutexGuard<'_, DeliveryStatus> {
        self.reported
            .lock()
            .unwrap_or_else(std::sync::PoisonError::into_inner)
    }

    /// Records that a heartbeat with `nonce` is being sent, in order to measure the round-trip
    /// time.
    pub(crate) fn ping(&self, nonce: u64) {
        *self.pinged.lock() = Some((nonce, Instant::now()));
    }

    /// Handles a heartbeat from the agent. If it is the response to the heartbeat that we sent,
    /// updates the round-trip time and returns `true`.
    pub(crate) fn pong(&self, nonce: u64) -> bool {
        let mut pinged = self.pinged.lock();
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

    /// Returns the estimated network round-trip time to the agent. It is used to estimate how old
    /// the agent's reports are when they arrive.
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
            // An empty instance ID marks the agent as disconnected. See `peers::is_connected`.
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

impl AgentIdentity {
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
        let mut told = DeliveryStatus {
            acknowledges_within: Duration::from_secs(1),
            ..DeliveryStatus::default()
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
        let grant = TrialGrant {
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
            let mut known = Duration::ZERO;
            let mut before = Duration::ZERO;
            for latest in samples.iter().copied().map(Duration::from_millis) {
                known = distance(known, before, latest);
                before = latest;
            }
            known.as_millis()
        };
        assert_eq!(after(&[390, 250]), 0);
        assert_eq!(after(&[104, 100, 900]), 100);
        assert_eq!(after(&[100, 100, 200, 210]), 200);
        assert_eq!(after(&[200, 200, 20]), 20);
    }
}
