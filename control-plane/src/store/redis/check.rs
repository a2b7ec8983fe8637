//! Checks that a newly connected server is usable: a writable Redis master of a supported version.
//! This reports a misconfiguration when connecting rather than at the first write.

use std::collections::HashMap;

use redis::{ErrorKind, RedisResult, ServerErrorKind, Value};

use super::{
    Group,
    connection::Connection,
    faults::{Fault, OLDEST, too_old},
};
use crate::store::StoreError;

const REPLICA: &str = "the server is a read-only replica; connect to its master instead";

/// Checks the version, role and eviction policy of a newly connected server. A server that rejects
/// `INFO` is assumed to be usable.
pub(super) async fn check(connection: &mut Connection, shown: &str) -> Result<(), StoreError> {
    // Detect a read-only Redis replica by attempting a write, because the Redis user may lack
    // permission to query the server's role.
    let mut write = redis::cmd("PEXPIRE");
    write.arg(Group::FLEET.key("probe")).arg(1);
    let written: RedisResult<Value> = write.query_async(connection).await;
    if written.is_err_and(|error| error.kind() == ErrorKind::Server(ServerErrorKind::ReadOnly)) {
        return Err(StoreError::Unavailable(REPLICA.to_owned()));
    }
    if matches!(connection, Connection::Cluster(_)) {
        // Ask every cluster node for its eviction policy. Ignore errors, because one hanging node
        // should not prevent using the other nodes.
        let nodes: RedisResult<HashMap<String, String>> = redis::cmd("INFO")
            .arg("memory")
            .query_async(connection)
            .await;
        let nodes = nodes.unwrap_or_default();
        warn_of_eviction(nodes.values().map(String::as_str), shown);
        return Ok(());
    }
    let info: Result<String, _> = redis::cmd("INFO").query_async(connection).await;
    match info.map_err(|error| Fault::of(&error)) {
        Ok(info) => judge(&info, shown),
        Err(Fault::Wrong(why)) => {
            tracing::warn!(store = %shown, %why, "cannot check the store's version and role");
            Ok(())
        }
        Err(Fault::Link(why) | Fault::Command(why)) => Err(StoreError::Unavailable(why)),
        Err(Fault::Late) => Err(StoreError::Unavailable(
            "timed out waiting for a response".to_owned(),
        )),
    }
}

fn judge(info: &str, shown: &str) -> Result<(), StoreError> {
    let value = |key: &str| {
        let line = info.lines().find_map(|line| line.strip_prefix(key));
        line.and_then(|rest| rest.strip_prefix(':')).map(str::trim)
    };
    let wrong = |why: String| Err(StoreError::Wrong(why));
    let version = value("redis_version").unwrap_or_default();
    if parse_version(version).is_some_and(|version| version < OLDEST) {
        return wrong(too_old(version));
    }
    if value("cluster_enabled") == Some("1") {
        return wrong(
            "the server is a node of a Redis Cluster: use redis+cluster:// instead of redis://"
                .into(),
        );
    }
    if value("role") == Some("slave") {
        return Err(StoreError::Unavailable(REPLICA.to_owned()));
    }
    warn_of_eviction([info], shown);
    Ok(())
}

fn warn_of_eviction<'a>(infos: impl IntoIterator<Item = &'a str>, shown: &str) {
    let lines = infos.into_iter().flat_map(str::lines);
    let mut policies = lines.filter_map(|line| line.strip_prefix("maxmemory_policy:"));
    if let Some(policy) = policies.find(|policy| *policy != "noeviction") {
        tracing::warn!(store = %shown, policy, "the store may evict decisions and statistics when its memory is full; set \
             maxmemory-policy noeviction");
    }
}

fn parse_version(version: &str) -> Option<(u32, u32)> {
    let mut parts = version.split('.');
    Some((parts.next()?.parse().ok()?, parts.next()?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(info: &str) -> String {
        let judged = judge(&info.replace('\n', "\r\n"), "redis://r");
        judged.map_or_else(|error| error.to_string(), |()| "fine".to_owned())
    }

    #[test]
    fn a_server_is_judged_by_its_info() {
        let fine = "redis_version:7.0.15\nrole:master\ncluster_enabled:0\n";
        assert_eq!(verdict(fine), "fine");
        assert_eq!(verdict(""), "fine");
        assert!(verdict("redis_version:6.0.16\n").contains("6.2 or later"));
        assert!(verdict("redis_version:5.0.1\n").contains("too old (5.0.1)"));
        assert!(verdict("cluster_enabled:1\n").contains("Redis Cluster"));
        assert!(verdict("role:slave\n").contains("read-only replica"));
    }
}
