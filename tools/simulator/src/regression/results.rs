//! Reads and writes recorded results.
//!
//! The file starts with the first seed. Each further paragraph has a scenario, a line for each figure
//! with its value for every seed, and the rules' decisions in all of these runs. A figure that is always
//! 0 is left out.

use std::{collections::BTreeMap, fmt, str::FromStr};

use anyhow::{Context, ensure};

use super::{
    SEEDS, Sample,
    difference::{FIGURES, Figures},
};

const HEADING: &str = "# `worlds record` writes this file. The first seed is ";
const DECISIONS: &str = "decisions";

/// One scenario's runs.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct Runs {
    pub(super) figures: Vec<Figures>,
    /// The number of decisions of each rule in all runs together.
    pub(super) decisions: BTreeMap<String, u64>,
}

impl Runs {
    pub(super) fn of(samples: &[Sample]) -> Self {
        let mut runs = Self::default();
        for sample in samples {
            runs.figures.push(sample.figures);
            for (rule, count) in sample.decisions.iter().filter(|(_, count)| **count > 0) {
                *runs.decisions.entry((*rule).to_owned()).or_default() += count;
            }
        }
        runs
    }

    fn read_line(&mut self, line: &str) -> Option<()> {
        let mut words = line.split_whitespace();
        let name = words.next()?;
        if name == DECISIONS {
            for word in words {
                let (rule, count) = word.split_once('=')?;
                self.decisions.insert(rule.to_owned(), count.parse().ok()?);
            }
            return Some(());
        }
        let at = FIGURES.iter().position(|figure| figure.name == name)?;
        for figures in &mut self.figures {
            figures[at] = words
                .next()?
                .parse()
                .ok()
                .filter(|value: &f64| value.is_finite())?;
        }
        words.next().is_none().then_some(())
    }
}

/// The runs of one version, by scenario.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Results {
    pub(super) first_seed: u64,
    pub(super) listing: BTreeMap<String, Runs>,
}

impl FromStr for Results {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let mut lines = text
            .lines()
            .zip(1..)
            .filter(|(line, _)| !line.trim().is_empty());
        let first_seed = lines
            .next()
            .and_then(|(line, _)| line.strip_prefix(HEADING)?.strip_suffix('.')?.parse().ok());
        let first_seed = first_seed.context("the file does not begin with its first seed")?;
        let (mut listing, mut listed) = (BTreeMap::new(), String::new());
        for (line, number) in lines {
            if line.starts_with(' ') {
                let read = listing
                    .get_mut(&listed)
                    .and_then(|runs: &mut Runs| runs.read_line(line));
                ensure!(
                    read.is_some(),
                    "line {number} is neither a figure with {SEEDS} values nor a list of decisions"
                );
            } else {
                line.clone_into(&mut listed);
                let figures = vec![Figures::default(); SEEDS];
                listing.insert(
                    listed.clone(),
                    Runs {
                        figures,
                        ..Runs::default()
                    },
                );
            }
        }
        Ok(Self {
            first_seed,
            listing,
        })
    }
}

impl fmt::Display for Results {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{HEADING}{}.", self.first_seed)?;
        for (listed, runs) in &self.listing {
            writeln!(f, "\n{listed}")?;
            for (at, figure) in FIGURES.iter().enumerate() {
                if runs.figures.iter().any(|figures| figures[at] != 0.0) {
                    write!(f, "  {:13}", figure.name)?;
                    for figures in &runs.figures {
                        write!(f, " {:6.*}", figure.decimals, figures[at])?;
                    }
                    writeln!(f)?;
                }
            }
            write!(f, "  {DECISIONS}")?;
            for (rule, count) in &runs.decisions {
                write!(f, " {rule}={count}")?;
            }
            writeln!(f)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{regression::listing::Listed, rules::Rule};

    #[test]
    fn the_recorded_results_match_the_listed_scenarios_and_the_named_rules() {
        let text = include_str!("../../results.txt");
        let results: Results = text.parse().unwrap();
        assert!(results.to_string() == text, "the file was edited by hand");
        let mut listed = Vec::from_iter(Listed::all().unwrap().into_iter().map(|one| one.line));
        listed.sort();
        assert_eq!(Vec::from_iter(results.listing.keys().cloned()), listed);
        for rule in results
            .listing
            .values()
            .flat_map(|runs| runs.decisions.keys())
        {
            Rule::named(rule).unwrap();
        }
    }
}
