//! Runs the demo's fleet and traffic, and displays their state. The fleet is observed only through
//! its public gRPC API, so the demo shows what an operator would see.

use std::time::{Duration, Instant};

use anyhow::Context;
use rampmeter_api::v1::{
    self, Backend, BreakerState, Event, EventKind, fleet_service_client::FleetServiceClient,
};
use tokio::sync::mpsc;
use tonic::transport::{Channel, Endpoint};

use crate::{
    backend::ScriptedBackend,
    fleet::Fleet,
    load::{Running, Tally},
    patience::Wait,
    scene::{self, Backends, MAX_PENDING, PAYMENTS_RATE, SEARCH_RATE},
    view::{View, bar, human},
};

/// The interval between two redraws of the live status.
const FRAME: Duration = Duration::from_millis(100);

/// The capacity of the queue of events waiting to be displayed. The demo produces only a few dozen.
const EVENTS_WAITING: usize = 1024;

const SECOND: Duration = Duration::from_secs(1);

/// The running demo: the fleet, its backends, the traffic and the terminal output.
pub struct Stage {
    /// The demo's terminal output.
    pub view: View,
    /// The scripted backends.
    pub backends: Backends,
    /// The control plane and its agents.
    pub fleet: Fleet,
    /// The traffic for the payments service.
    pub payments: Running,
    /// The traffic for the search service.
    pub search: Running,
    /// The control plane's events about the failing backend, oldest first, with their arrival
    /// times.
    pub events: Vec<(Instant, Event)>,
    api: FleetServiceClient<Channel>,
    incoming: mpsc::Receiver<(Instant, Event)>,
    /// The failing backend as the control plane last described it.
    victim: Backend,
    drawn: Instant,
}

impl Stage {
    /// Starts the backends, the fleet and the traffic, once every agent is ready.
    ///
    /// # Errors
    ///
    /// Fails if a component does not start.
    pub async fn set(mut view: View) -> anyhow::Result<Self> {
        let backends = Backends::start().await?;
        let fleet = Fleet::start(&backends.fleet_file()).await?;
        let endpoint = Endpoint::from_shared(format!("http://{}", fleet.control_plane))?;
        let api = FleetServiceClient::new(
            endpoint
                .connect()
                .await
                .context("cannot connect to the control plane")?,
        );
        let incoming = listen(api.clone()).await?;
        view.tell(format!(
            "started a control plane, {} gateway agents in {} POPs and 3 backends on this machine",
            fleet.agents.iter().count(),
            scene::POPS.len(),
        ));
        let addresses = fleet.agents.addresses();
        Ok(Self {
            view,
            payments: scene::load(&addresses, "payments", PAYMENTS_RATE, 1)
                .start_yielding(MAX_PENDING),
            search: scene::load(&addresses, "search", SEARCH_RATE, 2).start_yielding(MAX_PENDING),
            backends,
            fleet,
            events: Vec::new(),
            api,
            incoming,
            victim: Backend::default(),
            drawn: Instant::now() - FRAME,
        })
    }

    /// Keeps displaying events and the live status until `holds` returns true.
    ///
    /// # Errors
    ///
    /// Fails if the condition is not met within [`PATIENCE`](crate::patience::PATIENCE), which is
    /// extended on a slow machine.
    pub async fn until(
        &mut self,
        what: &str,
        mut holds: impl FnMut(&Self) -> bool,
    ) -> anyhow::Result<()> {
        let mut wait = Wait::default();
        loop {
            while let Ok((at, event)) = self.incoming.try_recv() {
                self.receive(at, event);
            }
            if self.drawn.elapsed() >= FRAME {
                self.draw().await?;
                self.drawn = Instant::now();
            }
            if holds(self) {
                return Ok(());
            }
            wait.poll(what).await?;
        }
    }

    /// Returns the time when the failing backend's breaker first entered `state` after `start`.
    pub fn reached(&self, state: BreakerState, start: Instant) -> Option<Instant> {
        let mut moves = self
            .events
            .iter()
            .filter(|(at, event)| *at >= start && event.kind() == EventKind::Transition);
        moves
            .find(|(_, event)| event.to_state() == state)
            .map(|(at, _)| *at)
    }

