//! The connection to one Redis, rebuilt whenever it stops being useful.
//!
//! The client library's connection manager does not reconnect on `READONLY` (a demoted server)
//! or when answers stop (a hanging server or a dropped firewall state), which is how failovers
//! appear. So one task owns the connection. Callers use the latest one without waiting and
//! report errors. Each rebuild resolves the name again.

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
    refusal,
    scripts::Scripts,
    trouble::Trouble,
    url::{Address, Servers, Target, client},
};
use crate::store::{OpenError, StoreError, StoreFiles, StoreTls};

/// How often the files of certificates are read.
const FILES_EVERY: Duration = Duration::from_secs(2);

/// Time-outs in a row after which the connection, not the moment, is to blame.
const LATE_LIMIT: u32 = 2;

/// First pause between attempts to rebuild, doubled up to the last, jittered.
const FIRST_PAUSE: Duration = Duration::from_millis(50);
const MAX_PAUSE: Duration = Duration::from_millis(500);

/// After a connection that worked for this long, pauses start anew.
const STABLE: Duration = Duration::from_secs(5);

/// Reports of a broken connection that may wait: the first one decides.
const REPORTS_KEPT: usize = 8;

/// The link's state, as published to callers.
#[derive(Clone)]
enum State {
    /// Use this.
    Up(Built),
    /// It is being rebuilt; the error to give meanwhile.
    Down(StoreError),
}

#[derive(Clone)]
struct Built {
    connection: Connection,
    generation: u64,
    /// Time-outs in a row.
    late: Arc<AtomicU32>,
    /// For one call.
    limit: Duration,
}

/// A connection was found broken.
struct Broken {
    generation: u64,
    why: String,
}

/// Events of the link, for its owner.
pub(super) trait LinkEvents: Send + Sync + 'static {
    /// A new connection is up: anything may have happened since the last one.
    fn connected(&self);
    /// A message on one of our channels.
    fn message(&self, channel: &[u8], payload: &[u8]);
}

/// See the module.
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
    /// Tries once to connect. A Redis out of reach is waited for in the
    /// background; one that answers wrongly is an error.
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
            tracing::warn!(store = %shown, %error, "starting without the store, and trying on");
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

    /// Runs `call` on the connection, for a limited time.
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
            Ok(Err(error)) => Trouble::of(&error),
            Err(_) => Trouble::Late,
        };
        Err(named(&self.shown, self.judge(&built, trouble)))
    }

    fn judge(&self, built: &Built, trouble: Trouble) -> StoreError {
        match trouble {
            Trouble::Link(why) => {
                self.report(built, &why);
                StoreError::Unavailable(why)
            }
            Trouble::Late => {
                let late = built.late.fetch_add(1, Relaxed) + 1;
                let why = format!("{late} calls in a row had no answer in time");
                if late >= LATE_LIMIT {
                    self.report(built, &why);
                }
                StoreError::Unavailable(why)
            }
            Trouble::Command(why) => StoreError::Unavailable(why),
            Trouble::Wrong(why) => StoreError::Wrong(why),
        }
    }

    fn report(&self, built: &Built, why: &str) {
        let generation = built.generation;
        let why = why.to_owned();
        // Full: enough others have reported it.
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
    /// For the next connection.
    connect_within: Duration,
    files: Option<Arc<StoreFiles>>,
    /// Why their new content is not in use, as last logged.
    refused_files: Option<String>,
    /// The master that sentinels named last.
    at: Option<Address>,
    shown: String,
    pattern: &'static str,
    scripts: Arc<Scripts>,
    listener: Arc<dyn LinkEvents>,
    broken: mpsc::Sender<Broken>,
    generation: u64,
}

