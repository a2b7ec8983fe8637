//! One run of a scenario through Rampmeter, with its log.

use std::{ops::Range, sync::Arc};

use crate::{
    gateways::Side::Rampmeter,
    log::{Line, Log},
    model::{Stage, callers::Run},
    scenario::Scenario,
    score::Score,
};

pub(super) struct Played {
    pub(super) stage: Arc<Stage>,
    pub(super) run: Run,
    pub(super) log: Log,
}

impl Played {
    pub(super) fn new(line: &str, seed: u64) -> Self {
        Self::edited(line, seed, |_| ())
    }

    /// Lets `edit` change the requests and faults in ways for which a scenario has no setting.
    pub(super) fn edited(line: &str, seed: u64, edit: impl FnOnce(&mut Stage)) -> Self {
        println!("{line} --seed {seed}");
        let mut stage = Stage::new(Scenario::parse_line(line, seed).unwrap());
        edit(&mut stage);
        let (stage, log) = (Arc::new(stage), Log::default());
        let run = Rampmeter.simulate(&stage, Some(&log)).unwrap();
        Self { stage, run, log }
    }

    pub(super) fn during(&self, seconds: Range<f64>) -> Score {
        Score::during(&self.stage, &self.run, seconds)
    }

    pub(super) fn score(&self) -> Score {
        Score::of(&self.stage, &self.run)
    }

    pub(super) fn says(&self, words: &str) -> bool {
        let lines = self.log.lines();
        lines.iter().any(|line| line.message.contains(words))
    }

    /// Returns the control plane's log lines that contain `words`.
    pub(super) fn events(&self, words: &str) -> Vec<Line> {
        let mut lines = self.log.lines();
        lines.retain(|line| {
            line.agent.is_none() && !line.is_explanation() && line.message.contains(words)
        });
        lines
    }

    /// Returns the events of the closed breakers that the control plane has opened.
    pub(super) fn openings(&self) -> Vec<Line> {
        self.events("shop/east opened for ")
    }
}
