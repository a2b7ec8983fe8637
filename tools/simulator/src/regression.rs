//! Compares two versions of Rampmeter on the same scenarios and seeds.
//!
//! One version is the working tree. The other is either recorded, or the working tree with a rule
//! switched off. The same seed gives the same run, so versions that decide alike give equal results.
//! Any other decision changes the rest of a run by chance, which only several seeds can tell from an effect.
//!
//! To stay quick, a comparison adds seeds in rounds, and only to the scenarios that still look different.

pub(crate) mod commands;
mod difference;
mod listing;
mod report;
mod results;

use std::{collections::BTreeMap, sync::Arc};

use fleet_rules::rules::simulation::Decisions;

use self::{
    difference::{Difference, FIGURES, Figures},
    listing::Listed,
    results::Runs,
};
use crate::{compare, gateways::Side, model::Stage, scenario::Scenario, score::Score};

/// The number of seeds that are recorded for each scenario.
const SEEDS: usize = 10;

/// The numbers of seeds after which a comparison drops the scenarios that look unchanged.
const ROUNDS: [usize; 3] = [1, 3, 6];

/// The result of one scenario with one seed.
#[derive(Debug, Clone, PartialEq)]
struct Sample {
    figures: Figures,
    decisions: Decisions,
}

impl Sample {
    /// Returns whether any code asked one of these rules. If not, the run is the same without them.
    fn depends_on(&self, rules: &[&'static str]) -> bool {
        rules.iter().any(|rule| self.decisions.contains_key(rule))
    }
}

/// Simulates each scenario once, on all cores.
fn samples(scenarios: &[Scenario]) -> anyhow::Result<Vec<Sample>> {
    let run = |scenario: &Scenario| {
        let stage = Arc::new(Stage::new(scenario.clone()));
        let run = Side::Rampmeter.simulate(&stage, None)?;
        let score = Score::of(&stage, &run);
        Ok(Sample {
            figures: FIGURES.map(|figure| figure.of(&score, scenario)),
            decisions: run.decisions,
        })
    };
    compare::each_with_progress(scenarios, run)
}

/// Simulates each scenario with a number of `seeds`, from `first` on.
fn all_seeds(listing: &[Listed], first: u64, seeds: usize) -> anyhow::Result<Vec<Vec<Sample>>> {
    let scenarios = listing
        .iter()
        .flat_map(|one| (first..).take(seeds).map(|seed| one.scenario(seed, &[])));
    Ok(samples(&Vec::from_iter(scenarios))?
        .chunks(seeds)
        .map(<[_]>::to_vec)
        .collect())
}

/// One scenario in two versions.
#[derive(Debug)]
struct Pair<'a> {
    listed: &'a Listed,
    before: Runs,
    /// The rules that are off in the second version.
    off: Vec<&'static str>,
    /// The second version's runs, in the order of those in `before`. Each has its seed, and its result
    /// if that is known without a simulation.
    planned: Vec<(u64, Option<Sample>)>,
    after: Vec<Sample>,
}

impl<'a> Pair<'a> {
    /// Sets the working tree beside recorded runs.
    fn with_record(listed: &'a Listed, before: Runs, first: u64) -> Self {
        let planned = (first..).take(SEEDS).map(|seed| (seed, None)).collect();
        Self {
            listed,
            before,
            off: Vec::new(),
            planned,
            after: Vec::new(),
        }
    }

    /// Sets the working tree, whose runs are `samples`, beside itself without the rules in `off`.
    fn without(off: &[&'static str], listed: &'a Listed, samples: &[Sample], first: u64) -> Self {
        // The runs that stay the same come last.
        let is_same = |sample: &Sample| !sample.depends_on(off);
        let mut runs = Vec::from_iter((first..).zip(samples.iter().cloned()));
        runs.sort_by_key(|(_, sample)| is_same(sample));
        Self {
            listed,
            before: Runs::of(&Vec::from_iter(
                runs.iter().map(|(_, sample)| sample.clone()),
            )),
            off: off.to_vec(),
            planned: runs
                .into_iter()
                .map(|(seed, sample)| (seed, Some(sample).filter(is_same)))
                .collect(),
            after: Vec::new(),
        }
    }

    /// Compares the runs so far. `is_paired` says whether both versions have the same seeds.
    fn differences(&self, is_paired: bool) -> [Difference; FIGURES.len()] {
        std::array::from_fn(|at| {
            let before = Vec::from_iter(self.before.figures.iter().map(|figures| figures[at]));
            let after = Vec::from_iter(self.after.iter().map(|sample| sample.figures[at]));
            if is_paired {
                Difference::paired(FIGURES[at], &before[..after.len()], &after)
            } else {
                Difference::unpaired(FIGURES[at], &before, &after)
            }
        })
    }

    /// Returns each rule whose mean number of decisions has changed clearly, with both numbers. The
    /// largest changes come first.
    fn changed_rules(&self) -> Vec<(String, [f64; 2])> {
        let mut counts = BTreeMap::<_, [f64; 2]>::new();
        for (at, runs) in [&self.before, &Runs::of(&self.after)]
            .into_iter()
            .enumerate()
        {
            for (rule, count) in &runs.decisions {
                counts.entry(rule.clone()).or_default()[at] =
                    *count as f64 / runs.figures.len() as f64;
            }
        }
        // Adding 1 keeps the rules that rarely decide from filling the list.
        let factor = |[a, b]: [f64; 2]| (a.max(b) + 1.0) / (a.min(b) + 1.0);
        let mut changed = Vec::from_iter(
            counts
                .into_iter()
                .filter(|(_, counts)| factor(*counts) >= 1.25),
        );
        changed.sort_by(|(_, a), (_, b)| factor(*b).total_cmp(&factor(*a)));
        changed
    }
}

/// Runs the second version of each pair. Unless `is_full` is set, only the pairs that may differ get
/// all `seeds`.
fn settle(pairs: &mut [Pair<'_>], seeds: usize, is_full: bool) -> anyhow::Result<()> {
    let rounds = ROUNDS.into_iter().filter(|_| !is_full);
    let mut open = Vec::from_iter(pairs);
    for seeds in rounds.chain([seeds]) {
        let mut scenarios = Vec::new();
        for pair in &open {
            let unknown = pair.planned[pair.after.len()..seeds]
                .iter()
                .filter(|(_, known)| known.is_none());
            scenarios.extend(unknown.map(|(seed, _)| pair.listed.scenario(*seed, &pair.off)));
        }
        let mut simulated = samples(&scenarios)?.into_iter();
        for pair in &mut open {
            let due = pair.planned[pair.after.len()..seeds].iter();
            pair.after
                .extend(due.filter_map(|(_, known)| known.clone().or_else(|| simulated.next())));
        }
        open.retain(|pair| {
            pair.differences(true)
                .iter()
                .any(Difference::needs_more_seeds)
        });
    }
    Ok(())
}
