//! The Lua scripts that implement the store's atomic operations. They run with `EVALSHA` rather
//! than as Redis Functions, because a function is server state that a failover or restore can lose,
//! whereas a missing script is simply sent again.

use redis::Script;

/// All Lua scripts of the store, with their hashes computed once.
#[derive(Debug)]
pub(super) struct Scripts {
    pub(super) sync: Script,
    pub(super) commit: Script,
    pub(super) append: Script,
    pub(super) config: Script,
    pub(super) heartbeat: Script,
    pub(super) identity: Script,
    pub(super) access: Script,
    pub(super) journal: Script,
    pub(super) feed: Script,
    pub(super) durable: Script,
}

const CLOCK: &str = include_str!("../scripts/clock.lua");
const EPOCH: &str = include_str!("../scripts/epoch.lua");
const EVENTS: &str = include_str!("../scripts/events.lua");

impl Scripts {
    pub(super) fn new() -> Self {
        let of = |parts: &[&str]| Script::new(&parts.join("\n"));
        Self {
            sync: of(&[CLOCK, EPOCH, include_str!("../scripts/sync.lua")]),
            commit: of(&[CLOCK, EPOCH, EVENTS, include_str!("../scripts/commit.lua")]),
            append: of(&[EVENTS, include_str!("../scripts/append.lua")]),
            config: of(&[EVENTS, include_str!("../scripts/config.lua")]),
            heartbeat: of(&[CLOCK, include_str!("../scripts/heartbeat.lua")]),
            identity: of(&[include_str!("../scripts/identity.lua")]),
            access: of(&[include_str!("../scripts/access.lua")]),
            journal: of(&[include_str!("../scripts/journal.lua")]),
            feed: of(&[CLOCK, include_str!("../scripts/feed.lua")]),
            durable: of(&[include_str!("../scripts/durable.lua")]),
        }
    }

    pub(super) fn all(&self) -> [&Script; 10] {
        [
            &self.sync,
            &self.commit,
            &self.append,
            &self.config,
            &self.heartbeat,
            &self.identity,
            &self.access,
            &self.journal,
            &self.feed,
            &self.durable,
        ]
    }
}
