//! Simulates the streams between agents and the control plane, including network delay.
//!
//! The control plane wakes its streams in a random order. To make runs reproducible, a single task
//! delivers all messages, ordered by time and then by agent.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use control_plane::simulation::Replica;
use futures_util::{Stream, StreamExt, stream::BoxStream};
use rampmeter_api::v1;
use tokio::{
    sync::{
        mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel},
        watch,
    },
    time::{Instant, sleep_until},
};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;

use crate::{
    model::{Clock, Stage},
    scenario::map::plane_is_back,
};

/// The minimum delay of a message, in seconds: one tick of the runtime's timer.
const LEAST: f64 = 0.001;

/// A message in transit.
struct Letter {
    due: Instant,
    agent: usize,
    deliver: Box<dyn FnOnce() + Send>,
}

/// A lone replica, and the network between it and all agents.
#[derive(Clone)]
pub(crate) struct Links {
    pub(super) wires: Wires,
    replica: watch::Sender<Arc<Replica>>,
}

/// The network between all agents and the control plane.
#[derive(Clone)]
pub(super) struct Wires {
    stage: Arc<Stage>,
    clock: Clock,
    letters: UnboundedSender<Letter>,
    /// The round-trip time beyond the map's, in seconds.
    detour: f64,
}

impl Links {
    pub(crate) fn new(stage: Arc<Stage>, clock: Clock, replica: Arc<Replica>) -> Self {
        Self {
            wires: Wires::new(stage, clock),
            replica: watch::Sender::new(replica),
        }
    }

    /// Returns the replica that is currently running.
    pub(super) fn replica(&self) -> Arc<Replica> {
        self.replica.borrow().clone()
    }

    /// Closes the agents' streams, and routes new streams to `replica`.
    pub(super) fn replace(&self, replica: Arc<Replica>) {
        self.replica.send_replace(replica);
    }

    /// Opens an agent's stream. While the control plane is unreachable, the stream never receives
    /// anything.
    pub(crate) fn call(
        &self,
        agent: usize,
        up: BoxStream<'static, v1::ConnectRequest>,
    ) -> BoxStream<'static, Result<v1::ConnectResponse, Status>> {
        let replica = self.replica();
        let mut next = self.replica.subscribe();
        self.wires.stream(agent, up, |up| async move {
            match replica.connect(up).await {
                Ok(down) => down.take_until(async move { next.changed().await }).boxed(),
                Err(refusal) => futures_util::stream::iter([Err(refusal)]).boxed(),
            }
        })
    }

    /// Opens one of an Envoy's two streams: runtime discovery if `is_runtime` is set, and otherwise
    /// load reporting.
    pub(super) fn call_as_envoy(
        &self,
        agent: usize,
        is_runtime: bool,
        up: BoxStream<'static, Bytes>,
    ) -> BoxStream<'static, Result<Bytes, Status>> {
        let replica = self.replica();
        self.wires.stream(agent, up, move |up| async move {
            replica.envoy(is_runtime, up).boxed()
        })
    }
}

impl Wires {
    pub(super) fn new(stage: Arc<Stage>, clock: Clock) -> Self {
        let (letters, posted) = unbounded_channel();
        tokio::spawn(deliver(posted));
        Self {
            stage,
            clock,
            letters,
            detour: 0.0,
        }
    }

    /// Returns the same network with a longer round trip.
    pub(super) fn with_detour(&self, detour: f64) -> Self {
        Self {
            detour,
            ..self.clone()
        }
    }

    /// Carries an agent's stream to `serve`, and the responses back.
    pub(super) fn stream<
        Up: Send + 'static,
        Down: Send + 'static,
        F: Future<Output = BoxStream<'static, Down>> + Send,
    >(
        &self,
        agent: usize,
        up: BoxStream<'static, Up>,
        serve: impl FnOnce(BoxStream<'static, Up>) -> F + Send + 'static,
    ) -> BoxStream<'static, Down> {
        let now = self.clock.now();
        if plane_is_back(&self.stage.scenario, now) > now {
            return futures_util::stream::pending().boxed();
        }
        let (to_plane, at_plane) = unbounded_channel();
        let (to_agent, at_agent) = unbounded_channel();
        tokio::spawn(self.clone().carry(agent, up, to_plane));
        let this = self.clone();
        tokio::spawn(async move {
            let down = serve(UnboundedReceiverStream::new(at_plane).boxed()).await;
            this.carry(agent, down, to_agent).await;
        });
        UnboundedReceiverStream::new(at_agent).boxed()
    }

    /// Forwards each message from `from` to `to` after the network delay, and then closes `to` in
    /// the same way.
    async fn carry<T: Send + 'static>(
        self,
        agent: usize,
        mut from: impl Stream<Item = T> + Unpin,
        to: UnboundedSender<T>,
    ) {
        while let Some(message) = from.next().await {
            let to = to.clone();
            // Ignore send errors, because the receiver may have closed the stream.
            self.post(agent, move || drop(to.send(message)));
        }
        self.post(agent, move || drop(to));
    }

    /// Schedules `deliver` to run after the network delay between `agent` and the control plane, in
    /// either direction.
    pub(super) fn post(&self, agent: usize, deliver: impl FnOnce() + Send + 'static) {
        let Stage { scenario, map, .. } = &*self.stage;
        let now = self.clock.now();
        let arrival =
            map.arrival_at_plane(scenario, scenario.pop_of(agent), now) + self.detour / 2.0;
        if let Some(due) = self.clock.instant(arrival.max(now + LEAST)) {
            let deliver = Box::new(deliver);
            // Sending fails only when the runtime shuts down, which stops the delivery task.
            let _ = self.letters.send(Letter {
                due,
                agent,
                deliver,
            });
        }
    }
}

async fn deliver(mut posted: UnboundedReceiver<Letter>) {
    let mut waiting = BTreeMap::<(Instant, usize, u64), Letter>::new();
    for number in 0_u64.. {
        let first = waiting.first_key_value().map(|(_, letter)| letter.due);
        tokio::select! {
            biased;
            letter = posted.recv() => match letter {
                Some(letter) => drop(waiting.insert((letter.due, letter.agent, number), letter)),
                None => return,
            },
            () = async { sleep_until(first.unwrap_or_else(Instant::now)).await }, if first.is_some() => {
                let later = waiting.split_off(&(Instant::now(), usize::MAX, 0));
                for letter in std::mem::replace(&mut waiting, later).into_values() {
                    (letter.deliver)();
                }
            }
        }
    }
}
