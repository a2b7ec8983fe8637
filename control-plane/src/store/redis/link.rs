//! Maintains the connection to Redis, and rebuilds it whenever it becomes unusable.
//!
//! A Redis failover shows up as a `READONLY` error (a demoted server) or as responses that stop (a
//! hanging server, or a firewall that dropped its state). The client library's connection manager
//! reconnects in neither case, so a dedicated task owns the connection instead. Other tasks use the
//! latest connection without waiting, and report errors to that task. Every reconnection resolves
//! the host name again.

use std::{
    future::Future,
    hash::{BuildHasher, RandomState},
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering::Relaxed},
    },
    time::Duration,
};

use futures_util::future::try_join_all;
use redis::{
    AsyncConnectionConfig, ProtocolVersion, PushInfo, PushKind, RedisError, RedisResult, TlsMode,
    Value, cluster::ClusterClient,
};
use tokio::{
    sync::{mpsc, watch},
    task::JoinHandle,
    time::{Instant, sleep, timeout},
};

use super::{
    Settings, Timeouts,
    check::check,
    connection::Connection,
    faults::Fault,
    rejection,
    scripts::Scripts,
    url::{Address, Servers, Target, client},
};
use crate::store::{OpenError, StoreError, StoreFiles, StoreTls};

/// The interval at which the certificate files are checked for changes.
const FILES_EVERY: Duration = Duration::from_secs(2);

/// The number of consecutive timeouts after which the connection is considered broken rather than
/// briefly slow.
const LATE_LIMIT: u32 = 2;

/// The initial and maximum delay between reconnection attempts. The delay doubles after each
/// attempt and has jitter.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// If a connection to Redis has worked for at least this long before breaking, the reconnection
/// delay is reset to its initial value.
const STABLE: Duration = Duration::from_secs(5);

/// The maximum number of queued reports that the connection is broken. A few are enough, because
/// the first one triggers the reconnection.
const REPORTS_KEPT: usize = 8;

/// The state of the connection, as published to the tasks that use it.
#[derive(Clone)]
enum State {
    /// The connection is established and ready to use.
    Up(Built),
    /// The connection is being rebuilt. Calls fail with this error in the meantime.
    Down(StoreError),
}

#[derive(Clone)]
struct Built {
    connection: Connection,
    generation: u64,
    /// The number of consecutive timeouts on this connection.
    late: Arc<AtomicU32>,
    /// The timeout for one call on this connection.
    limit: Duration,
}

/// A report that a connection to Redis is broken. `generation` numbers the connections, so that a
/// report about an already replaced connection can be ignored.
struct Broken {
    generation: u64,
    why: String,
}

/// Callbacks through which a `Link` notifies its owner of new connections and pub/sub messages.
pub(super) trait LinkEvents: Send + Sync + 'static {
    /// Called when a new connection is established. Any number of messages may have been missed
    /// since the previous one.
    fn connected(&self);
    /// Called for each message on a subscribed channel.
    fn message(&self, channel: &[u8], payload: &[u8]);
}

/// A handle to a Redis connection that a background task rebuilds whenever it breaks.
pub(super) struct Link {
    shown: String,
    state: watch::Receiver<State>,
    broken: mpsc::Sender<Broken>,
    task: JoinHandle<()>,
}

impl Drop for Link {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Link {
    /// Makes one attempt to connect to Redis, and returns a handle to the connection. If Redis is
    /// unreachable, the call still succeeds and a background task keeps trying. If the server
    /// responds but is unusable, the call returns an error.
    pub(super) async fn open(
        target: Target,
        settings: Settings,
        pattern: &'static str,
        scripts: Arc<Scripts>,
        listener: Arc<dyn LinkEvents>,
    ) -> Result<Self, OpenError> {
        let (broken, reports) = mpsc::channel(REPORTS_KEPT);
        let shown = target.shown.clone();
        let mut builder = Builder {
            target,
            timeouts: settings.timeouts,
            connect_within: settings.timeouts.first_connect(),
            files: settings.files,
            refused_files: None,
            at: None,
            shown: shown.clone(),
            pattern,
            scripts,
            listener,
            broken: broken.clone(),
            generation: 0,
        };
        let first = builder.build().await;
        if let Err(StoreError::Wrong(reason)) = &first {
            return Err(OpenError::Wrong {
                url: shown,
                reason: reason.clone(),
            });
        }
        if let Err(error) = &first {
            tracing::warn!(store = %shown, %error, "cannot reach the store; starting without it and retrying in the background");
        }
        let first = first.map_err(|error| named(&shown, error));
        let (publish, state) = watch::channel(State::of(first));
        let task = tokio::spawn(builder.keep_up(publish, reports));
        Ok(Self {
            shown,
            state,
            broken,
            task,
        })
    }

