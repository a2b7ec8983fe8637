//! Connects to a control plane, and reconnects when the stream closes. `session.rs` handles the
//! messages on an established stream.

mod compression;
mod connection;
mod replicas;
mod survey;

use std::{net::SocketAddr, time::Duration};

pub(crate) use fleet_rules::session::PATIENCE;
use fleet_rules::{
    session::{SLOWLY, wait_after_go_away, wait_after_loss, wait_after_refusal},
    shed::ShedKey,
};
use futures_util::{StreamExt, TryStreamExt};
use rampmeter_api::v1::{self, connect_request::Message as Up, connect_response::Message as Down};
use tokio::{
    sync::{mpsc, watch},
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tonic_types::StatusExt;

pub use self::connection::ControlPlane;
pub(crate) use self::connection::Downstream;
use self::connection::{Connection, Upstream};
use crate::{
    dice::uniform,
    fleet::{
        drive::{Shared, stopped},
        link::QUEUE,
        reachability,
        session::Session,
    },
};

/// How long a connection attempt runs before other control planes are tried as well. An address in
/// a lost region does not respond at all.
const TRY_OTHERS_AFTER: Duration = Duration::from_secs(1);
/// The interval between log messages while no control plane is reachable.
const LOG_EVERY: Duration = Duration::from_mins(1);

/// Why a stream to the control plane closed.
#[derive(Debug)]
pub(crate) enum End {
    /// The stream could not be established, or it broke.
    Lost(String),
    /// The control plane rejected the agent.
    Refused(Status),
    /// The control plane asked the agent to reconnect after this delay.
    GoAway(Duration),
    /// The connected control plane replica has lost its store or uses a replaced one, so the agent
    /// moves. The value is the new replica's index in the address list.
    Move(usize),
    /// To spread agents evenly, this agent should move to the control plane at this index in the
    /// address list.
    Spread(usize),
    /// The agent is shutting down.
    Stopped,
}

/// Maintains a stream to one of several control planes, and reconnects when it closes.
#[derive(Debug)]
pub struct Dialer {
    control: Shared,
    addresses: Vec<ControlPlane>,
    /// A random ID that distinguishes this process from earlier and later ones of the same agent.
    instance: String,
    /// The agent's own address, which is shown to operators.
    address: SocketAddr,
    /// The number of failed connection attempts since the last `Welcome` message.
    attempts: u32,
    /// Whether the agent has made its final choice of control plane replica, after comparing the
    /// response times of all replicas. The flag is reset when a connection is lost.
    is_settled: bool,
    /// When the agent lost the control plane, and when it last logged a warning about that loss.
    /// The second time is used to limit how often the warning repeats.
    alone: (Instant, Option<Instant>),
}

impl Dialer {
    /// Creates a `Dialer`, which connects to the first control plane in `addresses` that responds.
    /// `address` is the agent's own address, which is shown to operators.
    pub fn new(control: Shared, addresses: Vec<ControlPlane>, address: SocketAddr) -> Self {
        Self {
            control,
            addresses,
            instance: uuid::Uuid::new_v4().to_string(),
            address,
            attempts: 0,
            is_settled: false,
            alone: (Instant::now(), None),
        }
    }

    /// Keeps the agent connected to a control plane until stopped.
    pub async fn run(self, stop: watch::Receiver<bool>) {
        let control = self.control.clone();
        let resolving = replicas::keep_resolved(self.addresses.clone());
        tokio::select! {
            biased;
            () = self.keep_connected(stop) => {}
            never = reachability::run(&control) => never,
            never = resolving => never,
        }
    }

    async fn keep_connected(mut self, mut stop: watch::Receiver<bool>) {
        let mut next = 0;
        loop {
            let (index, connected) = tokio::select! {
                biased;
                () = stopped(&mut stop) => return,
                connected = self.connect(next % self.addresses.len()) => connected,
            };
            let to = self.addresses[index].clone();
            let end = match connected {
                Ok(connection) => self.call((&to, index), connection, &mut stop).await,
                Err(end) => end,
            };
            self.control.lock().contact.is_rejected |=
                matches!(&end, End::Refused(status) if status.code() != Code::AlreadyExists);
            self.is_settled &= matches!(end, End::Spread(_));
            self.control.lock().disconnected(describe(&end));
            if matches!(end, End::Stopped) {
                return;
            }
            let wait = self.wait(&end);
            self.log(&to, &end, wait);
            next = match end {
                End::Move(index) | End::Spread(index) => index,
                _ => index + 1,
            };
            tokio::select! {
                biased;
                () = stopped(&mut stop) => return,
                () = sleep(wait) => {}
            }
        }
    }

    /// Connects to the control plane at index `first`. If that takes long, the others are tried at
    /// the same time. Returns the index that the result belongs to.
    async fn connect(&self, first: usize) -> (usize, Result<Connection, End>) {
        let who = &self.control.lock().identity.clone();
        let mut others = Vec::new();
        for index in (first + 1..self.addresses.len()).chain(0..first) {
            others.push(
                async move { Ok::<_, End>((index, self.addresses[index].connect(who).await?)) },
            );
        }
        let others = async {
            sleep(TRY_OTHERS_AFTER).await;
            network::race(others, network::ATTEMPT_DELAY).await
        };
        tokio::select! {
            biased;
            connected = self.addresses[first].connect(who) => (first, connected),
            Ok((index, connection)) = others => (index, Ok(connection)),
        }
    }

    /// Runs a stream to a control plane until it closes.
    async fn call(
        &mut self,
        (to, index): (&ControlPlane, usize),
        connection: Connection,
        stop: &mut watch::Receiver<bool>,
    ) -> End {
        let (up, queue) = mpsc::channel(QUEUE);
        let (diversions, diverted) = mpsc::channel(1);
        let queue = ReceiverStream::new(queue);
        let diverted = ReceiverStream::new(diverted).map(|report| v1::ConnectRequest {
            diversions: Some(report),
            ..Default::default()
        });
        let messages = futures_util::stream::select(queue, diverted).boxed();
        let opened = tokio::select! {
            biased;
            opened = self.open(&connection, &up, messages) => opened,
            () = stopped(stop) => return End::Stopped,
        };
        match opened {
            Err(end) => end,
            Ok((down, welcome)) => {
                self.attempts = 0;
                let session = Session::begin(&self.control, to, &welcome, up, diversions);
                let own =
                    replicas::own(&self.control, &self.addresses, index, &mut self.is_settled);
                let ended = tokio::select! {
                    biased;
                    ended = session.run(down, stop, self.addresses.len() > 1) => ended,
                    never = to.keep_valid(connection) => never,
                    index = replicas::better(&self.control, &self.addresses, index) => End::Move(index),
                    index = own => End::Spread(index),
                };
                self.alone = (Instant::now(), None);
                ended
            }
        }
    }

    /// Sends `Hello` and waits for `Welcome`.
    async fn open(
        &self,
        connection: &Connection,
        up: &mpsc::Sender<v1::ConnectRequest>,
        messages: Upstream,
    ) -> Result<(Downstream, v1::Welcome), End> {
        let mut hello = v1::ConnectRequest::from(Up::Hello(self.hello()));
        hello.backup = Some(self.control.lock().backup.for_hello().into());
        // Sending `Hello` cannot fail, because the outgoing queue is still empty.
        let _ = up.try_send(hello);
        let answered = timeout(PATIENCE, async {
            let mut down = connection.call(messages).await?;
            let first = down.try_next().await?;
            Ok::<_, Status>((down, first))
        });
        match answered.await {
            Err(_) => Err(End::Lost(format!("no response within {PATIENCE:?}"))),
            Ok(Err(status)) => Err(ended_by(status)),
            Ok(Ok((down, Some(first)))) => match first.message {
                Some(Down::Welcome(welcome)) => Ok((down, welcome)),
                Some(Down::GoAway(go)) => Err(go_away(&go)),
                _ => Err(End::Lost(
                    "the control plane's first message was not Welcome".to_owned(),
                )),
            },
            Ok(Ok((_, None))) => Err(End::Lost(
                "the stream closed before the control plane sent Welcome".to_owned(),
            )),
        }
    }

    fn hello(&self) -> v1::Hello {
        let control = self.control.lock();
        v1::Hello {
            agent: control.identity.agent.as_str().to_owned(),
            instance: self.instance.clone(),
            pop: control.identity.pop.as_str().to_owned(),
            version: control.kind.version(env!("CARGO_PKG_VERSION")),
            config_revision: control.config_revision(),
            held: control.decisions.to_wire(control.clock.now()),
            address: match self.address.port() {
                0 => String::new(),
                _ => self.address.to_string(),
            },
            held_services: control.steerings.to_wire(control.clock.now()),
            fleet: control.fleet.clone(),
            config_hash: match &control.yaml {
                Some((_, yaml)) => ShedKey::of(yaml.as_bytes()).bits(),
                None => 0,
            },
            // Only a connection that can expand patches sets this.
            reads_patches: false,
        }
    }

    /// Returns how long to wait before the next connection attempt.
    fn wait(&mut self, end: &End) -> Duration {
        match end {
            End::Stopped | End::Move(_) | End::Spread(_) => Duration::ZERO,
            End::GoAway(asked) => wait_after_go_away(*asked, uniform()),
            End::Refused(status) => {
                let asked = status.get_details_retry_info();
                wait_after_refusal(asked.and_then(|info| info.retry_delay), uniform())
            }
            End::Lost(_) => {
                let wait = wait_after_loss(self.attempts, self.addresses.len(), uniform());
                self.attempts += 1;
                wait
            }
        }
    }

    fn log(&mut self, to: &ControlPlane, end: &End, wait: Duration) {
        let address = &to.address;
        let again_in = format!("{wait:.1?}");
        match end {
            End::Refused(status) if status.code() == Code::AlreadyExists => tracing::error!(
                address,
                again_in,
                "another agent of this name is connected, or was a few seconds ago; if this \
                 persists, give one of them a different --id ({})",
                status.message()
            ),
            End::Refused(status) => tracing::error!(
                address,
                again_in,
                "the control plane rejected this agent: {}",
                status.message()
            ),
            End::Lost(why) => {
                let (since, logged) = &mut self.alone;
                let due = logged.is_none_or(|logged| logged.elapsed() >= LOG_EVERY);
                if due {
                    *logged = Some(Instant::now());
                    let seconds = since.elapsed().as_secs();
                    tracing::warn!(address, "no control plane for {seconds} s: {why}");
                }
            }
            End::GoAway(_) => {
                tracing::info!(
                    address,
                    again_in,
                    "the control plane asked this agent to reconnect later or to another replica"
                );
            }
            End::Move(_) => tracing::warn!(
                address,
                "the connected control plane replica cannot reach its store or uses a replaced one; \
                 moving to another replica"
            ),
            End::Spread(_) => tracing::info!(
                address,
                "moving to another replica, to spread agents evenly over the nearest replicas"
            ),
            End::Stopped => {}
        }
    }
}

pub(crate) fn go_away(go: &v1::GoAway) -> End {
    let wait = go.retry_in.and_then(|wait| Duration::try_from(wait).ok());
    End::GoAway(wait.unwrap_or_default())
}

/// Converts the gRPC status that closed a stream into a reason that determines when to reconnect.
pub(crate) fn ended_by(status: Status) -> End {
    let asked = status.get_details_retry_info();
    match status.code() {
        code if rampmeter_api::convert::is_refusal(code) => End::Refused(status),
        // The control plane is overloaded, and has said when to retry.
        _ if asked.is_some() => {
            End::GoAway(asked.and_then(|info| info.retry_delay).unwrap_or(SLOWLY))
        }
        _ => End::Lost(format!("{:?}: {}", status.code(), status.message())),
    }
}

/// Describes why a stream closed, for `/state`.
fn describe(end: &End) -> Option<String> {
    match end {
        End::Lost(why) => Some(why.clone()),
        End::Refused(status) => Some(format!("rejected: {}", status.message())),
        End::GoAway(_) => Some(
            "the control plane asked this agent to reconnect later or to another replica"
                .to_owned(),
        ),
        End::Move(_) => Some("the control plane could not reach the current store".to_owned()),
        End::Spread(_) | End::Stopped => None,
    }
}

/// Formats an error with its chain of causes, because tonic's own message is only "transport
/// error". A cause is skipped if the text already ends with it.
pub(crate) fn with_causes(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut cause = error.source();
    while let Some(error) = cause {
        let why = error.to_string();
        if !text.ends_with(&why) {
            text = format!("{text}: {why}");
        }
        cause = error.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{fleet::control::Control, tests::control::identity};

    #[test]
    fn a_control_plane_that_names_no_time_is_not_called_in_a_loop() {
        let control = Shared::new(Control::new(identity(), 1));
        let to = ControlPlane::new("http://127.0.0.1:1").expect("an address");
        let mut dialer = Dialer::new(control, vec![to], ([127, 0, 0, 1], 1).into());
        let at_once = go_away(&v1::GoAway {
            retry_in: Some(prost_types::Duration::default()),
            ..v1::GoAway::default()
        });
        assert!(dialer.wait(&at_once) >= Duration::from_millis(50));
    }
}
