//! Finds the master through Redis Sentinel, and notices when another server becomes it.
//!
//! All sentinels are asked at once and the newest configuration counts, as one that was cut off
//! may still name the old master.

use std::{collections::HashMap, future::pending, time::Duration};

use futures_util::{StreamExt, future::join_all};
use redis::{
    AsyncConnectionConfig, ConnectionInfo, ErrorKind, RedisError, RedisResult, TlsCertificates,
    aio::PubSubStream,
};
use tokio::time::timeout;

use super::{
    trouble::Trouble,
    url::{Address, client},
};
use crate::store::StoreError;

/// How often they are asked while nothing happens, as the message about a new master may be lost.
const ASK_EVERY: Duration = Duration::from_secs(3);

const SWITCHED: &str = "+switch-master";

/// The sentinels that watch one master.
#[derive(Clone)]
pub(super) struct Sentinels {
    /// Each with all credentials to try there, at least one.
    logins: Vec<Vec<ConnectionInfo>>,
    pub(super) tls: Option<TlsCertificates>,
    /// The master's name.
    name: String,
}

/// The master, as one sentinel knows it.
struct Named {
    address: Address,
    /// Rises with each failover.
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

    /// The master's address, of the sentinels that answer `within` this time, connecting included.
    pub(super) async fn master(&self, within: Duration) -> Result<Address, StoreError> {
        let asked = self.logins.iter().map(|logins| self.ask(logins, within));
        let mut newest: Option<Named> = None;
        let mut why = None;
        for answer in join_all(asked).await {
            match answer {
                Ok(named) if newest.as_ref().is_none_or(|n| n.epoch < named.epoch) => {
                    newest = Some(named);
                }
                Ok(_) => {}
                // A sentinel that knows no such master says more than one that is away.
                Err(error @ StoreError::Wrong(_)) => why = Some(error),
                Err(error) => drop(why.get_or_insert(error)),
            }
        }
        newest.map(|named| named.address).ok_or_else(|| {
            why.unwrap_or_else(|| StoreError::Unavailable("no sentinel is named".to_owned()))
        })
    }

    async fn ask(&self, logins: &[ConnectionInfo], within: Duration) -> Result<Named, StoreError> {
        let asked = async {
            let mut answer = self.ask_as(&logins[0], within).await;
            for login in &logins[1..] {
                if answer.as_ref().is_err_and(is_refused_login) {
                    answer = self.ask_as(login, within).await;
                }
            }
            answer
        };
        let place = || logins[0].addr().to_string();
        match timeout(within, asked).await {
            Ok(Ok(fields)) => named(&fields).ok_or_else(|| {
                let why = format!("sentinel {} gives no address of {:?}", place(), self.name);
                StoreError::Unavailable(why)
            }),
            Ok(Err(error)) if error.to_string().contains("No such master") => {
                let name = &self.name;
                let why = format!("sentinel {} knows no master {name:?}", place());
                Err(StoreError::Wrong(why))
            }
            Ok(Err(error)) => Err(self.explain(&place(), &error)),
            Err(_) => {
                let why = format!("sentinel {} does not answer", place());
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

    fn explain(&self, place: &str, error: &RedisError) -> StoreError {
        match Trouble::of(error) {
            _ if is_refused_login(error) => StoreError::Wrong(format!(
                "sentinel {place} refuses the login: set --store-sentinel-password, and \
                 --store-sentinel-user if it has users"
            )),
            _ if error.code() == Some("NOPERM") => StoreError::Wrong(format!(
                "the user of sentinel {place} may not ask for the master; on each sentinel: ACL \
                 SETUSER … &{SWITCHED} +sentinel|master +subscribe"
            )),
            Trouble::Wrong(why) => StoreError::Wrong(format!("sentinel {place}: {why}")),
            Trouble::Link(why) | Trouble::Command(why) => {
                StoreError::Unavailable(format!("sentinel {place}: {why}"))
            }
            Trouble::Late => StoreError::Unavailable(format!("sentinel {place} does not answer")),
        }
    }

    /// Waits until the sentinels name another master than `from`.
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

    /// Messages about new masters, from the first sentinel that sends any.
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

fn named(fields: &HashMap<String, String>) -> Option<Named> {
    let port = fields.get("port")?.parse().ok()?;
    let epoch = fields.get("config-epoch");
    Some(Named {
        address: (fields.get("ip")?.clone(), port),
        epoch: epoch.and_then(|epoch| epoch.parse().ok()).unwrap_or(0),
    })
}
