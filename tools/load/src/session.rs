//! A simulated agent's connection to the control plane. The session connects, exchanges messages
//! and reconnects, using the backoff of [`fleet_rules::session`] or the delay that the control
//! plane requests.

use std::{net::Ipv4Addr, sync::Arc, sync::atomic::Ordering::Relaxed, time::Duration};

use fleet_rules::{
    session::{self, PATIENCE, UNANSWERED},
    shed::ShedKey,
};
use rampmeter_api::{
    convert::{duration, is_refusal},
    v1::{self, connect_request::Message as Up, connect_response::Message as Down},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tonic::Status;
use tonic_types::StatusExt as _;

use crate::{
    agent::Agent,
    chance::Chance,
    shared::{Shared, Situation},
    time::{MS, Micros, NEVER, micros},
    wire::Stream,
};

const HEARTBEAT: Micros = session::HEARTBEAT.as_micros() as Micros;

/// The delay beyond which a timer wake-up counts as late.
const LATE: Micros = 20 * MS;

/// The number of loopback source addresses to connect from. Each address provides only about 28,000
/// ports.
const SOURCES: usize = 20;

/// The reason why a stream was closed or could not be opened.
enum End {
    Lost(String),
    /// The control plane asked the agent to reconnect after this delay.
    GoAway(Duration, String),
    /// The control plane rejected the agent, optionally with a delay before the next attempt.
    Refused(Option<Duration>, String),
}

/// One agent and its connection.
pub(crate) struct Session {
    shared: Arc<Shared>,
    agent: Agent,
    /// This agent's index among all simulated agents.
    index: usize,
    chance: Chance,
    /// The agent's instance ID, which is unique to each run of this program.
    instance: String,
    situation: Arc<Situation>,
    news: watch::Receiver<Arc<Situation>>,
    /// The number of failed connection attempts since the last `Welcome` message.
    attempts: u32,
    /// Whether the agent has ever received a complete set of decisions.
    holds: bool,
    config_revision: u64,
    config_hash: u64,
    decisions_sequence: u64,
    /// The time at which the agent applied its latest decisions.
    applied: Micros,
    /// The period over which agents randomly spread their acknowledgements.
    acknowledge_within: Duration,
    heartbeat_after: Micros,
    /// The time at which the next acknowledgement is due, or [`NEVER`] if none is pending.
    acknowledge_at: Micros,
}

impl Session {
    pub(crate) fn new(shared: Arc<Shared>, agent: Agent, index: usize, chance: Chance) -> Self {
        let mut news = shared.situation.subscribe();
        // Mark the situation as changed so that simulated requests begin with the first stream. A
        // real agent gets no traffic before it connects.
        news.mark_changed();
        let situation = news.borrow().clone();
        Self {
            instance: format!("{}-{index}", std::process::id()),
            situation,
            news,
            shared,
            agent,
            index,
            chance,
            attempts: 0,
            holds: false,
            config_revision: 0,
            config_hash: 0,
            decisions_sequence: 0,
            applied: 0,
            acknowledge_within: Duration::ZERO,
            heartbeat_after: 0,
            acknowledge_at: NEVER,
        }
    }

    /// Switches the agent to the most recently announced situation.
    fn adapt(&mut self) {
        self.situation = self.news.borrow_and_update().clone();
        self.agent.expect(&self.situation.phases, self.shared.now());
    }

    /// Runs the agent forever, reconnecting whenever its stream closes.
    pub(crate) async fn run(mut self) {
        let addresses = self.shared.control_planes.clone();
        for address in addresses.iter().cycle().skip(self.index % addresses.len()) {
            self.until_reachable().await;
            let end = self.call(*address).await;
            let dice = self.chance.share();
            let (wait, why) = match end {
                End::GoAway(asked, why) => (session::wait_after_go_away(asked, dice), why),
                End::Refused(asked, why) => (session::wait_after_refusal(asked, dice), why),
                End::Lost(why) => {
                    let wait = session::wait_after_loss(self.attempts, addresses.len(), dice);
                    self.attempts += 1;
                    (wait, why)
                }
            };
            self.shared.error(why);
            sleep(wait).await;
        }
    }

    fn is_cut_off(&self) -> bool {
        let pop = self.index % self.shared.names.pops.len();
        self.situation.cut_off == Some(pop)
    }

    async fn until_reachable(&mut self) {
        while self.is_cut_off() {
            // `changed` cannot fail, because `Shared` keeps the sender alive.
            let _ = self.news.changed().await;
            self.adapt();
        }
    }

    /// Connects to `address` and runs one stream until it closes. Returns why the stream closed.
    async fn call(&mut self, address: std::net::SocketAddr) -> End {
        let sums = &self.shared.sums;
        sums.attempts.fetch_add(1, Relaxed);
        let from = Ipv4Addr::new(127, 0, 1, 1 + (self.index % SOURCES) as u8);
        let mut stream = match timeout(PATIENCE, Stream::open(from, address)).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(why)) => return End::Lost(why),
            Err(_) => return End::Lost(format!("no connection within {PATIENCE:?}")),
        };
        if let Err(why) = self.greet(&mut stream) {
            return End::Lost(why);
        }
        match timeout(PATIENCE, stream.receive()).await {
            Err(_) => return End::Lost(format!("no answer within {PATIENCE:?}")),
            Ok(Err(status)) => return ended_by(&status),
            Ok(Ok(None)) => return End::Lost("the stream ended before Welcome".to_owned()),
            Ok(Ok(Some((first, size)))) => {
                self.shared.sums.received.add(size);
                match &first.message {
                    Some(Down::Welcome(welcome)) => self.welcome(welcome),
                    Some(Down::GoAway(go)) => return go_away(go),
                    _ => return End::Lost("the first message was no Welcome".to_owned()),
                }
            }
        }
        self.attempts = 0;
        self.decisions_sequence = 0;
        self.acknowledge_at = NEVER;
        let mut sync = Sync::default();
        let end = self.talk(&mut stream, &mut sync).await;
        if sync.is_complete() {
            self.shared.sums.in_sync.fetch_sub(1, Relaxed);
        }
        if self.is_cut_off() {
            // Keep the socket open during the partition, so that the control plane does not see the
            // agent disconnect.
            self.until_reachable().await;
        }
        end
    }

    fn greet(&self, stream: &mut Stream) -> Result<(), String> {
        let (fleet, held) = if self.holds {
            let mut held = self.shared.held.lock();
            (held.fleet.clone(), held.encoded(self.shared.now()))
        } else {
            Default::default()
        };
        let hello = v1::Hello {
            agent: self.agent.id.clone(),
            instance: self.instance.clone(),
            pop: self.agent.pop.as_str().to_owned(),
            version: fleet_config::features::version_with_level(env!("CARGO_PKG_VERSION")),
            config_revision: self.config_revision,
            address: format!("10.0.{}.{}:8080", self.index / 250, self.index % 250),
            fleet,
            config_hash: self.config_hash,
            ..v1::Hello::default()
        };
        let size = stream.send_hello(&hello, &held)?;
        self.shared.sums.sent.add(size);
        Ok(())
    }

    fn welcome(&mut self, welcome: &v1::Welcome) {
        let within = welcome.acknowledge_within.and_then(|d| d.try_into().ok());
        self.acknowledge_within = within.unwrap_or_default();
        let after = welcome.heartbeat_after.and_then(|d| d.try_into().ok());
        self.heartbeat_after = micros(session::heard_within(after.unwrap_or_default()));
        self.shared.held.lock().enter(&welcome.fleet);
        self.agent.welcome(welcome);
    }

    async fn talk(&mut self, stream: &mut Stream, sync: &mut Sync) -> End {
        let shared = self.shared.clone();
        let mut heard = shared.now();
        let mut beat = heard;
        let mut reported = 0;
        let mut unanswered = 0;
        // Use nonces from the lower half of the range, because control planes use the upper half.
        let first_nonce = self.chance.number() >> 1;
        let mut nonce = first_nonce;
        let mut up = Vec::new();
        let timer = sleep_until(Instant::now());
        tokio::pin!(timer);
        loop {
            let now = shared.now();
            if self.is_cut_off() {
                return End::Lost("cut off".to_owned());
            }
            if now >= beat {
                if unanswered >= UNANSWERED {
                    return End::Lost(format!("{UNANSWERED} heartbeats had no answer"));
                }
                let within = micros(session::reported_within(false));
                let is_busy = now < heard + self.heartbeat_after && now < reported + within;
                if !is_busy {
                    up.push(Up::Heartbeat(v1::Heartbeat { nonce }));
                    nonce += 1;
                    unanswered += 1;
                }
                beat = now + HEARTBEAT;
            }
            let phases = &self.situation.phases;
            self.agent.turn(&shared.names, phases, now, &mut up);
            self.note();
            if now >= self.acknowledge_at {
                up.push(self.acknowledge(now));
            }
            for message in up.drain(..) {
                let is_report = matches!(message, Up::Report(_));
                let mut message = v1::ConnectRequest::from(message);
                if is_report {
                    message.attempts = std::mem::take(&mut self.agent.attempts);
                }
                // Sending fails only if the stream has closed, and `receive` below returns the
                // reason.
                if let Ok(size) = stream.send(&message) {
                    shared.sums.sent.add(size);
                    if is_report {
                        reported = now;
                        shared.sums.reports.add(size);
                    }
                }
            }
            if reported == now
                && let Some(message) = self.agent.report_latency(&shared.names, now)
                && let Ok(size) = stream.send(&message)
            {
                shared.sums.sent.add(size);
            }
            let wake = self.agent.next_turn().min(beat);
            let wake = wake.min(self.acknowledge_at);
            let deadline = shared.instant(wake).into();
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            // Poll `receive` first, because it also flushes the queued outgoing messages.
            let received = tokio::select! {
                biased;
                received = stream.receive() => received,
                () = &mut timer => {
                    let late = shared.now().saturating_sub(wake) > LATE;
                    shared.sums.wakes.fetch_add(1, Relaxed);
                    shared.sums.late_wakes.fetch_add(u64::from(late), Relaxed);
                    continue;
                }
                _ = self.news.changed() => {
                    self.adapt();
                    continue;
                }
            };
            let (message, size) = match received {
                Ok(Some(received)) => received,
                Ok(None) => return End::Lost("the control plane ended the stream".to_owned()),
                Err(status) => return ended_by(&status),
            };
            shared.sums.received.add(size);
            heard = shared.now();
            unanswered = 0;
            if let Some(allowances) = &message.allowances {
                self.agent
                    .take_baselines(&allowances.baselines, &shared.names);
            }
            match &message.message {
                Some(Down::Heartbeat(beat)) if (first_nonce..nonce).contains(&beat.nonce) => {}
                Some(Down::Heartbeat(beat)) => up.push(Up::Heartbeat(*beat)),
                Some(Down::GoAway(go)) => return go_away(go),
                Some(message) => {
                    // Clamp the arrival time, because the agent has already been simulated up to
                    // `now` and cannot go back.
                    let arrived = stream.arrival.get().map(|at| shared.at_unix(at));
                    let arrived = arrived.map_or(heard, |at| at.clamp(now, heard));
                    self.take(message, arrived, sync, &mut up);
                }
                // Ignore an unknown message type from a newer control plane.
                None => {}
            }
        }
    }

    fn take(&mut self, message: &Down, now: Micros, sync: &mut Sync, up: &mut Vec<Up>) {
        let shared = self.shared.clone();
        let names = &shared.names;
        let phases = &self.situation.phases;
        let was_complete = sync.is_complete();
        match message {
            Down::Welcome(welcome) => return self.welcome(welcome),
            Down::Config(config) => {
                self.config_revision = config.revision;
                if !config.unchanged {
                    self.config_hash = ShedKey::of(config.yaml.as_bytes()).bits();
                }
                self.acknowledge_at = now;
                sync.configured = true;
            }
            Down::Decisions(decided) => {
                if self.agent.decide(decided, names, phases, now) {
                    let shut = &shared.marks[self.index].shut;
                    shut.fetch_min(now, Relaxed);
                }
                shared.held.lock().keep(decided, now);
                self.decisions_sequence = self.decisions_sequence.max(decided.sequence);
                self.applied = now;
                let wait = session::acknowledge_after(self.acknowledge_within, self.chance.share());
                self.acknowledge_at = self.acknowledge_at.min(now + micros(wait));
                sync.decided |= decided.complete;
                self.holds |= decided.complete;
            }
            Down::TrialGrant(grant) => return self.agent.grant(grant.clone(), names, phases, now),
            Down::ReportNow(ask) => return self.agent.report_now(ask, names, now),
            // Simulated agents have no quotas or health checks, and `talk` has already handled the
            // remaining message types.
            _ => return,
        }
        if now >= self.acknowledge_at {
            up.push(self.acknowledge(now));
        }
        if sync.is_complete() && !was_complete {
            shared.marks[self.index].in_sync.store(now, Relaxed);
            shared.sums.in_sync.fetch_add(1, Relaxed);
        }
    }

    fn acknowledge(&mut self, now: Micros) -> Up {
        self.acknowledge_at = NEVER;
        Up::Acknowledge(v1::Acknowledge {
            decisions_sequence: self.decisions_sequence,
            config_revision: self.config_revision,
            config_error: String::new(),
            applied_ago: Some(duration(Duration::from_micros(
                now.saturating_sub(self.applied),
            ))),
        })
    }

    fn note(&mut self) {
        let noted = self.agent.noted();
        let sums = &self.shared.sums;
        sums.requests.fetch_add(noted.requests, Relaxed);
        if noted.failed > 0 {
            sums.failed.fetch_add(noted.failed, Relaxed);
            sums.first_failure.fetch_min(noted.first_failure, Relaxed);
        }
    }
}

/// Tracks whether an agent has received its configuration and a complete set of decisions. An agent
/// with both is in sync.
#[derive(Default)]
struct Sync {
    configured: bool,
    decided: bool,
}

impl Sync {
    fn is_complete(&self) -> bool {
        self.configured && self.decided
    }
}

fn go_away(go: &v1::GoAway) -> End {
    let wait = go.retry_in.and_then(|wait| wait.try_into().ok());
    let why = format!("asked to come back later: {}", go.reason);
    End::GoAway(wait.unwrap_or_default(), why)
}

fn ended_by(status: &Status) -> End {
    let text = format!("{:?}: {}", status.code(), status.message());
    let asked = status.get_details_retry_info();
    match asked.map(|info| info.retry_delay) {
        asked if is_refusal(status.code()) => End::Refused(asked.flatten(), text),
        Some(asked) => End::GoAway(asked.unwrap_or(session::SLOWLY), text),
        None => End::Lost(text),
    }
}
