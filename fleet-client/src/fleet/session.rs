//! One stream to the control plane, from Welcome to its end: applies its messages and sends
//! heartbeats. The control side sends reports over the same bounded queue.

use std::time::Duration;

use breaker_core::session::{
    HEARTBEAT, UNANSWERED, acknowledge_after, heard_within, reported_within,
};
use futures_util::TryStreamExt;
use rampmeter_api::{
    AgentMessage, PlaneMessage,
    convert::{duration, duration_up_to},
    v1::{self, connect_request::Message as Up, connect_response::Message as Down},
};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, MissedTickBehavior, interval, sleep_until, timeout},
};

use crate::{
    clock::unix_ms,
    config::configuration::{ConfigSource, FleetText},
    dice::{random, uniform},
    fleet::{
        drive::{Shared, stopped},
        link::{CALM, Connected, HOT, Link, wrap},
        stream::{ControlPlane, Downstream, End, ended_by, go_away},
    },
};

/// Most problems that a host's report names; `/state` has all.
const PROBLEMS_REPORTED: usize = 5;

/// The longest silence that Welcome may allow: decisions are stale after half a minute.
const HEARD_LATELY_MOST: Duration = Duration::from_secs(15);

/// While a decision refuses callers, a silence is questioned so many times as soon.
const SOONER: u32 = 5;

/// The longest time over which a control plane may spread acknowledgements.
const ACKNOWLEDGED_WITHIN: Duration = Duration::from_secs(5);

/// An acknowledgement that finds the queue half full waits this long, and then names the newest.
const ACKNOWLEDGE_AGAIN: Duration = Duration::from_millis(20);

/// Time for the last messages of an agent that stops.
const FAREWELL: Duration = Duration::from_secs(1);

/// An agent without a configuration waits so long for one, and then tries its next control plane.
const CONFIGURED_WITHIN: Duration = Duration::from_secs(5);

/// A stream that was welcomed.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    control: &'a Shared,
    to: &'a ControlPlane,
    up: mpsc::Sender<AgentMessage>,
    diversions: mpsc::Sender<v1::DiversionsReport>,
    activity: Pulse,
    /// Sequence number of the newest decisions applied, and when they were.
    decisions_sequence: u64,
    applied: Instant,
    /// See [`v1::Welcome`].
    acknowledge_within: Duration,
    heartbeat_after: Duration,
    /// When decisions must be acknowledged, if some were not yet.
    acknowledge_at: Option<Instant>,
    /// It was granted a quota, which lasts two seconds from its last message.
    has_quota: bool,
    /// The host file's error as last reported; `None` before the first report.
    host_reported: Option<v1::HostReport>,
}

/// The queue is full: the control plane does not read.
struct Deaf;

impl<'a> Session<'a> {
    /// Welcome came.
    pub(crate) fn begin(
        control: &'a Shared,
        to: &'a ControlPlane,
        welcome: &v1::Welcome,
        up: mpsc::Sender<AgentMessage>,
        diversions: mpsc::Sender<v1::DiversionsReport>,
    ) -> Self {
        to.trust(&welcome.authorities);
        let address = to.address();
        let interval = |field, given: &Option<prost_types::Duration>, default| {
            let given = duration_up_to(field, given.as_ref(), Duration::from_secs(60));
            let given = given.ok().filter(|given| !given.is_zero());
            given.unwrap_or(default)
        };
        let within = welcome.acknowledge_within.as_ref();
        let within = duration_up_to("acknowledge_within", within, ACKNOWLEDGED_WITHIN);
        let after = welcome.heartbeat_after.as_ref();
        let after = duration_up_to("heartbeat_after", after, HEARD_LATELY_MOST);
        let calm = interval("calm_interval", &welcome.calm_interval, CALM);
        let hot = interval("hot_interval", &welcome.hot_interval, HOT);
        let connected = Connected {
            address: address.to_owned(),
            replica: welcome.replica.clone(),
            since_unix_ms: unix_ms(),
        };
        tracing::info!(
            address,
            replica = welcome.replica,
            "connected to the control plane"
        );
        let link = Link::of_messages(up.clone(), calm, hot);
        control.lock().welcome(welcome, link, connected);
        Self {
            control,
            to,
            up,
            diversions,
            activity: Pulse::new(),
            decisions_sequence: 0,
            applied: Instant::now(),
            acknowledge_within: within.unwrap_or_default(),
            heartbeat_after: heard_within(after.unwrap_or_default()),
            acknowledge_at: None,
            has_quota: false,
            host_reported: None,
        }
    }

