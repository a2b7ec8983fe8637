//! Runs one stream to the control plane, from the `Welcome` message until it closes. The session
//! applies incoming messages and sends heartbeats. The background task sends its reports through
//! the same bounded queue.

use std::time::Duration;

use fleet_rules::session::{
    HEARTBEAT, UNANSWERED, acknowledge_after, heard_within, reported_within,
};
use futures_util::TryStreamExt;
use rampmeter_api::{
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
        link::{CALM, Connected, HOT, Link},
        stream::{ControlPlane, Downstream, End, ended_by, go_away},
    },
};

/// The maximum number of this host's configuration problems that are reported to the control plane.
/// The admin port's `/state` page lists all problems.
const PROBLEMS_REPORTED: usize = 5;

/// The upper limit on how long the agent waits for a message from the control plane before it sends
/// a heartbeat. The `Welcome` message sets the actual time. The limit must stay well below the 30 s
/// after which decisions become stale.
const HEARD_LATELY_MOST: Duration = Duration::from_secs(15);

/// The factor by which the agent shortens its wait before sending a heartbeat, while a control
/// plane decision is causing requests to be rejected. The agent then notices sooner if the control
/// plane is gone.
const SOONER: u32 = 5;

/// The upper limit on the time by which the agent delays acknowledging decisions. The control plane
/// asks for a delay so that agents do not all acknowledge at once.
const ACKNOWLEDGED_WITHIN: Duration = Duration::from_secs(5);

/// How long an acknowledgement is postponed if the outgoing queue is more than half full. The
/// postponed acknowledgement also covers any decisions that arrive meanwhile.
const ACKNOWLEDGE_AGAIN: Duration = Duration::from_millis(20);

/// How long a stopping agent waits for its last messages to be delivered.
const FAREWELL: Duration = Duration::from_secs(1);

/// How long an agent without a configuration waits for one before it tries the next control plane.
const CONFIGURED_WITHIN: Duration = Duration::from_secs(5);

/// An established stream to the control plane.
#[derive(Debug)]
pub(crate) struct Session<'a> {
    control: &'a Shared,
    to: &'a ControlPlane,
    up: mpsc::Sender<v1::ConnectRequest>,
    diversions: mpsc::Sender<v1::DiversionsReport>,
    activity: HeartbeatState,
    /// The sequence number of the newest `Decisions` message that this agent has applied, which it
    /// acknowledges to the control plane. `applied` is the time at which the message was applied.
    decisions_sequence: u64,
    applied: Instant,
    /// The time within which decisions must be acknowledged, as set by [`v1::Welcome`].
    acknowledge_within: Duration,
    heartbeat_after: Duration,
    /// When to send the next acknowledgement, if any decisions are unacknowledged.
    acknowledge_at: Option<Instant>,
    /// Whether the control plane has granted this agent a share of a quota. If so, the agent must
    /// send messages more often, because such a grant expires two seconds after the agent's last
    /// message.
    has_quota: bool,
    /// The last report of this machine's host name and problems, kept so that only changes are
    /// sent. It is `None` before the first report.
    host_reported: Option<v1::HostReport>,
}

/// An error meaning that the outgoing queue is full, because the control plane is not reading from
/// the stream.
struct OutboxFull;

impl<'a> Session<'a> {
    /// Starts a session after the `Welcome` message has arrived.
    pub(crate) fn begin(
        control: &'a Shared,
        to: &'a ControlPlane,
        welcome: &v1::Welcome,
        up: mpsc::Sender<v1::ConnectRequest>,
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
        let link = Link::new(up.clone(), calm, hot);
        control.lock().welcome(welcome, link, connected);
        Self {
            control,
            to,
            up,
            diversions,
            activity: HeartbeatState::new(),
            decisions_sequence: 0,
            applied: Instant::now(),
            acknowledge_within: within.unwrap_or_default(),
            heartbeat_after: heard_within(after.unwrap_or_default()),
            acknowledge_at: None,
            has_quota: false,
            host_reported: None,
        }
    }

