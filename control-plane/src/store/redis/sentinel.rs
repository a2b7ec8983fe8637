//! Finds the master through Redis Sentinel, and detects failovers.
//!
//! All sentinels are queried concurrently and the newest configuration wins, because a partitioned
//! sentinel may still report the old master.

use std::{collections::HashMap, future::pending, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use redis::{
    AsyncConnectionConfig, ConnectionInfo, ErrorKind, RedisError, RedisResult, TlsCertificates,
    aio::PubSubStream,
};
use tokio::time::timeout;

use super::{
    faults::Fault,
    url::{Address, client},
};
use crate::store::StoreError;

/// The interval at which the sentinels are asked for the master's address, in case the pub/sub
/// message about a new master is lost.
const ASK_EVERY: Duration = Duration::from_secs(3);

/// How long to wait for each remaining sentinel after a majority has responded.
const STRAGGLERS: Duration = Duration::from_millis(200);
const SWITCHED: &str = "+switch-master";

/// The sentinels that watch one master.
#[derive(Clone)]
pub(super) struct Sentinels {
    /// For each sentinel, the connection settings to try: one per set of credentials, and at least
    /// one.
    logins: Vec<Vec<ConnectionInfo>>,
    pub(super) tls: Option<TlsCertificates>,
    /// The name under which the sentinels monitor the master.
    name: String,
}

/// The master's address according to one sentinel.
struct ReportedMaster {
    address: Address,
    /// The sentinel's configuration epoch, which increases with each failover.
    epoch: u64,
}

impl Sentinels {
    pub(super) fn new(
        logins: Vec<Vec<ConnectionInfo>>,
        name: String,
        tls: Option<TlsCertificates>,
    ) -> Self {
        Self { logins, tls, name }
    }

    /// Asks all sentinels for the master's address, and returns the address from the newest
    /// configuration. Each sentinel has the time `within` to accept the connection and respond.
    pub(super) async fn master(&self, within: Duration) -> Result<Address, StoreError> {
        let mut newest: Option<ReportedMaster> = None;
        let mut why = None;
        for answer in self.ask_all(within).await {
            match answer {
                Ok(named) if newest.as_ref().is_none_or(|n| n.epoch < named.epoch) => {
                    newest = Some(named);
                }
                Ok(_) => {}
                // Prefer a configuration error, such as an unknown master, because it is more
                // useful than "unreachable".
                Err(error @ StoreError::Wrong(_)) => why = Some(error),
                Err(error) => drop(why.get_or_insert(error)),
            }
        }
        newest.map(|named| named.address).ok_or_else(|| {
            why.unwrap_or_else(|| StoreError::Unavailable("no sentinel is configured".to_owned()))
        })
    }

    /// Collects the sentinels' responses. Once a majority has named a master, the others get only
    /// [`STRAGGLERS`] more, because a sentinel in a lost region never responds.
    async fn ask_all(&self, within: Duration) -> Vec<Result<ReportedMaster, StoreError>> {
        let mut asked =
            FuturesUnordered::from_iter(self.logins.iter().map(|logins| self.ask(logins, within)));
        let mut answers = Vec::new();
        let mut wait = 2 * within;
        while let Ok(Some(answer)) = timeout(wait, asked.next()).await {
            answers.push(answer);
            if 2 * answers.iter().flatten().count() > self.logins.len() {
                wait = STRAGGLERS;
            }
        }
        answers
    }

    async fn ask(
        &self,
        logins: &[ConnectionInfo],
        within: Duration,
    ) -> Result<ReportedMaster, StoreError> {
        let asked = async {
            let mut answer = self.ask_as(&logins[0], within).await;
            for login in &logins[1..] {
                if answer.as_ref().is_err_and(is_refused_login) {
                    answer = self.ask_as(login, within).await;
                }
            }
            answer
        };
        let location = || logins[0].addr().to_string();
        match timeout(within, asked).await {
            Ok(Ok(fields)) => named(&fields).ok_or_else(|| {
                let why = format!(
                    "sentinel {} returned no address for master {:?}",
                    location(),
                    self.name
                );
                StoreError::Unavailable(why)
            }),
            Ok(Err(error)) if error.to_string().contains("No such master") => {
                let name = &self.name;
                let why = format!(
                    "sentinel {} does not monitor a master named {name:?}",
                    location()
                );
                Err(StoreError::Wrong(why))
            }
            Ok(Err(error)) => Err(self.explain(&location(), &error)),
            Err(_) => {
                let why = format!("sentinel {} did not respond", location());
                Err(StoreError::Unavailable(why))
            }
        }
    }

    async fn ask_as(
        &self,
        login: &ConnectionInfo,
        within: Duration,
    ) -> RedisResult<HashMap<String, String>> {
        let config = AsyncConnectionConfig::new()
            .set_connection_timeout(Some(within))
            .set_response_timeout(Some(within));
        let mut connection = client(login.clone(), self.tls.as_ref())?
            .get_multiplexed_async_connection_with_config(&config)
            .await?;
        let mut command = redis::cmd("SENTINEL");
        command.arg("MASTER").arg(&self.name);
        command.query_async(&mut connection).await
    }

    fn explain(&self, location: &str, error: &RedisError) -> StoreError {
        match Fault::of(error) {
            _ if is_refused_login(error) => StoreError::Wrong(format!(
                "sentinel {location} rejected the login: set --store-sentinel-password, and also \
                 --store-sentinel-user if the sentinel has ACL users"
            )),
            _ if error.code() == Some("NOPERM") => StoreError::Wrong(format!(
                "the user of sentinel {location} is not allowed to look up the master; on each \
                 sentinel, run: ACL SETUSER … &{SWITCHED} +sentinel|master +subscribe"
            )),
            Fault::Wrong(why) => StoreError::Wrong(format!("sentinel {location}: {why}")),
            Fault::Link(why) | Fault::Command(why) => {
                StoreError::Unavailable(format!("sentinel {location}: {why}"))
            }
            Fault::Late => StoreError::Unavailable(format!("sentinel {location} did not respond")),
        }
    }

    /// Waits until the sentinels report a master other than `from`, and returns its address.
    pub(super) async fn moved(&self, from: &Address, within: Duration) -> Address {
        let mut switches = None;
        loop {
            if switches.is_none() {
                switches = self.listen(within).await;
            }
            let switched = async {
                match &mut switches {
                    Some(messages) => messages.next().await.is_some(),
                    None => pending().await,
                }
            };
            if timeout(ASK_EVERY, switched).await == Ok(false) {
                switches = None;
            }
            if let Ok(now) = self.master(within).await
                && now != *from
            {
                return now;
            }
        }
    }

    /// Subscribes to failover messages at the first sentinel that accepts the subscription.
    async fn listen(&self, within: Duration) -> Option<PubSubStream> {
        for login in self.logins.iter().flatten() {
            let subscribed = async {
                let mut messages = client(login.clone(), self.tls.as_ref())?
                    .get_async_pubsub()
                    .await?;
                messages.subscribe(SWITCHED).await?;
                Ok::<_, RedisError>(messages.into_on_message())
            };
            if let Ok(Ok(messages)) = timeout(within, subscribed).await {
                return Some(messages);
            }
        }
        None
    }
}

fn is_refused_login(error: &RedisError) -> bool {
    error.kind() == ErrorKind::AuthenticationFailed
        || matches!(error.code(), Some("NOAUTH" | "WRONGPASS"))
}

fn named(fields: &HashMap<String, String>) -> Option<ReportedMaster> {
    let port = fields.get("port")?.parse().ok()?;
    let epoch = fields.get("config-epoch");
    Some(ReportedMaster {
        address: (fields.get("ip")?.clone(), port),
        epoch: epoch.and_then(|epoch| epoch.parse().ok()).unwrap_or(0),
    })
}
