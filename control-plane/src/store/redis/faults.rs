//! Classifies Redis errors by how to react to them, and adds advice for the errors that an operator
//! must fix.

use redis::{ErrorKind, RedisError, ServerErrorKind};

/// The error codes with which Redis rejects writes while still serving reads, each with advice for
/// the operator.
const REFUSALS: [(&str, &str); 3] = [
    (
        "OOM",
        "its memory is full; raise maxmemory, or remove data that other applications keep there",
    ),
    (
        "MISCONF",
        "it cannot save to disk; free up disk space, or set stop-writes-on-bgsave-error no",
    ),
    (
        "NOREPLICAS",
        "it has fewer replicas than min-replicas-to-write; start more replicas, or lower that \
         setting",
    ),
];

/// A Redis error, classified by how to react to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Fault {
    /// The connection is broken or leads to the wrong server, and must be rebuilt.
    Link(String),
    /// The call timed out. A single timeout does not prove that the connection is broken.
    Late,
    /// The command failed, but the connection is still usable.
    Command(String),
    /// The error is permanent, and an operator must fix it.
    Wrong(String),
}

impl Fault {
    pub(super) fn of(error: &RedisError) -> Self {
        let said = error.to_string();
        if error.is_timeout() {
            return Self::Late;
        }
        match error.kind() {
            ErrorKind::Io => Self::Link(said),
            ErrorKind::Server(
                ServerErrorKind::ReadOnly
                | ServerErrorKind::BusyLoading
                | ServerErrorKind::MasterDown,
            ) => Self::Link(said),
            ErrorKind::AuthenticationFailed => Self::Wrong(format!(
                "Redis rejected the user or password ({said}); check the credentials in the URL"
            )),
            ErrorKind::RESP3NotSupported => Self::Wrong(too_old("older than 6")),
            ErrorKind::Parse => Self::Wrong(
                "the response is not in the Redis protocol: is something else listening on that \
                 port?"
                    .to_owned(),
            ),
            ErrorKind::Server(ServerErrorKind::NoPerm) => Self::Wrong(format!(
                "the Redis user lacks a required permission ({said}); allow the rm:* keys and \
                 channels and the necessary commands: ACL SETUSER … ~rm:* &rm:* +@all \
                 -@dangerous +info"
            )),
            _ => Self::of_code(error.code().unwrap_or_default(), said),
        }
    }

    fn of_code(code: &str, said: String) -> Self {
        let contains = |part: &str| said.to_ascii_lowercase().contains(part);
        // For errors inside a script, Redis 6.2 puts the error code only in the message text.
        let hidden = |refusal: &str| code == refusal || said.contains(&format!("-{refusal} "));
        if hidden("READONLY") {
            return Self::Link(said);
        }
        if let Some((_, what)) = REFUSALS.iter().find(|(refusal, _)| hidden(refusal)) {
            return Self::Wrong(format!("Redis rejects writes: {what} ({said})"));
        }
        match code {
            _ if contains("user_script") => {
                Self::Wrong(format!("a Lua script of the control plane failed ({said})"))
            }
            "NOAUTH" => Self::Wrong(
                "Redis requires a password: give it in the URL, as redis://USER:PASSWORD@HOST"
                    .to_owned(),
            ),
            "WRONGPASS" => Self::Wrong(format!("Redis rejected the user or password ({said})")),
            "WRONGTYPE" | "MOVED" | "CROSSSLOT" => Self::Wrong(said),
            _ if contains("unknown command") && contains("hello") => Self::Wrong(too_old(&said)),
            _ if contains("unknown command") => Self::Wrong(format!(
                "Redis lacks a required command ({said}): a managed or serverless Redis may have \
                 disabled it; docs/guides/redis.md lists the required commands"
            )),
            _ if contains("db index") || contains("switch database") || contains("select") => {
                Self::Wrong(format!(
                    "Redis does not have the database named in the URL ({said})"
                ))
            }
            _ => Self::Command(said),
        }
    }
}

/// The oldest Redis version that supports everything the scripts and queries use.
pub(super) const OLDEST: (u32, u32) = (6, 2);

pub(super) fn too_old(found: &str) -> String {
    let (major, minor) = OLDEST;
    format!(
        "the server is too old ({found}); Redis {major}.{minor} or later, or Valkey, is required"
    )
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn refused_writes_are_reported_with_what_to_do_also_from_redis_6() {
        for (code, said) in [
            (
                "OOM",
                "OOM command not allowed when used memory > 'maxmemory'. script: 1, on @user_script:14.",
            ),
            (
                "ERR",
                "Error running script (call to f_1): @user_script:14: @user_script: 14: -OOM command not allowed",
            ),
        ] {
            let Fault::Wrong(text) = Fault::of_code(code, said.to_owned()) else {
                panic!("{said}");
            };
            assert!(text.contains("raise maxmemory"), "{text}");
        }
        let demoted = "@user_script: 14: -READONLY You can't write against a read only replica.";
        let trouble = Fault::of_code("ERR", demoted.to_owned());
        assert_matches!(trouble, Fault::Link(_));
    }
}