    /// Runs `call` on the current connection with a timeout. Fails immediately if there is no
    /// connection.
    pub(super) async fn run<T, F>(
        &self,
        call: impl FnOnce(Connection) -> F,
    ) -> Result<T, StoreError>
    where
        F: Future<Output = RedisResult<T>>,
    {
        let built = match &*self.state.borrow() {
            State::Up(built) => built.clone(),
            State::Down(error) => return Err(error.clone()),
        };
        let trouble = match timeout(built.limit, call(built.connection.clone())).await {
            Ok(Ok(answer)) => {
                built.late.store(0, Relaxed);
                return Ok(answer);
            }
            Ok(Err(error)) => Fault::of(&error),
            Err(_) => Fault::Late,
        };
        Err(named(&self.shown, self.judge(&built, trouble)))
    }

    fn judge(&self, built: &Built, trouble: Fault) -> StoreError {
        match trouble {
            Fault::Link(why) => {
                self.report(built, &why);
                StoreError::Unavailable(why)
            }
            Fault::Late => {
                let late = built.late.fetch_add(1, Relaxed) + 1;
                let why = format!("{late} consecutive calls timed out");
                if late >= LATE_LIMIT {
                    self.report(built, &why);
                }
                StoreError::Unavailable(why)
            }
            Fault::Command(why) => StoreError::Unavailable(why),
            Fault::Wrong(why) => StoreError::Wrong(why),
        }
    }

    fn report(&self, built: &Built, why: &str) {
        let generation = built.generation;
        let why = why.to_owned();
        // If the channel is full, the broken connection has already been reported.
        let _ = self.broken.try_send(Broken { generation, why });
    }
}

impl State {
    fn of(built: Result<Built, StoreError>) -> Self {
        match built {
            Ok(built) => Self::Up(built),
            Err(error) => Self::Down(error),
        }
    }
}

struct Builder {
    target: Target,
    timeouts: Timeouts,
    /// The timeout for the next connection attempt.
    connect_within: Duration,
    files: Option<Arc<StoreFiles>>,
    /// The last logged reason why changed certificate files could not be used. It is kept so that
    /// the same error is not logged repeatedly.
    refused_files: Option<String>,
    /// The master's address, as last reported by the sentinels.
    at: Option<Address>,
    shown: String,
    pattern: &'static str,
    scripts: Arc<Scripts>,
    listener: Arc<dyn LinkEvents>,
    broken: mpsc::Sender<Broken>,
    generation: u64,
}

impl Builder {
    /// Runs forever, reconnecting whenever the current connection is reported broken or its server
    /// stops being the master.
    async fn keep_up(mut self, state: watch::Sender<State>, mut reports: mpsc::Receiver<Broken>) {
        let mut pause = FIRST_PAUSE;
        loop {
            let up = match &*state.borrow() {
                State::Up(built) => Some(built.generation),
                State::Down(_) => None,
            };
            if let Some(generation) = up {
                let since = Instant::now();
                let why = tokio::select! {
                    why = wait_until_broken(generation, &mut reports) => why,
                    why = self.wait_until_moved() => why,
                    () = self.wait_until_files_change() => {
                        if let Some(built) = self.build_with_new_files().await {
                            state.send_replace(State::Up(built));
                            self.listener.connected();
                        }
                        continue;
                    }
                };
                tracing::warn!(store = %self.shown, %why, "lost the connection to the store; reconnecting");
                let error = StoreError::Unavailable(why);
                state.send_replace(State::Down(named(&self.shown, error)));
                if since.elapsed() < STABLE {
                    wait(&mut pause).await;
                } else {
                    pause = FIRST_PAUSE;
                }
            }
            let built = self.rebuild(&state, &mut pause).await;
            state.send_replace(State::Up(built));
            tracing::info!(store = %self.shown, "connected to the store");
            self.listener.connected();
        }
    }

    /// Waits until the sentinels report a different master, and returns a description of the
    /// change. Never returns if the store has no sentinels.
    async fn wait_until_moved(&self) -> String {
        let (Servers::Watched(sentinels), Some(at)) = (&self.target.servers, &self.at) else {
            return std::future::pending().await;
        };
        let (host, port) = sentinels.moved(at, self.connect_within).await;
        format!("the master has moved to {host}:{port}")
    }

    async fn wait_until_files_change(&self) {
        let Some(files) = &self.files else {
            return std::future::pending().await;
        };
        // If the changed certificate files failed last time, wait longer before trying them again.
        // The delay leaves time between two attempts to ask the Redis sentinels whether the master
        // has moved.
        if self.refused_files.is_some() {
            sleep(STABLE).await;
        }
        sleep(FILES_EVERY).await;
        while matches!(files.changed(), Ok(None)) {
            sleep(FILES_EVERY).await;
        }
    }