    /// Runs the session until the stream closes or the agent stops. `has_others` means that the
    /// agent has other control planes to try.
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
                // Poll incoming messages last, so that a flood of them cannot delay heartbeats.
                biased;
                () = stopped(stop) => {
                    self.farewell(down).await;
                    return End::Stopped;
                }
                _ = beat.tick() => {
                    if self.activity.unanswered >= UNANSWERED {
                        return End::Lost(format!("no response to {UNANSWERED} heartbeats"));
                    }
                    if has_others && began.elapsed() >= CONFIGURED_WITHIN && self.lacks_config() {
                        return End::Lost("the control plane has no configuration".to_owned());
                    }
                    self.control.lock().contact.is_unanswered = self.activity.unanswered > 0;
                    self.report_diversions();
                    self.report_host();
                    if self.is_busy() {
                        continue;
                    }
                    let beat = self.activity.next();
                    if let Err(OutboxFull) = self.say(Up::Heartbeat(beat)) {
                        return deaf();
                    }
                }
                () = sleep_until(acknowledge_at.unwrap_or(self.applied)), if acknowledge_at.is_some() => {
                    if let Err(OutboxFull) = self.acknowledge() {
                        return deaf();
                    }
                }
                message = down.try_next() => match message {
                    Ok(Some(message)) => {
                        if let Some(end) = self.take(message).await {
                            return end;
                        }
                    }
                    Ok(None) => return End::Lost("the control plane closed the stream".to_owned()),
                    Err(status) => return ended_by(status),
                },
            }
        }
    }

    /// Returns whether the agent is still waiting for a configuration: at most a bootstrap file is
    /// active, and none has been rejected as invalid.
    fn lacks_config(&self) -> bool {
        let control = self.control.lock();
        matches!(control.source, ConfigSource::None | ConfigSource::File)
            && control.config_error.is_none()
    }

    /// Returns whether the agent and the control plane have both sent messages recently enough that
    /// no heartbeat is needed.
    fn is_busy(&self) -> bool {
        let control = self.control.lock();
        let now = control.clock.now();
        let within = reported_within(self.has_quota);
        let heard_within = if control.is_refusing(now) {
            self.heartbeat_after / SOONER
        } else {
            self.heartbeat_after
        };
        self.activity.received.elapsed() < heard_within && control.reported_within(within, now)
    }

    /// Reports the requests that this agent diverted or rejected on its own, unless the previous
    /// such report is still queued.
    fn report_diversions(&self) {
        let Ok(permit) = self.diversions.try_reserve() else {
            return;
        };
        let mut control = self.control.lock();
        let now = control.clock.now();
        if let Some(report) = control.take_diversions(now) {
            permit.send(report);
        }
    }

    /// Reports this machine's host name and its problems, at the start of the stream and whenever
    /// they change.
    fn report_host(&mut self) {
        let mut message = v1::ConnectRequest::default();
        let mut report = v1::HostReport {
            name: rustix::system::uname()
                .nodename()
                .to_string_lossy()
                .into_owned(),
            ..Default::default()
        };
        let control = self.control.lock();
        report.file_error = control.host_error.clone().unwrap_or_default();
        report.commit = control.commit.to_owned();
        report.problems = control.problems();
        report.problems.extend(control.write_regions.problem());
        report.problems.extend(control.host_warning());
        report.problems.extend(control.bootstrap_error());
        report.problems.truncate(PROBLEMS_REPORTED);
        message.host = Some(report.clone());
        if self.host_reported != message.host && self.up.try_send(message).is_ok() {
            self.host_reported = Some(report);
        }
    }

    /// Queues a message for the control plane. Fails if the outgoing queue is full, which means
    /// that several seconds' worth of messages are unsent.
    fn say(&self, message: Up) -> Result<(), OutboxFull> {
        self.up
            .try_send(v1::ConnectRequest::from(message))
            .map_err(|_| OutboxFull)
    }

    /// Handles one message from the control plane. Returns `Some` with the reason if the stream
    /// must now be closed.
    async fn take(&mut self, message: v1::ConnectResponse) -> Option<End> {
        self.activity.received = Instant::now();
        self.activity.unanswered = 0;
        if let Some(status) = message.replica_status {
            self.control.lock().take_replica_status(*status);
        }
        if let Some(allowances) = message.allowances {
            self.control.lock().allow(allowances);
        }
        if let Some(list) = message.drained_endpoints {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.take_drained_endpoints(list, now);
        }
        if let Some(list) = message.write_regions {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.take_write_regions(*list, now);
        }
        if let Some(ejections) = &message.ejections {
            let mut control = self.control.lock();
            let now = control.clock.now();
            control.take_ejections(ejections, now);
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
            let mut receipt = v1::ConnectRequest::default();
            receipt.received_backup.clone_from(&backup.digest);
            self.control.lock().backup.replace(*backup);
            // A lost receipt only makes the control plane wait for another agent's.
            let _ = self.up.try_send(receipt);
        }
        if message.backup_request.is_some() {
            let answer = v1::ConnectRequest {
                backup: Some(self.control.lock().backup.whole.clone().into()),
                ..Default::default()
            };
            if self.up.try_send(answer).is_err() {
                return Some(deaf());
            }
        }
        // Unknown messages of a newer control plane are ignored.
        let said = match message.message? {
            // A control plane that did not know its fleet's identity when the stream began sends a
            // second `Welcome` once it does.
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

    fn decide(&mut self, decisions: &v1::Decisions) -> Result<(), OutboxFull> {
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

    async fn configure(&mut self, mut config: v1::Config) -> Result<(), OutboxFull> {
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
                "configuration rejected; the previous one stays active: {error}"
            );
        }
        self.acknowledge()
    }

    /// Parses a fleet file on a separate thread, because a large file is slow to parse and must not
    /// delay reports or heartbeats. Parsing also needs many times the file's size in memory, which
    /// can be reused once the thread has exited.
    async fn read(&mut self, revision: u64, yaml: String) -> FleetText {
        // In a simulation, threads would finish in a different order in each run.
        if crate::simulation::network().is_some() {
            return FleetText::read(revision, yaml);
        }
        let read = move || std::thread::spawn(move || FleetText::read(revision, yaml)).join();
        let mut reading = tokio::task::spawn_blocking(read);
        loop {
            match timeout(HEARTBEAT, &mut reading).await {
                Ok(Ok(Ok(text))) => return text,
                Ok(_) => {
                    return FleetText {
                        revision,
                        yaml: String::new(),
                        parsed: Err(
                            "the fleet file could not be parsed; see this agent's log for the \
                             cause"
                                .to_owned(),
                        ),
                    };
                }
                Err(_) => {
                    // Keep sending heartbeats while the fleet file is being parsed. Do not count
                    // them as unanswered, because replies are not read until parsing ends. A send
                    // error can be ignored here, because a full outgoing queue is detected after
                    // parsing.
                    let beat = self.activity.next();
                    self.activity.unanswered = 0;
                    let _ = self.say(Up::Heartbeat(beat));
                }
            }
        }
    }

    /// Acknowledges the decisions and configuration that this agent has applied, and includes the
    /// error if it rejected a configuration.
    fn acknowledge(&mut self) -> Result<(), OutboxFull> {
        // Postpone the acknowledgement if the outgoing queue is more than half full. Hundreds of
        // decisions may arrive before the connection gets a chance to write, and acknowledging each
        // would fill the queue.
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

    /// Sends a last report and a `Goodbye` message, and waits briefly for them to be delivered.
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
        // Ignore a full or closed queue, because the agent is stopping anyway. The `Goodbye`
        // message is then lost.
        let _ = self.say(Up::Goodbye(goodbye));
        drop((self.up, self.diversions));
        let rest = async { while let Ok(Some(_)) = down.try_next().await {} };
        let _ = timeout(FAREWELL, rest).await;
    }
}

fn deaf() -> End {
    End::Lost("the control plane is not reading from the stream".to_owned())
}

/// The heartbeat state of one stream.
#[derive(Debug)]
struct HeartbeatState {
    /// When the last message of any kind was received.
    received: Instant,
    /// The number of heartbeats sent since the last message was received.
    unanswered: u32,
    /// The first heartbeat nonce used on this stream. The agent's nonces are those in
    /// `first..next`.
    first: u64,
    next: u64,
}

impl HeartbeatState {
    fn new() -> Self {
        // Start the heartbeat nonces at a random value, so that the control plane's own nonces are
        // unlikely to be mistaken for the agent's. The value is in the lower half of the range, so
        // that counting up cannot overflow.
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

    /// Returns whether `nonce` belongs to a heartbeat that this agent sent.
    fn is_mine(&self, nonce: u64) -> bool {
        (self.first..self.next).contains(&nonce)
    }
}
