//! An agent's core on real sockets, with scripted peers.

use std::{
    net::SocketAddr,
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};

use arc_swap::ArcSwap;
use breaker_core::{Mix, breaker::Version, ids::PopId, time::Timestamp};
use fleet_client::{
    admit::{
        backend::Backend,
        counts::{
            diversion::{DiversionCounts, DiversionReason, Diverted},
            recorder::Tally,
        },
        lease::Lease,
        refusal::RefusalReason,
        routing::RegionRouting,
        rule::{AdmissionRule, Rule},
        service::Service,
        snapshot::Snapshot,
    },
    clock::Clock,
    config::configuration::ConfigSource,
    fleet::{control::Control, local::Identity},
};
use fleet_config::{FleetFile, HostConfig, UpstreamLimits};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    sync::{Notify, oneshot, watch},
};

use crate::{
    backend::tls::Tls,
    config::host::Host,
    core::Edge,
    serve::{listener::Listeners, server::Server},
    telemetry::setup::Telemetry,
};

/// Waits, but not for ever.
pub(super) async fn within<T>(work: impl Future<Output = T>) -> T {
    test_support::within("it happens", work).await
}

/// A free port of this machine.
pub(super) fn local() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// One step of a held clock.
const TICK: Duration = Duration::from_millis(5);

/// Stops the clock of this runtime, and moves it by a [`TICK`] at each notice.
fn hold_clock(tick: Arc<Notify>) {
    tokio::time::pause();
    // tokio skips a paused clock to its next timer, unless a blocking task runs.
    let (running, ended) = oneshot::channel::<()>();
    tokio::task::spawn_blocking(|| ended.blocking_recv());
    tokio::spawn(async move {
        let _running = running;
        loop {
            tick.notified().await;
            tokio::time::advance(TICK).await;
        }
    });
}

/// A running data plane of one core.
pub(super) struct Rig {
    pub(super) address: SocketAddr,
    table: Arc<ArcSwap<Snapshot>>,
    control: std::sync::Mutex<Control>,
    drain: watch::Sender<bool>,
    server: Server,
    pub(super) telemetry: Telemetry,
    /// The backend of [`Self::with_request`], which must go on listening.
    backend: Option<Scripted>,
    /// Moves its clock, if that is held.
    tick: Option<Arc<Notify>>,
}

impl Rig {
    /// With a fleet file whose only POP is `p`.
    pub(super) fn start(fleet: &str) -> Self {
        let rig = Self::unconfigured();
        rig.configure(fleet);
        rig
    }

    pub(super) fn unconfigured() -> Self {
        Self::on(&[local()], &Edge::default())
    }

    /// Starts an agent with these listeners.
    pub(super) fn on(listeners: &[SocketAddr], edge: &Edge) -> Self {
        Self::launch(listeners, edge, None)
    }

    /// With a clock that moves only in [`Self::while_time_passes`], so that a test need not be
    /// quicker than a short time-out.
    pub(super) fn with_held_clock(fleet: &str) -> Self {
        let rig = Self::launch(&[local()], &Edge::default(), Some(Arc::default()));
        rig.configure(fleet);
        rig
    }