    /// Tries to connect with the changed certificate files. The new certificates replace the
    /// current ones only if the connection succeeds.
    async fn build_with_new_files(&mut self) -> Option<Built> {
        let files = self.files.clone()?;
        let built = match files.changed().transpose()? {
            Ok(tls) => self
                .build_with(&tls)
                .await
                .inspect(|_| *files.in_use() = tls),
            Err(why) => Err(why),
        };
        match &built {
            Ok(_) => tracing::info!("now using the new certificates for the store"),
            Err(why) if self.refused_files.as_ref() == Some(why) => {}
            Err(why) => tracing::error!("cannot use the changed certificates for the store: {why}"),
        }
        self.refused_files = built.as_ref().err().cloned();
        built.ok()
    }

    async fn build_with(&mut self, tls: &StoreTls) -> Result<Built, String> {
        let before = (self.target.clone(), self.at.clone());
        self.target = self.target.with_tls(tls);
        let built = self.build().await;
        if built.is_err() {
            (self.target, self.at) = before;
        }
        built.map_err(|error| error.to_string())
    }

    /// Retries until a connection is established, logging the error whenever it differs from the
    /// previous one.
    async fn rebuild(&mut self, state: &watch::Sender<State>, pause: &mut Duration) -> Built {
        let mut said = None;
        loop {
            if let Some(built) = self.build_with_new_files().await {
                return built;
            }
            match self.build().await {
                Ok(built) => return built,
                Err(error) => {
                    if said.as_ref() != Some(&error) {
                        self.log(&error);
                        said = Some(error.clone());
                    }
                    state.send_replace(State::Down(named(&self.shown, error)));
                }
            }
            wait(pause).await;
        }
    }

    fn log(&self, error: &StoreError) {
        let store = &self.shown;
        match error {
            StoreError::Wrong(_) => tracing::error!(%store, %error, "cannot use the store"),
            _ => tracing::warn!(%store, %error, "cannot reach the store"),
        }
    }

    async fn build(&mut self) -> Result<Built, StoreError> {
        let start = Instant::now();
        let built = self.connect_and_greet().await;
        self.connect_within =
            self.timeouts
                .next_connect(self.connect_within, start.elapsed(), built.is_err());
        built
    }

    async fn connect_and_greet(&mut self) -> Result<Built, StoreError> {
        self.generation += 1;
        let mut connection = self.connect().await?;
        let greeted = async {
            connection.psubscribe(self.pattern).await?;
            let mut loads = Vec::new();
            for script in self.scripts.all() {
                let mut connection = connection.clone();
                loads.push(async move { script.load_async(&mut connection).await });
            }
            try_join_all(loads).await
        };
        greeted.await.map_err(explain)?;
        check(&mut connection, &self.shown).await?;
        // Derive the timeout for calls from the measured round-trip time. A failed measurement can
        // be ignored, because the first real call will report the error.
        let limit = self
            .timeouts
            .call(connection.round_trip().await.unwrap_or_default());
        if let Connection::One(connection) = &mut connection {
            connection.set_response_timeout(limit);
        }
        Ok(Built {
            connection,
            generation: self.generation,
            late: Arc::default(),
            limit,
        })
    }

    /// Connects to the server or to the nodes of a Redis Cluster. With sentinels, the master's
    /// address is looked up on every attempt.
    async fn connect(&mut self) -> Result<Connection, StoreError> {
        let Target { info, tls, .. } = &self.target;
        let connect = self.connect_within;
        let answer = connect.max(self.timeouts.call.unwrap_or_default());
        let info = match &self.target.servers {
            Servers::One => info.clone(),
            Servers::Watched(sentinels) => {
                let at = sentinels.master(connect).await?;
                let info = self.target.at(&at);
                let checked = self.target.check_exposure(info.addr());
                checked.map_err(StoreError::Wrong)?;
                self.at = Some(at);
                info
            }
            Servers::Cluster(nodes) => {
                let settings = info.redis_settings();
                let mut client = ClusterClient::builder(nodes.iter().cloned())
                    .use_protocol(ProtocolVersion::RESP3)
                    .connection_timeout(connect)
                    .response_timeout(answer)
                    .push_sender(self.pushes());
                if let Some(user) = settings.username() {
                    client = client.username(user);
                }
                if let Some(password) = settings.password() {
                    client = client.password(password);
                }
                if let Some(tls) = tls {
                    client = client.tls(TlsMode::Secure).certs(tls.clone());
                }
                let client = client.build().map_err(explain)?;
                // Allow four times the usual connect timeout, because the Redis Cluster client
                // connects to all configured hosts and then to all nodes that those hosts report.
                let connecting = timeout(4 * connect, client.get_async_connection());
                let connected = connecting.await.map_err(|_| {
                    StoreError::Unavailable(
                        "timed out connecting to the cluster's nodes".to_owned(),
                    )
                })?;
                let mut cluster = connected.map_err(explain_cluster)?;
                if !self.target.may_be_remote {
                    let mut nodes = redis::cmd("CLUSTER");
                    let nodes = nodes.arg("NODES").query_async::<String>(&mut cluster).await;
                    let checked = self.target.check_nodes(&nodes.map_err(explain_cluster)?);
                    checked.map_err(StoreError::Wrong)?;
                }
                return Ok(Connection::Cluster(cluster));
            }
        };
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(connect))
            .set_response_timeout(Some(answer))
            .set_push_sender(self.pushes());
        let server = info.addr().clone();
        let client = client(info, tls.as_ref()).map_err(explain)?;
        let connected = client.get_multiplexed_async_connection_with_config(&config);
        match connected.await {
            Ok(connection) => Ok(Connection::One(connection)),
            Err(error) if error.is_connection_dropped() && !error.is_connection_refusal() => {
                let why = rejection::find(&server, connect).await;
                Err(why.unwrap_or_else(|| explain(error)))
            }
            Err(error) => Err(explain(error)),
        }
    }

