//! The commands `compare`, `record` and `earnings`.

use std::{
    cmp::Reverse,
    fs,
    io::Write,
    num::NonZeroUsize,
    path::{Path, PathBuf},
};

use anyhow::{Context, ensure};
use clap::{Args, value_parser};

use super::{
    Pair, SEEDS, all_seeds,
    difference::Change,
    listing::Listed,
    report,
    results::{Results, Runs},
    settle,
};
use crate::{
    COMMAND,
    rules::Rule,
    scenario::{ORDINARY, Scenario},
};

/// The results that CI compares with.
const RECORDED: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/results.txt");

/// Fresh seeds begin here, beyond any that people type.
const FRESH_FROM: u64 = 1_000_000;

/// The options that choose the scenarios.
#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Run only the scenarios of tools/simulator/scenarios.txt whose line or group contains this text
    #[arg(long, value_name = "TEXT")]
    only: Vec<String>,
    /// Run this scenario instead of the listed ones, such as 'deploy agents=12'
    #[arg(long = "scenario", value_name = "SCENARIO")]
    listed: Vec<String>,
    /// Run this many random ordinary days instead of the listed scenarios
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    ordinary: u16,
    /// The first seed [default: 1, or that of the recorded results]
    #[arg(long, value_name = "SEED")]
    first: Option<u32>,
    /// Choose the first seed at random
    #[arg(long, conflicts_with = "first")]
    fresh: bool,
}

impl Selection {
    /// Returns the first seed, and prints it if it is random.
    fn first_seed(&self, default: u64, out: &mut impl Write) -> anyhow::Result<u64> {
        if !self.fresh {
            return Ok(self.first.map_or(default, u64::from));
        }
        let first = fastrand::u64(FRESH_FROM..u32::MAX.into());
        writeln!(
            out,
            "To repeat this run, replace --fresh with --first {first}.\n"
        )?;
        Ok(first)
    }

    fn is_whole_list(&self) -> bool {
        self.only.is_empty() && self.listed.is_empty() && self.ordinary == 0
    }

    fn listing(&self, first: u64, with_slow: bool) -> anyhow::Result<Vec<Listed>> {
        let listed = Listed::all()?;
        let has = |one: &Listed, text: &String| one.line.contains(text) || one.group.contains(text);
        for text in &self.only {
            ensure!(
                listed.iter().any(|one| has(one, text)),
                "no scenario or group contains {text:?}"
            );
        }
        let mut chosen = listed;
        chosen.retain(|one| {
            (self.is_whole_list() && (with_slow || !one.is_slow()))
                || self.only.iter().any(|text| has(one, text))
        });
        let days = (first..)
            .take(self.ordinary.into())
            .map(|seed| format!("{ORDINARY}{seed}"));
        for line in self.listed.iter().cloned().chain(days) {
            chosen.push(Listed::parse("", &line)?);
        }
        Ok(chosen)
    }
}

#[derive(Debug, Args)]
#[command(after_help = Scenario::KEYS)]
pub(crate) struct Compare {
    /// Compare the working tree with itself without these rules, instead of with recorded results
    #[arg(long, value_name = "RULE", value_delimiter = ',', value_parser = Rule::named, conflicts_with = "results")]
    off: Vec<Rule>,
    /// With --off, use more seeds than ten, to settle a difference that may be chance
    #[arg(long, requires = "off", value_parser = value_parser!(u16).range(SEEDS as i64..))]
    seeds: Option<u16>,
    /// The recorded results [default: tools/simulator/results.txt]
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    /// Run all seeds of every scenario, including the slow ones. Other seeds than the recorded ones imply this
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    selection: Selection,
}

impl Compare {
    pub(crate) fn run(&self, out: &mut impl Write) -> anyhow::Result<()> {
        if self.off.is_empty() {
            self.with_record(out)
        } else {
            self.without_rules(out)
        }
    }

    fn with_record(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let recorded = read(self.results.as_deref().unwrap_or(RECORDED.as_ref()))?;
        let first = self.selection.first_seed(recorded.first_seed, out)?;
        let is_paired = first == recorded.first_seed;
        let is_full = self.full || !is_paired;
        let listing = self.selection.listing(recorded.first_seed, is_full)?;
        let mut pairs = Vec::new();
        for listed in &listing {
            let line = &listed.line;
            let before = recorded.listing.get(line).cloned();
            let before = before.with_context(|| {
                format!("the scenario {line:?} has no recorded results: run `{COMMAND} record`")
            })?;
            pairs.push(Pair::with_record(listed, before, first));
        }
        settle(&mut pairs, SEEDS, is_full)?;
        let findings = report::findings(&pairs, is_paired);
        report::comparison(out, &pairs, &findings)?;
        ensure!(
            !report::has_loss(&findings),
            "clients fare worse than recorded: correct the change, or accept its cost with `{COMMAND} record`"
        );
        ensure!(
            report::count(&findings, Change::Better) == 0,
            "clients fare better than recorded: keep the gain with `{COMMAND} record`"
        );
        Ok(())
    }