    /// Runs until the stream ends, or the agent stops. `has_others`: it knows more control planes.
    pub(crate) async fn run(
        mut self,
        mut down: Downstream,
        stop: &mut watch::Receiver<bool>,
        has_others: bool,
    ) -> End {
        let began = Instant::now();
        let mut beat = interval(HEARTBEAT);
        beat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let acknowledge_at = self.acknowledge_at;
            tokio::select! {
                // Messages come last, so that many of them delay no heartbeat.
                biased;
                () = stopped(stop) => {
                    self.farewell(down).await;
                    return End::Stopped;
                }
                _ = beat.tick() => {
                    if self.activity.unanswered >= UNANSWERED {
                        return End::Lost(format!("{UNANSWERED} heartbeats had no answer"));
                    }
                    if has_others && began.elapsed() >= CONFIGURED_WITHIN && self.lacks_config() {
                        return End::Lost("the control plane has no configuration".to_owned());
                    }
                    self.control.lock().is_unanswered = self.activity.unanswered > 0;
                    self.report_diversions();
                    self.report_host();
                    if self.is_busy() {
                        continue;
                    }
                    let beat = self.activity.next();
                    if let Err(Deaf) = self.say(Up::Heartbeat(beat)) {
                        return deaf();
                    }
                }
                () = sleep_until(acknowledge_at.unwrap_or(self.applied)), if acknowledge_at.is_some() => {
                    if let Err(Deaf) = self.acknowledge() {
                        return deaf();
                    }
                }
                message = down.try_next() => match message {
                    Ok(Some(message)) => {
                        if let Some(end) = self.take(message).await {
                            return end;
                        }
                    }
                    Ok(None) => return End::Lost("the control plane ended the stream".to_owned()),
                    Err(status) => return ended_by(status),
                },
            }
        }
    }

    /// It has no configuration, and has refused none.
    fn lacks_config(&self) -> bool {
        let control = self.control.lock();
        !control.is_ready() && control.config_error.is_none()
    }

    /// Whether both ends have shown lately that they live.
    fn is_busy(&self) -> bool {
        let control = self.control.lock();
        let now = control.clock.now();
        let within = reported_within(self.has_quota);
        let heard_within = match control.is_refusing(now) {
            true => self.heartbeat_after / SOONER,
            false => self.heartbeat_after,
        };
        self.activity.received.elapsed() < heard_within && control.reported_within(within, now)
    }

    /// Reports what this agent moved or refused by itself, unless the last such report still waits.
    fn report_diversions(&self) {
        let Ok(place) = self.diversions.try_reserve() else {
            return;
        };
        let mut control = self.control.lock();
        let now = control.clock.now();
        if let Some(report) = control.take_diversions(now) {
            place.send(report);
        }
    }

    /// Names this machine, and says what is wrong on it: at first, and when that changes.
    fn report_host(&mut self) {
        let (mut message, mut report) = (AgentMessage::default(), v1::HostReport::default());
        report.name = rustix::system::uname()
            .nodename()
            .to_string_lossy()
            .into_owned();
        let control = self.control.lock();
        report.file_error = control.host_error.clone().unwrap_or_default();
        report.problems = control.problems();
        report.problems.truncate(PROBLEMS_REPORTED);
        message.host = Some(report.clone());
        if self.host_reported != message.host && self.up.try_send(message).is_ok() {
            self.host_reported = Some(report);
        }
    }

    /// Queues a message. A full queue holds several seconds of messages.
    fn say(&self, message: Up) -> Result<(), Deaf> {
        self.up.try_send(wrap(message)).map_err(|_| Deaf)
    }

    /// Applies a message. Returns the reason if the stream must end.
    async fn take(&mut self, message: PlaneMessage) -> Option<End> {
        self.activity.received = Instant::now();
        self.activity.unanswered = 0;
        if let Some(allowances) = message.allowances {
            self.control.lock().allow(allowances);
        }
        if let Some(list) = message.drained_endpoints {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.take_drained_endpoints(list, now);
        }
        if let Some(list) = message.rolled_back_splits {
            let mut control = self.control.lock();
            control.unsaved.decisions |= control.splits.take_rollbacks(list);
        }
        if let Some(mut stage) = message.stage {
            let file = match std::mem::take(&mut stage.yaml) {
                yaml if yaml.is_empty() => None,
                yaml => Some(self.read(0, yaml).await.parsed),
            };
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.enter_stage(*stage, file, now);
        }
        if let Some(backup) = message.backup {
            self.control.lock().backup.replace(*backup);
        }
        if message.backup_request.is_some() {
            let mut answer = AgentMessage::default();
            answer.backup = Some(self.control.lock().backup.whole.clone().into());
            if self.up.try_send(answer).is_err() {
                return Some(deaf());
            }
        }
        // Unknown messages of a newer control plane are ignored.
        let said = match message.message? {
            // Sent again once the control plane knows its fleet.
            Down::Welcome(welcome) => {
                self.to.trust(&welcome.authorities);
                let mut control = self.control.lock();
                let now = control.clock.now();
                control.enter(&welcome.fleet, now);
                Ok(())
            }
            Down::Decisions(decisions) => self.decide(&decisions),
            Down::Config(config) => self.configure(config).await,
            Down::TrialGrant(grant) => {
                let mut control = self.control.lock();
                let now = control.clock.now();
                control.grant(&grant, now);
                Ok(())
            }
            Down::Heartbeat(beat) if self.activity.is_mine(beat.nonce) => Ok(()),
            Down::Heartbeat(beat) => self.say(Up::Heartbeat(beat)),
            Down::QuotaGrant(grant) => {
                self.has_quota = true;
                let mut control = self.control.lock();
                let now = control.clock.now();
                control.lend(&grant, now);
                Ok(())
            }
            Down::ReportNow(ask) => {
                let mut control = self.control.lock();
                let now = control.clock.now();
                control.report_now(&ask, now);
                Ok(())
            }
            Down::ProbeAssignment(assignment) => {
                self.control.lock().probing.assign(&assignment);
                Ok(())
            }
            Down::GoAway(go) => return Some(go_away(&go)),
        };
        let mut control = self.control.lock();
        let now = control.clock.now();
        control.heard(now);
        control.answered();
        said.is_err().then(deaf)
    }

    fn decide(&mut self, decisions: &v1::Decisions) -> Result<(), Deaf> {
        {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.apply(decisions, now);
        }
        self.decisions_sequence = self.decisions_sequence.max(decisions.sequence);
        self.applied = Instant::now();
        if self.acknowledge_within.is_zero() {
            return self.acknowledge();
        }
        let wait = acknowledge_after(self.acknowledge_within, uniform());
        self.acknowledge_at.get_or_insert(self.applied + wait);
        Ok(())
    }

    async fn configure(&mut self, mut config: v1::Config) -> Result<(), Deaf> {
        let revision = config.revision;
        if config.unchanged {
            let control = self.control.lock();
            let held = control.yaml.as_ref();
            config.yaml = held.map(|(_, yaml)| yaml.clone()).unwrap_or_default();
        }
        if self.control.lock().keeps(&config) {
            return self.acknowledge();
        }
        let text = self.read(revision, config.yaml).await;
        let installed = {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.install_text(ConfigSource::ControlPlane, text, now)
        };
        if let Err(error) = &installed {
            tracing::error!(
                revision,
                "configuration refused, the one before stays in force: {error}"
            );
        }
        self.acknowledge()
    }

    /// Parsing a large fleet file is slow, and must delay neither reports nor heartbeats. It also needs many times the
    /// file's memory, which can be used again once the thread has ended.
    async fn read(&mut self, revision: u64, yaml: String) -> FleetText {
        let read = move || std::thread::spawn(move || FleetText::read(revision, yaml)).join();
        let mut reading = tokio::task::spawn_blocking(read);
        loop {
            match timeout(HEARTBEAT, &mut reading).await {
                Ok(Ok(Ok(text))) => return text,
                Ok(_) => {
                    return FleetText {
                        revision,
                        yaml: String::new(),
                        parsed: Err("cannot be read: this agent's log says why".to_owned()),
                    };
                }
                Err(_) => {
                    // Its answer is read later, and a full queue is noticed then.
                    let beat = self.activity.next();
                    self.activity.unanswered = 0;
                    let _ = self.say(Up::Heartbeat(beat));
                }
            }
        }
    }

    /// Names all that this agent applied, and why it refuses a configuration, if it does.
    fn acknowledge(&mut self) -> Result<(), Deaf> {
        // Hundreds of decisions may arrive before the connection gets to write.
        if self.up.capacity() < self.up.max_capacity() / 2 {
            self.acknowledge_at = Some(Instant::now() + ACKNOWLEDGE_AGAIN);
            return Ok(());
        }
        self.acknowledge_at = None;
        let (config_revision, config_error) = {
            let control = self.control.lock();
            (control.config_revision(), control.config_error.clone())
        };
        self.say(Up::Acknowledge(v1::Acknowledge {
            decisions_sequence: self.decisions_sequence,
            config_revision,
            config_error: config_error.unwrap_or_default(),
            applied_ago: Some(duration(self.applied.elapsed())),
        }))
    }

    /// The last report, goodbye, and time for both to arrive.
    async fn farewell(self, mut down: Downstream) {
        {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.turn(now);
            control.disconnected(None);
        }
        let goodbye = v1::Goodbye {
            reason: "stopping".to_owned(),
        };
        // If the queue is full or closed, the goodbye is lost.
        let _ = self.say(Up::Goodbye(goodbye));
        drop((self.up, self.diversions));
        let rest = async { while let Ok(Some(_)) = down.try_next().await {} };
        let _ = timeout(FAREWELL, rest).await;
    }
}

fn deaf() -> End {
    End::Lost("the control plane does not read".to_owned())
}

/// Heartbeats of one stream.
#[derive(Debug)]
struct Pulse {
    /// When anything was last received.
    received: Instant,
    /// Heartbeats sent since.
    unanswered: u32,
    /// Our nonces: from the first up to the next.
    first: u64,
    next: u64,
}

impl Pulse {
    fn new() -> Self {
        // Starts at random in the lower half, so that the control plane's own nonces are
        // unlikely to be taken for ours.
        let first = random() >> 1;
        Self {
            received: Instant::now(),
            unanswered: 0,
            first,
            next: first,
        }
    }

    fn next(&mut self) -> v1::Heartbeat {
        let nonce = self.next;
        self.next += 1;
        self.unanswered += 1;
        v1::Heartbeat { nonce }
    }

    /// Whether it answers one of our heartbeats.
    fn is_mine(&self, nonce: u64) -> bool {
        (self.first..self.next).contains(&nonce)
    }
}
