//! The writing half of an agent's stream, which sends whatever has changed since its last message.
//! The connection polls it for one message at a time, so a decision reaches the socket without
//! passing through a queue.

mod triggers;

use std::{
    collections::{BTreeMap, VecDeque},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
    time::Duration,
};

use bytes::Bytes;
use fleet_rules::report_requests::pace;
use futures_util::{Stream, StreamExt};
use prost::Message as _;
use rampmeter_api::{
    convert::duration,
    v1::{self, connect_response::Message},
};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::WatchStream;
use tonic::Status;

use self::triggers::{Trigger, Triggers};
use super::{StreamContext, grpc::Outbound, handshake::Accepted};
use crate::{
    decisions::{
        published::{Changes, Position},
        splits,
        write_regions::Published,
    },
    recovery::backup::stream::{Exchange, Step},
    state::{
        StateContext, clock::jitter, config::ActiveConfig, endpoint_drains, sessions::Session,
    },
};

/// The first nonce of the control plane's heartbeats. Agents use lower nonces, so their own
/// heartbeats never look like responses to ours.
pub(super) const OUR_NONCES: u64 = 1 << 63;

/// How long an agent may keep applying its decisions after the control plane last confirmed them.
const VALID_FOR: Duration = Duration::from_secs(30);

/// The period over which agents spread their reconnections after being told to disconnect.
const COME_BACK_WITHIN: Duration = Duration::from_secs(2);

/// The stream of messages to one agent.
pub(crate) struct Writer {
    ctx: Arc<StreamContext>,
    session: Arc<Session>,
    table: WatchStream<u64>,
    triggers: Triggers,
    /// The encoded messages that are ready to be sent to the agent. The queue stays short, because
    /// handling one event adds at most four messages.
    waiting: VecDeque<Bytes>,
    /// When set, the stream ends with this result once the waiting messages are sent.
    end: Option<Result<(), Box<Status>>>,
    /// Whether to fetch only urgent changes or all changes from the decision table for the agent's
    /// next message, or `None` if no fetch is due.
    due: Option<Changes>,
    /// The position in the decision table up to which changes have been sent to the agent, or
    /// `None` if the agent still needs the full set of decisions.
    sent: Option<Position>,
    /// Whether the control plane is ready to send decisions to this agent.
    is_settled: bool,
    /// The fleet identity that was sent to the agent, or empty if none was sent yet.
    fleet: String,
    /// Whether the agent is reconnecting, copied from [`Accepted::returns`]. If so, it is sent no
    /// decisions until those that it sent on connecting have been checked.
    returns: bool,
    /// Whether messages to the agent are withheld until the agent's backup has been merged into the
    /// control plane's state. Copied from [`Exchange::holds_back`].
    holds_back: bool,
    /// The revision and hash of the last fleet file that was sent.
    config_sent: (u64, u64),
    /// The hash of the fleet file that the agent had when it connected, used to avoid sending the
    /// same file again. It is 0 if the agent had no file, and after the first configuration
    /// message.
    config_hash: u64,
    /// The stage of a gradual configuration rollout that was last sent to the agent, kept so that
    /// only changes are sent.
    stage: v1::Stage,
    /// The sequence number of the last ejections that were sent.
    ejections_sent: u64,
    /// The write regions that were last sent. Decisions wait until there are some, because an agent
    /// starts to send writes when it gets its first decisions.
    write_regions_sent: Option<Arc<Published>>,
    /// The message in the last patch of each kind, or `None` if the agent reads no patches.
    bases: Option<BTreeMap<v1::PatchKind, Bytes>>,
    nonce: u64,
}

impl Stream for Writer {
    type Item = Outbound;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Outbound>> {
        loop {
            if let Some(message) = self.waiting.pop_front() {
                return Poll::Ready(Some(Ok(message)));
            }
            if let Some(end) = &mut self.end {
                let error = std::mem::replace(end, Ok(())).err();
                return Poll::Ready(error.map(|status| Err(*status)));
            }
            if let Some(decisions) = self.decisions() {
                return Poll::Ready(Some(Ok(decisions)));
            }
            if let Poll::Ready(Some(trigger)) = self.triggers.poll_next_unpin(context) {
                self.handle(trigger);
            } else if self.table.poll_next_unpin(context).is_pending() {
                return Poll::Pending;
            }
            self.due.get_or_insert(Changes::Urgent);
        }
    }
}

