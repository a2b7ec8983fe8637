//! Classifies Redis errors.

use redis::{ErrorKind, RedisError, ServerErrorKind};

/// Why a server refuses writes, though it answers reads, and what a person can do.
const REFUSALS: [(&str, &str); 3] = [
    (
        "OOM",
        "its memory is full; raise maxmemory, or remove what others keep there",
    ),
    (
        "MISCONF",
        "it cannot save to its disk; make room there, or set stop-writes-on-bgsave-error no",
    ),
    (
        "NOREPLICAS",
        "it has fewer replicas than min-replicas-to-write; start them, or lower it",
    ),
];

/// Kinds of trouble, by what to do about it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Trouble {
    /// The connection is no good any more, or leads to the wrong server.
    Link(String),
    /// No answer in time: once may be chance.
    Late,
    /// This command failed; the link is fine.
    Command(String),
    /// Waiting will not help: a person must look.
    Wrong(String),
}

impl Trouble {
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
                "it refuses the user or the password ({said}); check the credentials in the URL"
            )),
            ErrorKind::RESP3NotSupported => Self::Wrong(too_old("older than 6")),
            ErrorKind::Parse => Self::Wrong(
                "what it answers is not Redis's protocol: is something else listening there?"
                    .to_owned(),
            ),
            ErrorKind::Server(ServerErrorKind::NoPerm) => Self::Wrong(format!(
                "its user may not do what is needed ({said}); allow keys and channels rm:* and the \
                 commands: ACL SETUSER … ~rm:* &rm:* +@all -@dangerous +info"
            )),
            _ => Self::of_code(error.code().unwrap_or_default(), said),
        }
    }

    fn of_code(code: &str, said: String) -> Self {
        let contains = |part: &str| said.to_ascii_lowercase().contains(part);
        // Redis 6.2 hides the code of what a script meets in its text.
        let hidden = |refusal: &str| code == refusal || said.contains(&format!("-{refusal} "));
        if hidden("READONLY") {
            return Self::Link(said);
        }
        if let Some((_, what)) = REFUSALS.iter().find(|(refusal, _)| hidden(refusal)) {
            return Self::Wrong(format!("it refuses writes: {what} ({said})"));
        }
        match code {
            _ if contains("user_script") => Self::Wrong(format!("our script failed ({said})")),
            "NOAUTH" => Self::Wrong(
                "it wants a password: give it in the URL, as redis://USER:PASSWORD@HOST".to_owned(),
            ),
            "WRONGPASS" => Self::Wrong(format!("it refuses the user or the password ({said})")),
            "WRONGTYPE" | "MOVED" | "CROSSSLOT" => Self::Wrong(said),
            _ if contains("unknown command") && contains("hello") => Self::Wrong(too_old(&said)),
            _ if contains("unknown command") => Self::Wrong(format!(
                "it lacks a command that is needed ({said}): a managed or serverless Redis may have \
                 turned it off; docs/operations.md lists what is needed"
            )),
            _ if contains("db index") || contains("switch database") || contains("select") => {
                Self::Wrong(format!("it does not have that database ({said})"))
            }
            _ => Self::Command(said),
        }
    }
}

/// The oldest Redis that has what the scripts and queries use.
pub(super) const OLDEST: (u32, u32) = (6, 2);

pub(super) fn too_old(found: &str) -> String {
    let (major, minor) = OLDEST;
    format!("it is too old ({found}); Redis {major}.{minor} or later, or Valkey, is needed")
}

#[cfg(test)]
mod tests {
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
            let Trouble::Wrong(text) = Trouble::of_code(code, said.to_owned()) else {
                panic!("{said}");
            };
            assert!(text.contains("raise maxmemory"), "{text}");
        }
        let demoted = "@user_script: 14: -READONLY You can't write against a read only replica.";
        let trouble = Trouble::of_code("ERR", demoted.to_owned());
        assert!(matches!(trouble, Trouble::Link(_)), "{trouble:?}");
    }
}