    /// Returns the time of the first event of the given kind after `start`.
    pub fn happened(&self, kind: EventKind, start: Instant) -> Option<Instant> {
        let mut events = self.events.iter().filter(|(at, _)| *at >= start);
        events
            .find(|(_, event)| event.kind() == kind)
            .map(|(at, _)| *at)
    }

    /// Returns whether the failing backend admits all requests again, in every POP.
    pub(crate) fn is_restored(&self) -> bool {
        let pops = &self.victim.pops;
        self.victim.admission() >= 1.0 && pops.iter().all(|pop| pop.admission() >= 1.0)
    }

    fn receive(&mut self, at: Instant, event: Event) {
        if event.backend == scene::VICTIM {
            self.view.tell_at(at, line(&event));
            self.events.push((at, event));
        }
    }

    async fn draw(&mut self) -> anyhow::Result<()> {
        let request = v1::ListBackendsRequest::default();
        let backends = self.api.list_backends(request).await?.into_inner().backends;
        if let Some(victim) = backends
            .iter()
            .find(|backend| backend.name == scene::VICTIM)
        {
            self.victim.clone_from(victim);
        }
        let lately = Instant::now() - SECOND;
        let records = [self.payments.lately(lately), self.search.lately(lately)].concat();
        let tally = Tally::of(&records);
        let mut refusals: Vec<_> = records
            .iter()
            .filter(|r| r.is_refused())
            .map(|r| r.latency)
            .collect();
        refusals.sort();
        let clients = format!(
            "served {:>4}/s   rejected {:>4}/s   failed {:>4}/s",
            tally.served, tally.refused, tally.failed
        );
        let waited = refusals
            .get(refusals.len() / 2)
            .map_or(String::new(), |wait| {
                format!("   (rejections take {})", human(*wait))
            });
        let rows: Vec<_> = backends.iter().map(|backend| self.row(backend)).collect();
        let mut lines = vec![String::new()];
        lines.extend(rows.iter().map(|row| format!("  {}", row.long)));
        lines.push(format!("  {:<18} {clients}{waited}", "clients"));
        let short = || {
            let rows: Vec<_> = rows.iter().map(|row| row.short.clone()).collect();
            format!(
                "{} | clients: {} served, {} rejected, {} failed",
                rows.join(" | "),
                tally.served,
                tally.refused,
                tally.failed
            )
        };
        self.view.status(&lines, short);
        Ok(())
    }

    fn row(&self, backend: &Backend) -> Row {
        let state = backend.state().word().to_owned();
        let rate = self.scripted(&backend.name).map_or(0, |scripted| {
            scripted
                .receipts()
                .between(Instant::now() - SECOND, Instant::now())
        });
        let percent = backend.admission() * 100.0;
        let shown = bar(backend.admission());
        Row {
            long: format!(
                "{:<18} {state:<10} {shown} {percent:>4.0} % admitted   {rate:>4} req/s",
                backend.name
            ),
            short: format!("{} {state} {percent:.0} % {rate}/s", backend.name),
        }
    }

    fn scripted(&self, name: &str) -> Option<&ScriptedBackend> {
        let Backends { east, west, search } = &self.backends;
        [east, west, search]
            .into_iter()
            .find(|backend| backend.name() == name)
    }
}

struct Row {
    long: String,
    short: String,
}

/// Subscribes to the control plane's events, and returns a channel that receives them with their
/// arrival times.
pub(crate) async fn listen(
    mut api: FleetServiceClient<Channel>,
) -> anyhow::Result<mpsc::Receiver<(Instant, Event)>> {
    let mut stream = api
        .watch_events(v1::WatchEventsRequest::default())
        .await?
        .into_inner();
    let (sender, events) = mpsc::channel(EVENTS_WAITING);
    tokio::spawn(async move {
        while let Ok(Some(message)) = stream.message().await {
            let Some(event) = message.event else { continue };
            if sender.send((Instant::now(), event)).await.is_err() {
                return;
            }
        }
    });
    Ok(events)
}

/// Formats an event as a line of the timeline.
fn line(event: &Event) -> String {
    let state = |state: BreakerState| state.word();
    match event.kind() {
        EventKind::Transition => {
            format!(
                "{} → {}: {}",
                state(event.from_state()),
                state(event.to_state()),
                event.summary
            )
        }
        _ => event.summary.clone(),
    }
}
