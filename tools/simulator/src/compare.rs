//! Runs many simulation scenarios through every kind of gateway, using all CPU cores.

use std::{
    cmp::Reverse,
    io::{self, IsTerminal},
    num::NonZero,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    thread,
};

use anyhow::{Context, anyhow};

use crate::{
    gateways::Side,
    model::Stage,
    scenario::{AgentKind, Scenario},
    score::Score,
};

/// The difference in percentage points beyond which Rampmeter counts as behind or ahead in a
/// scenario. Beyond `FAR`, it counts as far behind.
pub(crate) const CLEARLY: f64 = 3.0;
pub(crate) const FAR: f64 = 12.0;

/// The percentage of occupied workers at or above which a backend counts as busy.
const BUSY: f64 = 80.0;

/// The scores of all gateways in one scenario.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Compared {
    pub(crate) scenario: Scenario,
    /// The score of each gateway, in the order of [`Side::ALL`].
    pub(crate) scores: [Score; 4],
}

impl Compared {
    pub(crate) fn run(scenario: &Scenario) -> anyhow::Result<Self> {
        let stage = Arc::new(Stage::new(scenario.clone()));
        let mut scores = [Score::default(); 4];
        for (score, side) in scores.iter_mut().zip(Side::ALL) {
            *score = Score::of(&stage, &side.simulate(&stage, None)?);
        }
        let scenario = scenario.clone();
        Ok(Self { scenario, scores })
    }

    /// Returns the score that Rampmeter should at least match: that of standalone Envoy if the
    /// agents are Envoys, and otherwise that of the plain proxy.
    pub(crate) fn baseline(&self) -> f64 {
        self.scores[if self.scenario.kind == AgentKind::Envoy {
            2
        } else {
            1
        }]
        .good
    }

    /// Returns the percentage points by which Rampmeter's score exceeds the baseline score.
    pub(crate) fn lead(&self) -> f64 {
        self.scores[0].good - self.baseline()
    }

    /// Counts needless moves as good responses, to compare only what clients were served.
    #[cfg(test)]
    pub(crate) fn ignoring_moves(mut self) -> Self {
        for score in &mut self.scores {
            (score.good, score.needless) = (score.served(), 0.0);
        }
        self
    }

    /// Returns whether Rampmeter traded successful responses for latency: it rejected requests
    /// while the backend was busy, and clients waited less than half as long as behind the plain
    /// proxy.
    pub(crate) fn is_trade(&self) -> bool {
        let [ours, plain, ..] = self.scores;
        ours.busy >= BUSY && ours.waited < plain.waited / 2.0
    }
}

/// Compares the gateways in every scenario, and returns the results in the same order.
pub(crate) fn all(scenarios: &[Scenario]) -> anyhow::Result<Vec<Compared>> {
    each_with_progress(scenarios, Compared::run)
}

/// Returns one gateway's score in each scenario, in the order of `worlds`.
pub(crate) fn scores(scenarios: &[Scenario], side: Side) -> anyhow::Result<Vec<Score>> {
    let run = |scenario: &Scenario| {
        let stage = Arc::new(Stage::new(scenario.clone()));
        Ok(Score::of(&stage, &side.simulate(&stage, None)?))
    };
    each(scenarios, run, |_| {})
}

/// Like [`each`], but shows the progress if standard error is a terminal.
pub(crate) fn each_with_progress<T: Send>(
    scenarios: &[Scenario],
    run: impl Fn(&Scenario) -> anyhow::Result<T> + Sync,
) -> anyhow::Result<Vec<T>> {
    let is_shown = io::stderr().is_terminal();
    let results = each(scenarios, run, |done| {
        if is_shown {
            eprint!("\r{done} of {} runs", scenarios.len());
        }
    });
    if is_shown {
        eprint!("\r\x1b[K");
    }
    results
}

/// Calls `run` with every scenario, and returns the results in the order of `worlds`. `done` is called
/// with the number of finished scenarios.
pub(crate) fn each<T: Send>(
    scenarios: &[Scenario],
    run: impl Fn(&Scenario) -> anyhow::Result<T> + Sync,
    done: impl Fn(usize) + Sync,
) -> anyhow::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let finished = AtomicUsize::new(0);
    // Run the largest scenarios first, so that no core idles while a long one finishes.
    let mut order: Vec<_> = scenarios.iter().enumerate().collect();
    order.sort_by_key(|(_, scenario)| Reverse(scenario.agents + scenario.rate as usize / 5));
    let work = || {
        let mut results = Vec::new();
        while let Some(&(at, scenario)) = order.get(next.fetch_add(1, Relaxed)) {
            let compared = run(scenario).with_context(|| format!("seed {}", scenario.seed));
            results.push((at, compared?));
            done(finished.fetch_add(1, Relaxed) + 1);
        }
        anyhow::Ok(results)
    };
    let cores = thread::available_parallelism().map_or(1, NonZero::get);
    let mut results = Vec::new();
    thread::scope(|scope| {
        let threads: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        for thread in threads {
            results.extend(
                thread
                    .join()
                    .map_err(|_| anyhow!("a scenario panicked"))??,
            );
        }
        anyhow::Ok(())
    })?;
    results.sort_by_key(|(at, _)| *at);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}
