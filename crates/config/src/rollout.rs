//! Parses the `rollout` section, which makes configuration changes reach agents in stages.

use std::time::Duration;

use crate::{
    diff::{Shown, branch, leaf},
    read::At,
    sections::secs,
    units::show_duration,
    values::{boolean, count, duration},
};

/// The settings for rolling out a configuration change to the agents in stages rather than all at
/// once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rollout {
    /// How long a configuration change is observed on the agents of one rollout stage before the
    /// next stage starts.
    pub stage_time: Duration,
    /// The number of requests that a changed service needs for its change to count as verified.
    pub min_requests: u32,
    /// The maximum time for which an unverified change is watched after all agents have received
    /// it.
    pub watch_time: Duration,
    /// Whether teams are forbidden to skip the stages.
    pub required: bool,
}

impl Default for Rollout {
    fn default() -> Self {
        Self {
            stage_time: secs(30),
            min_requests: 20,
            watch_time: secs(3600),
            required: false,
        }
    }
}

impl Rollout {
    pub(crate) fn show(self) -> Shown {
        branch([
            ("stage_time", leaf(show_duration(self.stage_time))),
            ("min_requests", leaf(self.min_requests)),
            ("watch_time", leaf(show_duration(self.watch_time))),
            ("required", leaf(self.required)),
        ])
    }
}

pub(crate) fn read(at: &At<'_>) -> Option<Rollout> {
    let mut fields = at.fields()?;
    let mut rollout = Rollout::default();
    fields.read(
        "stage_time",
        &mut rollout.stage_time,
        duration(secs(3)..=secs(3600)),
    );
    fields.read(
        "min_requests",
        &mut rollout.min_requests,
        count(0..=1_000_000),
    );
    fields.read(
        "watch_time",
        &mut rollout.watch_time,
        duration(secs(3)..=secs(24 * 3600)),
    );
    fields.read("required", &mut rollout.required, boolean);
    fields.finish();
    Some(rollout)
}