impl Builder {
    /// Rebuilds whenever the newest connection is reported broken, or leads to a server that is
    /// no longer the master, for ever.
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
                tracing::warn!(store = %self.shown, %why, "lost the store, reconnecting");
                let error = StoreError::Unavailable(why);
                state.send_replace(State::Down(named(&self.shown, error)));
                match since.elapsed() < STABLE {
                    true => wait(&mut pause).await,
                    false => pause = FIRST_PAUSE,
                }
            }
            let built = self.rebuild(&state, &mut pause).await;
            state.send_replace(State::Up(built));
            tracing::info!(store = %self.shown, "connected to the store");
            self.listener.connected();
        }
    }

    /// Never ends without sentinels.
    async fn wait_until_moved(&self) -> String {
        let (Servers::Watched(sentinels), Some(at)) = (&self.target.servers, &self.at) else {
            return std::future::pending().await;
        };
        let (host, port) = sentinels.moved(at, self.connect_within).await;
        format!("{host}:{port} is the master now")
    }

    async fn wait_until_files_change(&self) {
        let Some(files) = &self.files else {
            return std::future::pending().await;
        };
        // Leaves time to ask the sentinels between two attempts.
        if self.refused_files.is_some() {
            sleep(STABLE).await;
        }
        sleep(FILES_EVERY).await;
        while matches!(files.changed(), Ok(None)) {
            sleep(FILES_EVERY).await;
        }
    }

    /// Connects with changed certificates. They replace those in use only if that works.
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
            Ok(_) => tracing::info!("new certificates for the store are in use"),
            Err(why) if self.refused_files.as_ref() == Some(why) => {}
            Err(why) => tracing::error!("the store's changed certificates are not in use: {why}"),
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

    /// Tries until it is up, saying why not each time the reason changes.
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
        // A failure shows again at the first call.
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

    /// Connects to the server, which sentinels name anew each time, or to a Cluster's nodes.
    async fn connect(&mut self) -> Result<Connection, StoreError> {
        let Target { info, tls, .. } = &self.target;
        let connect = self.connect_within;
        let answer = connect.max(self.timeouts.call.unwrap_or_default());
        let info = match &self.target.servers {
            Servers::One => info.clone(),
            Servers::Watched(sentinels) => {
                let at = sentinels.master(connect).await?;
                let info = self.target.at(&at);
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
                // It waits for all hosts named, and then for all nodes that they name.
                let connecting = timeout(4 * connect, client.get_async_connection());
                let connected = connecting.await.map_err(|_| {
                    StoreError::Unavailable("its nodes do not answer in time".to_owned())
                })?;
                return connected.map(Connection::Cluster).map_err(explain_cluster);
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
                let why = refusal::find(&server, connect).await;
                Err(why.unwrap_or_else(|| explain(error)))
            }
            Err(error) => Err(explain(error)),
        }
    }

    /// Takes what the server pushes. Must not block: it runs in the connection.
    fn pushes(&self) -> impl Fn(PushInfo) -> Result<(), ()> + Send + Sync + 'static {
        let (listener, broken) = (self.listener.clone(), self.broken.clone());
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
                // Subscribed again after reconnecting: messages may be missing.
                PushKind::PSubscribe if is_cluster => listener.connected(),
                // A Cluster's connection reconnects by itself.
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
            // Not while we hold a sender ourselves.
            None => std::future::pending().await,
        }
    }
}

fn explain(error: RedisError) -> StoreError {
    match Trouble::of(&error) {
        Trouble::Wrong(why) => StoreError::Wrong(why),
        Trouble::Link(why) | Trouble::Command(why) => StoreError::Unavailable(why),
        Trouble::Late => StoreError::Unavailable("no answer in time".to_owned()),
    }
}

/// The client library wraps what a node answers to the first connection.
fn explain_cluster(error: RedisError) -> StoreError {
    const FINAL: [&str; 4] = ["NOAUTH", "WRONGPASS", "NOPERM", "cluster support disabled"];
    match explain(error) {
        StoreError::Unavailable(why) if FINAL.iter().any(|text| why.contains(text)) => {
            StoreError::Wrong(format!("a node of the Cluster refuses us ({why})"))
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

/// Between half of it and all of it, so that replicas do not return in step.
fn jittered(pause: Duration) -> Duration {
    let random = RandomState::new().hash_one(0_u8);
    pause.mul_f64(0.5 + 0.5 * (random as f64 / u64::MAX as f64))
}