impl Writer {
    /// Creates the stream of messages to an agent, starting with `Welcome`. The task that reads the
    /// agent's messages forwards the agent's heartbeats through `heartbeats`, and uses `refused` to
    /// close the stream.
    pub(super) fn new(
        ctx: Arc<StreamContext>,
        accepted: Accepted,
        heartbeats: mpsc::Receiver<u64>,
        refused: oneshot::Receiver<Status>,
        backups: Exchange,
    ) -> Self {
        let session = accepted.session;
        session.told().acknowledges_within = pace::acknowledge_within(ctx.sessions.count());
        let mut writer = Self {
            // Subscribe to the decision table before reading it for the first time, so that no
            // change is missed.
            table: WatchStream::from_changes(ctx.published.watch()),
            triggers: triggers::all(&ctx, &session, accepted.granted, heartbeats, refused),
            fleet: identity_of(ctx.as_ref()),
            ctx,
            session,
            waiting: VecDeque::new(),
            end: None,
            due: Some(Changes::Urgent),
            sent: None,
            is_settled: false,
            returns: accepted.returns,
            holds_back: backups.holds_back,
            // Start as if the agent had no configuration, so that it is always sent one. The
            // agent's revision number cannot be trusted: a store that lost its data restarts its
            // numbering, so equal numbers may refer to different files.
            config_sent: (0, 0),
            config_hash: accepted.config_hash,
            stage: v1::Stage::default(),
            ejections_sent: 0,
            write_regions_sent: None,
            bases: accepted.reads_patches.then(BTreeMap::new),
            nonce: OUR_NONCES,
        };
        writer
            .triggers
            .push(backups.steps.map(Trigger::Backup).boxed());
        writer.send(Message::Welcome(writer.welcome()));
        writer.follow_state();
        writer
    }

    fn handle(&mut self, trigger: Trigger) {
        let now = self.ctx.clock.now();
        let message = match trigger {
            Trigger::State => return self.follow_state(),
            // Send a new `Welcome`, which lists the trusted CAs. The agent must trust a new CA
            // before that CA signs this replica's certificate.
            Trigger::Authority => Some(Message::Welcome(self.welcome())),
            Trigger::Probes(assigned) => assigned.map(|a| Message::ProbeAssignment(a.wire())),
            Trigger::Trial(grant) => grant.wire(now).map(Message::TrialGrant),
            Trigger::Quotas => self.session.quotas.take(now).map(Message::QuotaGrant),
            Trigger::Allowances => return self.send_allowances(),
            Trigger::DrainedEndpoints => return self.send_drained_endpoints(),
            Trigger::Ejections => return self.send_ejections(),
            Trigger::WriteRegions => return self.send_write_regions(),
            Trigger::ReplicaStatus => return self.send_replica_status(),
            Trigger::Rollbacks => return self.send_rollbacks(),
            Trigger::Backup(Step::Send(message)) => return self.waiting.push_back(message),
            Trigger::Backup(Step::Patch(message)) => {
                return self.send_patched(v1::PatchKind::Backup, message);
            }
            Trigger::Backup(Step::Release) => return self.release(),
            Trigger::Ask => self.session.asking.take().map(Message::ReportNow),
            Trigger::Pong(nonce) => Some(Message::Heartbeat(v1::Heartbeat { nonce })),
            Trigger::Ping => {
                self.due = Some(Changes::All);
                self.nonce += 1;
                self.session.ping(self.nonce);
                Some(Message::Heartbeat(v1::Heartbeat { nonce: self.nonce }))
            }
            Trigger::Tick => None,
            Trigger::End(refusal) => {
                self.end = Some(refusal.map_or(Ok(()), Err));
                None
            }
        };
        if let Some(message) = message {
            self.send(message);
        }
    }