    /// Moves the held clock until `work` is done.
    pub(super) async fn while_time_passes<T>(&self, work: impl Future<Output = T>) -> T {
        let tick = self.tick.as_ref().expect("its clock is held");
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(TICK, &mut work).await {
                Ok(done) => return done,
                Err(_) => tick.notify_one(),
            }
        }
    }

    fn launch(listeners: &[SocketAddr], edge: &Edge, tick: Option<Arc<Notify>>) -> Self {
        let pop = PopId::new("p").expect("a name");
        let control = Control::new(
            Identity {
                pop,
                ..crate::tests::control::identity()
            },
            1,
        );
        control.extend(&crate::attached::Proxy);
        let table = control.table.clone();
        // One of several: each logs its part of the failures, so a test need not make a
        // thousand a second.
        let telemetry = Telemetry::new(8);
        let gate = control.gates().remove(0);
        let listeners = Listeners::bind_all(listeners, 1).expect("free ports");
        let (drain, draining) = watch::channel(false);
        let edge = Edge {
            telemetry: telemetry.clone(),
            ..edge.clone()
        };
        let held = tick.clone();
        let prepare = move || held.into_iter().for_each(hold_clock);
        let server = Server::start_with(listeners, vec![gate], &edge, &draining, prepare);
        let server = server.expect("a thread");
        Self {
            address: server.addresses()[0],
            table,
            control: control.into(),
            drain,
            server,
            telemetry,
            backend: None,
            tick,
        }
    }

    /// With limits of its own towards backends.
    pub(super) fn with_upstream(limits: UpstreamLimits) -> Self {
        Self::with_host(HostConfig {
            upstream: limits,
            ..HostConfig::default()
        })
    }

    pub(super) fn with_host(config: HostConfig) -> Self {
        let host = Host {
            limits: config.limits.clone(),
            config,
            ..Host::default()
        };
        let edge = Edge {
            host: Arc::new(ArcSwap::from_pointee(host)),
            ..Edge::default()
        };
        Self::on(&[local()], &edge)
    }

    /// The first listener's address.
    pub(super) fn addresses(&self) -> &[SocketAddr] {
        self.server.addresses()
    }

    /// With one service `s` in one region `r` of one endpoint, and more settings
    /// of it.
    pub(super) fn in_front_of(endpoint: SocketAddr, settings: &str) -> Self {
        Self::start(&fleet(&[("r", endpoint)], settings))
    }

    /// As [`Self::in_front_of`], with a client's request whose header the backend has read.
    pub(super) async fn with_request(settings: &str, request: &str) -> (Self, Wire, Wire) {
        let backend = Scripted::start().await;
        let mut rig = Self::in_front_of(backend.address, settings);
        let mut client = rig.client().await;
        client.write(request).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        rig.backend = Some(backend);
        (rig, client, upstream)
    }

    pub(super) fn configure(&self, fleet: &str) {
        let file = FleetFile::parse(fleet, "test").expect("a good fleet file");
        let mut control = self.control.lock().expect("no test has panicked");
        let (revision, now) = (control.config_revision() + 1, control.clock.now());
        control
            .install_file(ConfigSource::File, revision, file, now)
            .expect("it has the POP");
    }

    /// The servers that region `r` trusts.
    pub(super) fn trust(&self) -> Arc<Tls> {
        let tls = crate::attached::Dialing::of(&self.backend("r").shared)
            .tls
            .load_full();
        tls.expect("its endpoints speak TLS")
    }

    pub(super) fn backend(&self, region: &str) -> Arc<Backend> {
        let table = self.table.load();
        let mut backends = table.backends();
        let found = backends.find(|backend| backend.name.region() == region);
        found.expect("it is configured").clone()
    }

    /// Refuses everything for a region.
    pub(super) fn refuse(&self, region: &str, reason: RefusalReason, until: Duration) {
        self.shut(region, reason, until, Vec::new());
    }

    /// As if region `r` had answered a request just before the agent started.
    pub(super) fn has_answered(&self) {
        let at = Clock::new().now() - Duration::from_millis(10);
        self.backend("r").shards[0].answered(at);
        self.backend("r").shared.stall.served(at);
    }

    /// Lets a region have one trial.
    pub(super) fn grant_trial(&self, region: &str) -> Arc<Lease> {
        let (start, long) = (Timestamp::default(), Duration::from_secs(1 << 32));
        let lease = Arc::new(Lease::new(
            "1".to_owned(),
            start,
            long,
            Duration::ZERO,
            false,
        ));
        self.shut(region, RefusalReason::HalfOpen, long, vec![lease.clone()]);
        lease
    }

    fn shut(&self, region: &str, reason: RefusalReason, until: Duration, leases: Vec<Arc<Lease>>) {
        let rule = AdmissionRule {
            rule: Rule::Refuse {
                reason,
                until: Timestamp::from_millis(until.as_millis() as u64),
                ramp: Duration::ZERO,
                leases,
            },
            version: Version {
                epoch: 3,
                revision: 42,
            },
            mix: Mix::default(),
            shadow: false,
        };
        self.backend(region).shared.stance.store(Arc::new(rule));
    }

    /// Sets the plan of service `s`.
    pub(super) fn steer(&self, routing: impl FnOnce(&Service, &mut RegionRouting)) {
        let table = self.table.load();
        let service = &table.services["s"];
        let mut next = RegionRouting::in_order(service.regions.len());
        next.version = Version {
            epoch: 3,
            revision: 42,
        };
        routing(service, &mut next);
        service.way.store(Arc::new(next));
    }

    /// Waits until every name of a region's endpoints has addresses.
    pub(super) async fn resolved(&self, region: &str) {
        let backend = self.backend(region);
        let targets = || backend.shared.addresses.targets();
        within(async {
            while targets().iter().any(|target| target.address.is_none()) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        })
        .await;
    }

    /// Waits until so many requests wait for a place at region `r`.
    pub(super) async fn queued(&self, count: u32) {
        let backend = self.backend("r");
        within(async {
            while backend.shared.queue.len() != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Counts of service `s`.
    pub(super) fn served(&self, tally: Tally) -> u64 {
        self.table.load().services["s"].counters().get(tally)
    }

    /// Errors of ours for this reason, of its service and of none.
    pub(super) fn errors(&self, reason: &str, detail: &str) -> u64 {
        let of_service = self.table.load().services["s"].errors();
        let all = self.telemetry.counts.errors.read().chain(of_service);
        let same = all.filter(|(what, _)| *what == (reason, detail));
        same.map(|(_, count)| count).sum()
    }

    /// Bytes and number of the kept answers.
    pub(super) fn kept(&self) -> (u64, u64) {
        let store = &self.table.load().cache;
        (store.bytes(), store.entries())
    }

    /// Counts of a region.
    pub(super) fn count(&self, region: &str, tally: Tally) -> u64 {
        self.backend(region).shards[0].recorder.read().get(tally)
    }

    /// Waits until a region has counted so many.
    pub(super) async fn counted(&self, region: &str, tally: Tally, count: u64) {
        within(async {
            while self.count(region, tally) < count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Requests that were diverted from a region for this reason.
    pub(super) fn diverted(&self, region: &str, reason: DiversionReason) -> Diverted {
        let mut counts = DiversionCounts::of(&self.backend(region)).by_reason();
        counts.find(|(of, _)| *of == reason).expect("listed").1
    }

    /// The largest Retry-After of a region's backend since the last call.
    pub(super) fn retry_after(&self, region: &str) -> Duration {
        self.backend(region).shards[0].recorder.take_retry_after()
    }

    /// Waits until so many requests of region `r` are in flight.
    pub(super) async fn in_flight(&self, count: usize) {
        let backend = self.backend("r");
        within(async {
            while backend.in_flight() as usize != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Waits until so many requests of region `r` have switched protocols.
    pub(super) async fn tunnels(&self, count: u32) {
        let backend = self.backend("r");
        within(async {
            while backend.shared.tunnels.load(Relaxed) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Waits until one request of region `r` has ended, as `tally` and nothing
    /// else, and nothing is in flight.
    pub(super) async fn settled(&self, tally: Tally) {
        let backend = self.backend("r");
        let outcomes = || {
            let counts = backend.shards[0].recorder.read();
            counts.completed() + counts.get(Tally::ClientGone)
        };
        within(async {
            while outcomes() == 0 || backend.in_flight() > 0 {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        let counts = backend.shards[0].recorder.read();
        assert_eq!((outcomes(), counts.get(tally)), (1, 1), "{counts:?}");
    }

    pub(super) async fn client(&self) -> Wire {
        Wire::connect(self.address).await
    }

    /// One request on a connection of its own, with its whole answer.
    pub(super) async fn ask(&self, request: &str) -> String {
        let mut client = self.client().await;
        client.write(request).await;
        client.rest().await
    }

    pub(super) fn drain(&self) {
        self.drain.send_replace(true);
    }

    /// Waits until no new connection is taken.
    pub(super) async fn closed(&self) {
        within(async {
            while TcpStream::connect(self.address).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    pub(super) async fn ended(self) {
        within(self.server.ended()).await;
    }
}

/// A field's value in a header.
pub(super) fn field(head: &str, name: &str) -> String {
    let line = head
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("{name} in {head}"))
        .trim()
        .to_owned()
}

/// A fleet file with service `s` in these regions, each with one endpoint.
pub(super) fn fleet(regions: &[(&str, SocketAddr)], settings: &str) -> String {
    let order: Vec<_> = regions.iter().map(|(region, _)| *region).collect();
    let backend = |(region, endpoint): &(&str, SocketAddr)| {
        format!("{region}: {{endpoints: [\"http://{endpoint}\"]}}")
    };
    let backends: Vec<_> = regions.iter().map(backend).collect();
    format!(
        "pops: {{p: {{region_order: [{}]}}}}\nservices:\n  s:\n    backends: {{{}}}\n    {}",
        order.join(", "),
        backends.join(", "),
        match settings.contains("routes:") {
            true => settings.to_owned(),
            false => format!("routes: [{{path_prefix: /}}]\n    {settings}"),
        }
    )
}

/// A backend whose connections the test speaks on itself.
pub(super) struct Scripted {
    listener: TcpListener,
    pub(super) address: SocketAddr,
}

impl Scripted {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        Self { listener, address }
    }

    pub(super) async fn accept(&self) -> Wire {
        let (stream, _) = within(self.listener.accept()).await.expect("a connection");
        Wire(stream)
    }
}

/// One end of a connection, byte by byte.
pub(super) struct Wire(pub(super) TcpStream);

impl Wire {
    pub(super) async fn connect(address: SocketAddr) -> Self {
        let stream = TcpStream::connect(address).await.expect("someone listens");
        stream.set_nodelay(true).expect("a socket");
        Self(stream)
    }

    pub(super) async fn write(&mut self, text: &str) {
        self.write_bytes(text.as_bytes()).await;
    }

    pub(super) async fn write_bytes(&mut self, bytes: &[u8]) {
        within(self.0.write_all(bytes)).await.expect("it is open");
    }

    /// Up to and with `mark`. It looks ahead, as a read for each byte takes seconds for a long
    /// header.
    pub(super) async fn until(&mut self, mark: &str) -> String {
        let mut seen = Vec::new();
        let mut ahead = vec![0; 4 << 10];
        within(async {
            while !seen.ends_with(mark.as_bytes()) {
                let came = match self.0.peek(&mut ahead).await {
                    Ok(came @ 1..) => came,
                    end => panic!("{end:?} after {:?}", String::from_utf8_lossy(&seen)),
                };
                let mut taken = 0;
                while taken < came && !seen.ends_with(mark.as_bytes()) {
                    seen.push(ahead[taken]);
                    taken += 1;
                }
                let read = self.0.read_exact(&mut ahead[..taken]).await;
                read.expect("it was there");
            }
        })
        .await;
        String::from_utf8(seen).expect("text")
    }

    /// As much as `into` holds.
    pub(super) async fn fill(&mut self, into: &mut [u8]) {
        within(self.0.read_exact(into)).await.expect("it is open");
    }

    /// A header, in lower case.
    pub(super) async fn head(&mut self) -> String {
        self.until("\r\n\r\n").await.to_ascii_lowercase()
    }

    /// The header of an answer of ours, or of a cut response everything.
    pub(super) async fn rest_or_open(&mut self) -> String {
        let head = self.until("\r\n\r\n").await;
        match head.contains("x-rampmeter") {
            true => head,
            false => head + &self.rest().await,
        }
    }

    /// Says that nothing more will come, and waits until the other side agrees.
    pub(super) async fn close(&mut self) {
        within(self.0.shutdown()).await.expect("it is open");
        assert_eq!(self.rest().await, "");
    }

    /// Says that nothing more will come.
    pub(super) async fn end(&mut self) {
        within(self.0.shutdown()).await.expect("it is open");
    }

    /// Ends, and then what it is joined to.
    pub(super) async fn close_after(&mut self, other: &mut Self) {
        self.end().await;
        assert_eq!(other.rest().await, "");
        other.end().await;
        assert_eq!(self.rest().await, "");
    }

    /// Nothing has come, though there was time for it.
    pub(super) async fn quiet(&mut self) {
        let mut byte = [0];
        let read = self.0.read(&mut byte);
        let waited = tokio::time::timeout(Duration::from_millis(50), read).await;
        waited.expect_err("something came");
    }

    /// Writes until nothing more is taken; returns how many bytes were.
    pub(super) async fn write_until_stuck(&mut self) -> usize {
        let mut sent = 0;
        let mut write = async || {
            let write = self.0.write(&[b'x'; 1 << 16]);
            tokio::time::timeout(Duration::from_millis(200), write).await
        };
        while let Ok(written) = write().await {
            sent += written.expect("it is open");
        }
        sent
    }

    /// Takes so many bytes.
    pub(super) async fn take(&mut self, count: usize) {
        let mut all = vec![0; count];
        self.fill(&mut all).await;
    }

    /// Writes again and again until the other side has closed.
    pub(super) async fn write_until_closed(&mut self, text: &str) {
        within(async {
            while self.0.write_all(text.as_bytes()).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Everything until the other side closes, or resets.
    pub(super) async fn rest(&mut self) -> String {
        let mut seen = Vec::new();
        // A reset ends it as well.
        let _ = within(self.0.read_to_end(&mut seen)).await;
        String::from_utf8(seen).expect("text")
    }
}
