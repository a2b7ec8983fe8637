//! The test harness for the data plane: one core of an agent on real sockets, with scripted clients
//! and backends.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use agent_core::{
    admit::{
        backend::Backend,
        counts::{
            diversion::{DiversionCounts, DiversionReason, Diverted},
            recorder::Tally,
        },
        lease::Lease,
        rejection::RejectionReason,
        routing::RegionRouting,
        rule::{AdmissionRule, Rule},
        service::Service,
        snapshot::Snapshot,
    },
    clock::Clock,
    config::configuration::ConfigSource,
    fleet::{control::Control, local::Identity},
};
use arc_swap::ArcSwap;
use fleet_config::{HostConfig, UpstreamLimits, model::Fleet};
use fleet_rules::{Mix, breaker::Version, ids::PopId, time::Timestamp};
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

/// Waits for `work`, and panics if it takes too long.
pub(super) async fn within<T>(work: impl Future<Output = T>) -> T {
    test_support::within("it happens", work).await
}

/// Returns a loopback address with port 0, which binds to any free port.
pub(super) fn local() -> SocketAddr {
    ([127, 0, 0, 1], 0).into()
}

/// The amount by which a paused test clock advances in one step.
const TICK: Duration = Duration::from_millis(5);

/// A handle to an agent's paused clock, which advances only in [`Rig::while_time_passes`].
#[derive(Default)]
pub(super) struct HeldClock {
    /// The signal that advances the clock by one [`TICK`].
    tick: Notify,
    /// The number of steps by which the clock has advanced.
    ticks: AtomicU32,
}

impl HeldClock {
    /// Pauses this runtime's clock, and advances it each time `tick` is notified.
    fn hold(self: Arc<Self>) {
        tokio::time::pause();
        // Keep a blocking task running, because tokio otherwise advances a paused clock to the next
        // timer.
        let (running, ended) = oneshot::channel::<()>();
        tokio::task::spawn_blocking(|| ended.blocking_recv());
        tokio::spawn(async move {
            let _running = running;
            loop {
                self.tick.notified().await;
                self.ticks.fetch_add(1, Relaxed);
                tokio::time::advance(TICK).await;
            }
        });
    }

    /// Returns how far the clock has advanced since the agent started.
    pub(super) fn elapsed(&self) -> Duration {
        TICK * self.ticks.load(Relaxed)
    }