    /// Returns the handler for push messages from the server. The handler must not block, because
    /// it runs on the connection's task.
    fn pushes(&self) -> impl Fn(PushInfo) -> Result<(), ()> + Send + Sync + 'static {
        let listener = self.listener.clone();
        let broken = self.broken.clone();
        let generation = self.generation;
        let is_cluster = matches!(self.target.servers, Servers::Cluster(_));
        move |push| {
            match push.kind {
                PushKind::PMessage => {
                    if let [_, Value::BulkString(channel), Value::BulkString(payload)] =
                        &push.data[..]
                    {
                        listener.message(channel, payload);
                    }
                }
                // The cluster client has resubscribed after reconnecting. Tell the listener,
                // because pub/sub messages may have been missed in the meantime.
                PushKind::PSubscribe if is_cluster => listener.connected(),
                // A cluster connection reconnects automatically, so only a single-server connection
                // needs rebuilding.
                PushKind::Disconnection if !is_cluster => {
                    let why = "the connection was closed".to_owned();
                    let _ = broken.try_send(Broken { generation, why });
                }
                _ => {}
            }
            Ok(())
        }
    }
}

async fn wait_until_broken(generation: u64, reports: &mut mpsc::Receiver<Broken>) -> String {
    loop {
        match reports.recv().await {
            Some(report) if report.generation == generation => return report.why,
            Some(_) => {}
            // The channel never closes, because the `Builder` itself holds a sender, so this arm is
            // never reached.
            None => std::future::pending().await,
        }
    }
}

fn explain(error: RedisError) -> StoreError {
    match Fault::of(&error) {
        Fault::Wrong(why) => StoreError::Wrong(why),
        Fault::Link(why) | Fault::Command(why) => StoreError::Unavailable(why),
        Fault::Late => StoreError::Unavailable("timed out waiting for a response".to_owned()),
    }
}

/// Classifies an error from connecting to a Redis Cluster as temporary or permanent. Permanent
/// errors, such as a wrong password, have to be recognised by their text, because the client
/// library wraps the node's response.
fn explain_cluster(error: RedisError) -> StoreError {
    const FINAL: [&str; 4] = ["NOAUTH", "WRONGPASS", "NOPERM", "cluster support disabled"];
    match explain(error) {
        StoreError::Unavailable(why) if FINAL.iter().any(|text| why.contains(text)) => {
            StoreError::Wrong(format!("a cluster node rejected the connection ({why})"))
        }
        other => other,
    }
}

/// Adds the store's name to an error.
fn named(shown: &str, error: StoreError) -> StoreError {
    match error {
        StoreError::Unavailable(why) => StoreError::Unavailable(format!("{shown}: {why}")),
        StoreError::Wrong(why) => StoreError::Wrong(format!("store {shown}: {why}")),
        other @ (StoreError::Repairing | StoreError::Corrupt(_)) => other,
    }
}

async fn wait(pause: &mut Duration) {
    sleep(jittered(*pause)).await;
    *pause = (*pause * 2).min(MAX_PAUSE);
}

/// Returns a random duration between half of `pause` and all of it, so that replicas do not
/// reconnect at the same moment.
fn jittered(pause: Duration) -> Duration {
    let random = RandomState::new().hash_one(0_u8);
    pause.mul_f64(0.5 + 0.5 * (random as f64 / u64::MAX as f64))
}
