//! The `rollout` section, which makes configuration changes reach agents in stages.

use std::time::Duration;

use crate::{
    keys::kind::{boolean, count, duration},
    settings::secs,
};

section! {
    /// The settings for rolling out a configuration change to the agents in stages rather than all at once.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Rollout(s, k) {
        stage_time: Duration = secs(30) => duration(secs(3)..=secs(3600)), AdminOnly,
            "How long each stage of a rollout is observed, from 3s to 1h. Default: 30s.";
        min_requests: u32 = 20 => count(0..=1_000_000), AdminOnly,
            "The number of requests that each changed service needs for its change to count as verified. Default: \
             20.";
        watch_time: Duration = secs(3600) => duration(secs(3)..=secs(24 * 3600)), AdminOnly,
            "The maximum time for which a change to a service with too little traffic is watched after all agents \
             have received it, from 3s to 24h. Default: 1h.";
        required: bool = false => boolean(), AdminOnly,
            "Whether tokens that are limited to a team are forbidden to skip the stages. Default: false.";
    }
}