    /// Sends the messages that were withheld while the agent's backup was being merged.
    fn release(&mut self) {
        if !std::mem::take(&mut self.holds_back) {
            return;
        }
        if self.ctx.journal.lock().is_read {
            self.send_drained_endpoints();
            self.send_rollbacks();
        }
        self.follow_state();
    }

    fn follow_state(&mut self) {
        if *self.ctx.shutting_down.borrow() {
            return self.go_away("this replica is shutting down");
        }
        let dismissed = self.session.dismissed.borrow().clone();
        if !dismissed.is_empty() {
            return self.go_away(&dismissed);
        }
        if self.holds_back {
            return;
        }
        let fleet = self.ctx.config();
        let active = self.ctx.config();
        let reduced = active
            .as_ref()
            .and_then(|f| f.file_for(&self.session.who.version));
        if let Some(fleet) = active.as_deref().or(fleet.as_deref()) {
            self.send_config(fleet, reduced);
        }
        self.send_stage();
        self.send_identity();
        self.send_write_regions();
        let identified = !self.returns || !self.fleet.is_empty();
        self.is_settled = identified && fleet.is_some() && *self.ctx.settled.borrow();
    }

    fn welcome(&self) -> v1::Welcome {
        let agents = self.ctx.sessions.count();
        v1::Welcome {
            replica: self.ctx.name.as_str().to_owned(),
            calm_interval: Some(duration(pace::CALM_REPORTS)),
            hot_interval: Some(duration(pace::hot_reports(agents))),
            valid_for: Some(duration(VALID_FOR)),
            fleet: self.fleet.clone(),
            authorities: match &self.ctx.auth.access.pki {
                Some(pki) => pki.current().roots.pem().to_owned(),
                None => String::new(),
            },
            acknowledge_within: Some(duration(pace::acknowledge_within(agents))),
            heartbeat_after: Some(duration(pace::heartbeat_after(agents))),
            reads_patches: true,
        }
    }

    /// Sends the fleet identity if it has changed, followed by a new snapshot of all decisions. The
    /// identity must come first, because the agent may hold decisions from another fleet, whose
    /// version numbers cannot be compared with ours.
    fn send_identity(&mut self) {
        let now = identity_of(self.ctx.as_ref());
        if now != self.fleet {
            self.fleet = now;
            self.sent = None;
            self.send(Message::Welcome(self.welcome()));
        }
    }

    /// Sends the fleet file to the agent if the file has changed. If `reduced` is given, it is sent
    /// instead. It is a copy of the file without the services that need a newer agent version.
    fn send_config(&mut self, current: &ActiveConfig, reduced: Option<&str>) {
        if !current.file.pops.contains_key(&self.session.who.pop) {
            let pop = &self.session.who.pop;
            self.session
                .dismiss(&format!("POP {pop} is no longer in the configuration"));
        }
        if (current.revision, current.yaml_hash) == self.config_sent {
            return;
        }
        self.config_sent = (current.revision, current.yaml_hash);
        // Forget which stage of a gradual configuration rollout the agent was sent, because
        // activating a new fleet file ends that stage.
        self.stage = v1::Stage::default();
        let held = std::mem::take(&mut self.config_hash);
        let unchanged = held != 0 && held == current.yaml_hash && reduced.is_none();
        let config = v1::Config {
            revision: current.revision,
            yaml: if unchanged {
                String::new()
            } else {
                reduced.unwrap_or(&current.yaml).to_owned()
            },
            unchanged,
        };
        let response = v1::ConnectResponse::from(Message::Config(config));
        self.send_patched(v1::PatchKind::FleetFile, response.encode_to_vec().into());
    }

    /// Returns an encoded message with the decision changes that the agent has not been sent yet,
    /// or `None` if there is nothing to send now.
    fn decisions(&mut self) -> Option<Bytes> {
        let is_ready = self.is_settled && self.write_regions_sent.is_some();
        let changes = self.due.take().filter(|_| is_ready)?;
        let now = self.ctx.clock.now();
        let (message, sent) = self.ctx.published.news(self.sent, changes, now)?;
        self.sent = Some(sent);
        self.session.told().send(sent.sequence());
        Some(message)
    }