    /// Waits until the clock has advanced by `time`. This method does not advance the clock itself.
    pub(super) async fn sleep(&self, time: Duration) {
        let until = self.elapsed() + time;
        while self.elapsed() < until {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// A running agent data plane with one core.
pub(super) struct Rig {
    pub(super) address: SocketAddr,
    table: Arc<ArcSwap<Snapshot>>,
    pub(super) control: parking_lot::Mutex<Control>,
    drain: watch::Sender<bool>,
    server: Server,
    pub(super) telemetry: Telemetry,
    /// The backend started by [`Self::with_request`], stored so that it keeps listening.
    backend: Option<Scripted>,
    /// The agent's clock, if the clock is paused.
    clock: Option<Arc<HeldClock>>,
}

impl Rig {
    /// Starts an agent with the given fleet file, whose only POP must be `p`.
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

    /// Starts an agent whose clock advances only in [`Self::while_time_passes`], so that a test
    /// does not race against short timeouts.
    pub(super) fn with_held_clock(fleet: &str) -> Self {
        let rig = Self::held(&Edge::default());
        rig.configure(fleet);
        rig
    }

    /// Starts an agent like [`Self::with_held_clock`], but without a fleet file.
    pub(super) fn held(edge: &Edge) -> Self {
        Self::launch(&[local()], edge, Some(Arc::default()))
    }

    /// Returns the agent's paused clock.
    pub(super) fn clock(&self) -> Arc<HeldClock> {
        self.clock.clone().expect("its clock is held")
    }

    /// Advances the agent's paused clock by `time`.
    pub(super) async fn advance(&self, time: Duration) {
        let clock = self.clock();
        self.while_time_passes(within(clock.sleep(time))).await;
    }

    /// Advances the agent's paused clock until `work` completes.
    pub(super) async fn while_time_passes<T>(&self, work: impl Future<Output = T>) -> T {
        let clock = self.clock();
        let mut work = std::pin::pin!(work);
        loop {
            match tokio::time::timeout(TICK, &mut work).await {
                Ok(done) => return done,
                Err(_) => clock.tick.notify_one(),
            }
        }
    }

    fn launch(listeners: &[SocketAddr], edge: &Edge, clock: Option<Arc<HeldClock>>) -> Self {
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
        // Pretend to be one of 8 cores. Each core gets only a share of the failure log limit, so a
        // test can reach the limit without 1,000 failures per second.
        let telemetry = Telemetry::new(8);
        let gate = control.gates().remove(0);
        let listeners = Listeners::bind_all(listeners, 1).expect("free ports");
        let (drain, draining) = watch::channel(false);
        let edge = Edge {
            telemetry: telemetry.clone(),
            ..edge.clone()
        };
        let held = clock.clone();
        let prepare = move || held.into_iter().for_each(HeldClock::hold);
        let server = Server::start(listeners, vec![gate], &edge, &draining, prepare);
        let server = server.expect("a thread");
        Self {
            address: server.addresses()[0],
            table,
            control: control.into(),
            drain,
            server,
            telemetry,
            backend: None,
            clock,
        }
    }

    /// Starts an agent with custom limits for backend connections.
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

    /// Returns the addresses of the agent's listeners.
    pub(super) fn addresses(&self) -> &[SocketAddr] {
        self.server.addresses()
    }

    /// Starts an agent with one service `s`, which has one endpoint in region `r` and the extra
    /// `settings`.
    pub(super) fn in_front_of(endpoint: SocketAddr, settings: &str) -> Self {
        Self::start(&fleet(&[("r", endpoint)], settings))
    }

    /// Starts an agent like [`Self::in_front_of`], sends `request`, and waits until the backend has
    /// read its headers. Also returns the client's and the backend's connections.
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
        let file = Fleet::parse(fleet, "test").expect("a good fleet file");
        let mut control = self.control.lock();
        let revision = control.config_revision() + 1;
        let now = control.clock.now();
        control
            .install(ConfigSource::File, revision, file, now)
            .expect("it has the POP");
    }

    /// Lets the background task learn from the requests so far, without changing any breaker.
    pub(super) fn collect(&self) {
        let mut control = self.control.lock();
        let now = control.clock.now();
        for backend_state in control.backends.values_mut() {
            backend_state.drain(now);
        }
    }

    /// Returns the TLS settings used to verify the endpoints of region `r`.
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

    /// Makes the agent reject all requests to `region`.
    pub(super) fn refuse(&self, region: &str, reason: RejectionReason, until: Duration) {
        self.shut(region, reason, until, Vec::new());
    }

    /// Pretends that region `r` responded to a request just before the agent started.
    pub(super) fn has_answered(&self) {
        let at = Clock::new().now() - Duration::from_millis(10);
        self.backend("r").shards[0].answered(at);
        self.backend("r").shared.stall.served(at);
    }

    /// Puts `region` into HALF_OPEN and grants one trial request.
    pub(super) fn grant_trial(&self, region: &str) -> Arc<Lease> {
        let start = Timestamp::default();
        let long = Duration::from_secs(1 << 32);
        let lease = Arc::new(Lease::new(
            "1".to_owned(),
            start,
            long,
            Duration::ZERO,
            false,
        ));
        self.shut(region, RejectionReason::HalfOpen, long, vec![lease.clone()]);
        lease
    }

    fn shut(
        &self,
        region: &str,
        reason: RejectionReason,
        until: Duration,
        leases: Vec<Arc<Lease>>,
    ) {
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

    /// Sets the failover plan of service `s`.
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

    /// Waits until the host names of all endpoints in `region` have been resolved.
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

    /// Waits until `count` requests are queued for region `r`.
    pub(super) async fn queued(&self, count: u32) {
        let backend = self.backend("r");
        within(async {
            while backend.shared.queue.len() != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Returns the value of a counter of service `s`.
    pub(super) fn served(&self, tally: Tally) -> u64 {
        self.table.load().services["s"].counters().get(tally)
    }

    /// Returns the number of errors that the agent generated with this reason and detail, for
    /// service `s` and for unrouted requests together.
    pub(super) fn errors(&self, reason: &str, detail: &str) -> u64 {
        let of_service = self.table.load().services["s"].errors();
        let all = self.telemetry.counts.errors.read().chain(of_service);
        let same = all.filter(|(what, _)| *what == (reason, detail));
        same.map(|(_, count)| count).sum()
    }

    /// Returns the total size in bytes and the number of cached responses.
    pub(super) fn kept(&self) -> (u64, u64) {
        let store = &self.table.load().cache;
        (store.bytes(), store.entries())
    }

    /// Returns the value of a counter of `region`.
    pub(super) fn count(&self, region: &str, tally: Tally) -> u64 {
        self.backend(region).shards[0].recorder.read().get(tally)
    }

    /// Waits until a counter of `region` reaches `count`.
    pub(super) async fn counted(&self, region: &str, tally: Tally, count: u64) {
        within(async {
            while self.count(region, tally) < count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Returns the counts of requests diverted from `region` for `reason`.
    pub(super) fn diverted(&self, region: &str, reason: DiversionReason) -> Diverted {
        let mut counts = DiversionCounts::of(&self.backend(region)).by_reason();
        counts.find(|(of, _)| *of == reason).expect("listed").1
    }

    /// Returns the largest `Retry-After` that `region` has sent since the last call.
    pub(super) fn retry_after(&self, region: &str) -> Duration {
        self.backend(region).shards[0].recorder.take_retry_after()
    }

    /// Waits until `count` requests are in flight to region `r`.
    pub(super) async fn in_flight(&self, count: usize) {
        let backend = self.backend("r");
        within(async {
            while backend.in_flight() as usize != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Waits until `count` tunnels are open to region `r`.
    pub(super) async fn tunnels(&self, count: u32) {
        let backend = self.backend("r");
        within(async {
            while backend.shared.tunnels.load(Relaxed) != count {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Waits until nothing is in flight to region `r`, and asserts that exactly one request
    /// finished, with the outcome `tally`.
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

    /// Sends `request` on a new connection, and returns everything received until the connection
    /// closes.
    pub(super) async fn ask(&self, request: &str) -> String {
        let mut client = self.client().await;
        client.write(request).await;
        client.rest().await
    }

    pub(super) fn drain(&self) {
        self.drain.send_replace(true);
    }

    /// Waits until the agent stops accepting connections.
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

/// Returns the value of the header `name` in `head`. Panics if the header is missing.
pub(super) fn field(head: &str, name: &str) -> String {
    let line = head
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    line.unwrap_or_else(|| panic!("{name} in {head}"))
        .trim()
        .to_owned()
}

/// Returns a fleet file with service `s` in the given regions, each with one endpoint. Several
/// regions are interchangeable, unless `settings` says otherwise.
pub(super) fn fleet(regions: &[(&str, SocketAddr)], settings: &str) -> String {
    let file = plain_fleet(regions, settings);
    if regions.len() > 1 {
        interchangeable(&file)
    } else {
        file
    }
}

/// Makes `failover.interchangeable: true` the default of a fleet file.
pub(super) fn interchangeable(file: &str) -> String {
    format!("defaults: {{failover: {{interchangeable: true}}}}\n{file}")
}

/// Works like [`fleet`], but leaves `failover.interchangeable` to `settings`.
pub(super) fn plain_fleet(regions: &[(&str, SocketAddr)], settings: &str) -> String {
    let order: Vec<_> = regions.iter().map(|(region, _)| *region).collect();
    let backend = |(region, endpoint): &(&str, SocketAddr)| {
        format!("{region}: {{endpoints: [\"http://{endpoint}\"]}}")
    };
    let backends: Vec<_> = regions.iter().map(backend).collect();
    format!(
        "pops: {{p: {{region_order: [{}]}}}}\nservices:\n  s:\n    backends: {{{}}}\n    {}",
        order.join(", "),
        backends.join(", "),
        if settings.contains("routes:") {
            settings.to_owned()
        } else {
            format!("routes: [{{path_prefix: /}}]\n    {settings}")
        }
    )
}

/// A backend whose connections the test reads and writes directly.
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

/// One end of a TCP connection, with helpers to read and write raw bytes.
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

    /// Reads up to and including `mark`. Peeks ahead, because reading long headers one byte at a
    /// time would take seconds.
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

    /// Reads exactly enough bytes to fill `into`.
    pub(super) async fn fill(&mut self, into: &mut [u8]) {
        within(self.0.read_exact(into)).await.expect("it is open");
    }

    /// Reads the start line and headers of a message, and returns them in lower case.
    pub(super) async fn head(&mut self) -> String {
        self.until("\r\n\r\n").await.to_ascii_lowercase()
    }

    /// Reads a response. Returns only the headers if the agent generated the response, and
    /// otherwise everything until the connection closes.
    pub(super) async fn rest_or_open(&mut self) -> String {
        let head = self.until("\r\n\r\n").await;
        if head.contains("x-rampmeter") {
            head
        } else {
            head + &self.rest().await
        }
    }

    /// Closes the sending side, and waits until the peer closes too.
    pub(super) async fn close(&mut self) {
        within(self.0.shutdown()).await.expect("it is open");
        assert_eq!(self.rest().await, "");
    }

    /// Closes the sending side of the connection.
    pub(super) async fn end(&mut self) {
        within(self.0.shutdown()).await.expect("it is open");
    }

    /// Closes this end of a tunnel and then the `other` end, and checks that each close reaches the
    /// opposite end.
    pub(super) async fn close_after(&mut self, other: &mut Self) {
        self.end().await;
        assert_eq!(other.rest().await, "");
        other.end().await;
        assert_eq!(self.rest().await, "");
    }

    /// Asserts that nothing arrives within 50 ms.
    pub(super) async fn quiet(&mut self) {
        let mut byte = [0];
        let read = self.0.read(&mut byte);
        let waited = tokio::time::timeout(Duration::from_millis(50), read).await;
        waited.expect_err("something came");
    }

    /// Writes until the connection blocks, and returns the number of bytes written.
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

    /// Reads and discards `count` bytes.
    pub(super) async fn take(&mut self, count: usize) {
        let mut all = vec![0; count];
        self.fill(&mut all).await;
    }

    /// Writes `text` repeatedly until the peer has closed the connection.
    pub(super) async fn write_until_closed(&mut self, text: &str) {
        within(async {
            while self.0.write_all(text.as_bytes()).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
    }

    /// Reads everything until the peer closes or resets the connection.
    pub(super) async fn rest(&mut self) -> String {
        let mut seen = Vec::new();
        // Ignore errors, because a reset also ends the input.
        let _ = within(self.0.read_to_end(&mut seen)).await;
        String::from_utf8(seen).expect("text")
    }
}