    fn without_rules(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let first = self.selection.first_seed(1, out)?;
        let mut listing = self.selection.listing(first, self.full)?;
        let off = Vec::from_iter(self.off.iter().map(|rule| rule.name));
        if self.selection.is_whole_list() && !self.full {
            // The first seed shows which scenarios have anything to do with these rules.
            let mut firsts = all_seeds(&listing, first, 1)?.into_iter().flatten();
            listing.retain(|_| firsts.next().is_some_and(|sample| sample.depends_on(&off)));
        }
        let seeds = self.seeds.map_or(SEEDS, usize::from);
        let samples = all_seeds(&listing, first, seeds)?;
        let pairs = listing
            .iter()
            .zip(&samples)
            .map(|(listed, samples)| Pair::without(&off, listed, samples, first));
        let mut pairs = Vec::from_iter(pairs);
        settle(&mut pairs, seeds, self.full)?;
        Ok(report::comparison(
            out,
            &pairs,
            &report::findings(&pairs, true),
        )?)
    }
}

fn read(path: &Path) -> anyhow::Result<Results> {
    let results = fs::read_to_string(path)
        .map_err(anyhow::Error::from)
        .and_then(|text| text.parse());
    results.with_context(|| format!("cannot read the results in {}", path.display()))
}

#[derive(Debug, Args)]
#[command(after_help = Scenario::KEYS)]
pub(crate) struct Record {
    /// The file to write. If only some scenarios run, it keeps the others [default: tools/simulator/results.txt]
    #[arg(long, value_name = "FILE")]
    results: Option<PathBuf>,
    #[command(flatten)]
    selection: Selection,
}

impl Record {
    pub(crate) fn run(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let path = self.results.as_deref().unwrap_or(RECORDED.as_ref());
        let kept = (!self.selection.is_whole_list() && path.exists())
            .then(|| read(path))
            .transpose()?;
        let first_seed = self
            .selection
            .first_seed(kept.as_ref().map_or(1, |kept| kept.first_seed), out)?;
        let mut results = kept.unwrap_or(Results {
            first_seed,
            listing: [].into(),
        });
        ensure!(
            results.first_seed == first_seed,
            "the other results in {} begin at seed {}",
            path.display(),
            results.first_seed
        );
        let listing = self.selection.listing(first_seed, true)?;
        for (listed, samples) in listing.iter().zip(all_seeds(&listing, first_seed, SEEDS)?) {
            results
                .listing
                .insert(listed.line.clone(), Runs::of(&samples));
        }
        fs::write(path, results.to_string())
            .with_context(|| format!("cannot write {}", path.display()))?;
        Ok(writeln!(
            out,
            "Scenarios recorded in {}: {}.",
            path.display(),
            listing.len()
        )?)
    }
}

#[derive(Debug, Args)]
#[command(after_help = Scenario::KEYS)]
pub(crate) struct Earnings {
    /// The rules to switch off, one at a time; all of them if none is named
    #[arg(value_name = "RULE", value_parser = Rule::named)]
    rules: Vec<Rule>,
    /// Use more seeds than ten, to settle a difference that may be chance
    #[arg(long, value_parser = value_parser!(u16).range(SEEDS as i64..))]
    seeds: Option<u16>,
    /// Switch each rule off in at most this many scenarios: those in which it decides most often
    #[arg(long, value_name = "COUNT")]
    most: Option<NonZeroUsize>,
    #[command(flatten)]
    selection: Selection,
}

impl Earnings {
    pub(crate) fn run(&self, out: &mut impl Write) -> anyhow::Result<()> {
        let first = self.selection.first_seed(1, out)?;
        let listing = self.selection.listing(first, false)?;
        let rules = if self.rules.is_empty() {
            Rule::all().collect()
        } else {
            self.rules.clone()
        };
        let seeds = self.seeds.map_or(SEEDS, usize::from);
        let samples = all_seeds(&listing, first, seeds)?;
        let mut pairs = Vec::new();
        let mut deciding = Vec::new();
        let tried = self
            .most
            .map_or(usize::MAX, NonZeroUsize::get)
            .min(listing.len());
        for rule in &rules {
            let all = listing
                .iter()
                .zip(&samples)
                .map(|(listed, samples)| Pair::without(&[rule.name], listed, samples, first));
            let mut all = Vec::from_iter(all);
            let decisions = |pair: &Pair<'_>| pair.before.decisions.get(rule.name).copied();
            deciding.push(all.iter().filter_map(decisions).count());
            all.sort_by_key(|pair| Reverse(decisions(pair)));
            pairs.extend(all.into_iter().take(tried));
        }
        settle(&mut pairs, seeds, false)?;
        let earnings = rules.into_iter().zip(deciding).zip(pairs.chunks(tried));
        let earnings = earnings.map(|((rule, listing), pairs)| report::Earnings {
            rule,
            listing,
            findings: report::findings(pairs, true),
        });
        Ok(report::earnings(out, &Vec::from_iter(earnings))?)
    }
}