    fn send_stage(&mut self) {
        let mut message = v1::ConnectResponse::default();
        let (_, base) = self.config_sent;
        message.stage = self
            .ctx
            .rollouts
            .news(self.ctx.as_ref(), &self.session, base, &mut self.stage)
            .map(Box::new);
        match &message.stage {
            Some(stage) if stage.yaml.is_empty() => {
                self.waiting.push_back(message.encode_to_vec().into());
            }
            Some(_) => self.send_patched(v1::PatchKind::FleetFile, message.encode_to_vec().into()),
            None => {}
        }
    }

    fn send_allowances(&mut self) {
        let Some(mut allowances) = self.session.allowances.take() else {
            return;
        };
        let encode = |allowances| {
            let message = v1::ConnectResponse {
                allowances: Some(allowances),
                ..Default::default()
            };
            Bytes::from(message.encode_to_vec())
        };
        let checks = v1::Allowances {
            connection_checks: allowances.connection_checks.take(),
            ..Default::default()
        };
        if allowances != v1::Allowances::default() {
            self.waiting.push_back(encode(allowances));
        }
        if checks.connection_checks.is_some() {
            self.send_patched(v1::PatchKind::Connections, encode(checks));
        }
    }

    fn send_drained_endpoints(&mut self) {
        if self.holds_back {
            return;
        }
        let message = v1::ConnectResponse {
            drained_endpoints: Some(endpoint_drains::for_agents(self.ctx.as_ref())),
            ..Default::default()
        };
        self.waiting.push_back(message.encode_to_vec().into());
    }

    fn send_ejections(&mut self) {
        let (who, now) = (&self.session.who, self.ctx.clock.now());
        let message = v1::ConnectResponse {
            ejections: self.ctx.ejections.news(who, &mut self.ejections_sent, now),
            ..Default::default()
        };
        if message.ejections.is_some() {
            self.waiting.push_back(message.encode_to_vec().into());
        }
    }

    fn send_write_regions(&mut self) {
        let published = self.ctx.write_regions.changed.borrow().clone();
        let Some(published) = published.filter(|_| !self.holds_back) else {
            return;
        };
        let agent = &self.session.who.agent;
        let sent = self.write_regions_sent.replace(published.clone());
        let sent = sent.unwrap_or_default();
        self.waiting.extend(published.news(&sent, agent));
    }

    fn send_rollbacks(&mut self) {
        if self.holds_back {
            return;
        }
        let message = v1::ConnectResponse {
            rolled_back_splits: Some(splits::for_agents(&self.ctx.journal)),
            ..Default::default()
        };
        self.waiting.push_back(message.encode_to_vec().into());
    }

    fn send_replica_status(&mut self) {
        let status = self.ctx.replica_status.borrow().clone();
        if status.store.is_none() {
            return;
        }
        let message = v1::ConnectResponse {
            replica_status: Some(Box::new((*status).clone())),
            ..Default::default()
        };
        self.waiting.push_back(message.encode_to_vec().into());
    }

    fn go_away(&mut self, reason: &str) {
        self.send(Message::GoAway(v1::GoAway {
            reason: reason.to_owned(),
            retry_in: Some(duration(COME_BACK_WITHIN.mul_f64(jitter()))),
        }));
        self.end = Some(Ok(()));
    }

    fn send_patched(&mut self, kind: v1::PatchKind, mut message: Bytes) {
        if let Some(bases) = &mut self.bases {
            let base = bases.entry(kind).or_default();
            message = self.ctx.patches.pack(kind, base, message);
        }
        self.waiting.push_back(message);
    }

    fn send(&mut self, message: Message) {
        let response = v1::ConnectResponse::from(message);
        self.waiting.push_back(response.encode_to_vec().into());
    }
}

fn identity_of(ctx: &StateContext) -> String {
    let identity = ctx.fleet_identity.borrow();
    identity
        .as_ref()
        .map_or_else(String::new, |i| i.fleet.clone())
}
