//! Prints the results of comparisons.

use std::{
    collections::BTreeMap,
    io::{self, Write},
};

use super::{
    Pair, ROUNDS,
    difference::{Change, Difference, FIGURES},
};
use crate::{rules::Rule, score::mean};

/// The number of rules that are shown for a scenario.
const RULES_SHOWN: usize = 8;

/// The name under which a change that most scenarios share is shown.
const ALL_SCENARIOS: &str = "the mean of these scenarios";

/// The number of scenarios from which their mean is compared too.
const BROAD_FROM: usize = 10;

/// A scenario in which some figures have changed in one way.
pub(super) struct Finding<'a> {
    change: Change,
    /// `None` stands for all scenarios together.
    pair: Option<&'a Pair<'a>>,
    differences: Vec<Difference>,
}

impl Finding<'_> {
    fn listed(&self) -> &str {
        self.pair.map_or(ALL_SCENARIOS, |pair| &pair.listed.line)
    }

    fn size(&self) -> f64 {
        self.differences
            .iter()
            .map(Difference::size)
            .fold(0.0, f64::max)
    }

    fn figures(&self) -> String {
        let describe = |Difference {
                            figure,
                            before,
                            after,
                            ..
                        }: &Difference| {
            let decimals = figure.decimals;
            format!(
                "{} {before:.decimals$} → {after:.decimals$} {}",
                figure.name, figure.unit
            )
        };
        Vec::from_iter(self.differences.iter().map(describe)).join(", ")
    }
}

/// Returns what has changed, the worst first.
pub(super) fn findings<'a>(pairs: &'a [Pair<'a>], is_paired: bool) -> Vec<Finding<'a>> {
    let each = pairs
        .iter()
        .map(|pair| (Some(pair), pair.differences(is_paired)));
    let broad = (pairs.len() >= BROAD_FROM).then(|| (None, broad_differences(pairs, is_paired)));
    let mut findings = Vec::new();
    for (pair, differences) in each.chain(broad) {
        let mut by_change = BTreeMap::<_, Vec<_>>::new();
        for difference in differences {
            if let Some(change) = difference.change() {
                by_change.entry(change).or_default().push(difference);
            }
        }
        if by_change.contains_key(&Change::Worse) && by_change.contains_key(&Change::Better) {
            let both = [Change::Worse, Change::Better]
                .map(|change| by_change.remove(&change).unwrap_or_default());
            by_change.insert(Change::Mixed, both.concat());
        }
        findings.extend(by_change.into_iter().map(|(change, differences)| Finding {
            change,
            pair,
            differences,
        }));
    }
    findings.sort_by(|a, b| a.change.cmp(&b.change).then(b.size().total_cmp(&a.size())));
    findings
}

fn broad_differences(pairs: &[Pair<'_>], is_paired: bool) -> [Difference; FIGURES.len()] {
    // Later rounds have only the scenarios that looked different, so they would exaggerate chance.
    let runs = |pair: &Pair<'_>| {
        if is_paired {
            pair.after.len().min(ROUNDS[1])
        } else {
            pair.after.len()
        }
    };
    std::array::from_fn(|at| {
        let before = |pair: &Pair<'_>| {
            mean(
                pair.before.figures[..runs(pair)]
                    .iter()
                    .map(|figures| figures[at]),
            )
        };
        let after = |pair: &Pair<'_>| {
            mean(
                pair.after[..runs(pair)]
                    .iter()
                    .map(|sample| sample.figures[at]),
            )
        };
        Difference::broad(
            FIGURES[at],
            &Vec::from_iter(pairs.iter().map(before)),
            &Vec::from_iter(pairs.iter().map(after)),
        )
    })
}

const fn heading(change: Change) -> &'static str {
    match change {
        Change::Worse => "Worse",
        Change::Mixed => "Worse and better",
        Change::Better => "Better",
        Change::PerhapsWorse => "Perhaps worse",
        Change::PerhapsBetter => "Perhaps better",
    }
}

/// Returns the number of findings with this change.
pub(super) fn count(findings: &[Finding<'_>], change: Change) -> usize {
    findings.iter().filter(|one| one.change == change).count()
}

/// Returns whether some figure has become worse in some scenario.
pub(super) fn has_loss(findings: &[Finding<'_>]) -> bool {
    count(findings, Change::Worse) + count(findings, Change::Mixed) > 0
}

/// Prints each changed scenario, with the rules that decided more or less often in it.
pub(super) fn comparison(
    out: &mut impl Write,
    pairs: &[Pair<'_>],
    findings: &[Finding<'_>],
) -> io::Result<()> {
    for alike in findings.chunk_by(|a, b| a.change == b.change) {
        writeln!(out, "{}:", heading(alike[0].change))?;
        for finding in alike {
            writeln!(out, "  {}\n    {}", finding.listed(), finding.figures())?;
            let rules = finding.pair.map(Pair::changed_rules).unwrap_or_default();
            let rules = rules
                .iter()
                .take(RULES_SHOWN)
                .map(|(rule, [before, after])| format!("{rule} {before:.1} → {after:.1}"));
            let rules = Vec::from_iter(rules).join(", ");
            if !rules.is_empty() {
                writeln!(out, "    decisions per run: {rules}")?;
            }
        }
        writeln!(out)?;
    }
    let runs: usize = pairs.iter().map(|pair| pair.after.len()).sum();
    let [worse, better, both] =
        [Change::Worse, Change::Better, Change::Mixed].map(|change| count(findings, change));
    writeln!(
        out,
        "Scenarios: {}. Runs: {runs}. Worse: {worse}. Better: {better}. Both: {both}.",
        pairs.len()
    )
}

/// What one rule earns.
pub(super) struct Earnings<'a> {
    pub(super) rule: Rule,
    /// The number of scenarios in which the rule decided something.
    pub(super) listing: usize,
    /// What changes without the rule.
    pub(super) findings: Vec<Finding<'a>>,
}

/// Prints the scenarios that change without each rule, and then a table of all rules.
pub(super) fn earnings(out: &mut impl Write, all: &[Earnings<'_>]) -> io::Result<()> {
    for Earnings { rule, findings, .. } in all.iter().filter(|one| !one.findings.is_empty()) {
        writeln!(out, "Without {rule}")?;
        for finding in findings {
            let heading = heading(finding.change).to_lowercase();
            writeln!(
                out,
                "  {heading}: {}: {}",
                finding.listed(),
                finding.figures()
            )?;
        }
        writeln!(out)?;
    }
    writeln!(
        out,
        "The scenarios in which each rule decides, and those that change without it:\n"
    )?;
    writeln!(
        out,
        "{:30}{:>10}{:>9}{:>8}{:>8}{:>6}{:>15}{:>16}",
        "rule", "kind", "decides", "worse", "better", "both", "perhaps worse", "perhaps better"
    )?;
    for Earnings {
        rule,
        listing,
        findings,
    } in all
    {
        let [worse, better, both, perhaps_worse, perhaps_better] = [
            Change::Worse,
            Change::Better,
            Change::Mixed,
            Change::PerhapsWorse,
            Change::PerhapsBetter,
        ]
        .map(|change| count(findings, change));
        writeln!(
            out,
            "{:30}{:>10}{listing:9}{worse:8}{better:8}{both:6}{perhaps_worse:15}{perhaps_better:16}",
            rule.name,
            rule.kind()
        )?;
    }
    let exceptions = all.iter().filter(|one| one.rule.is_exception).count();
    let needed = all.iter().filter(|one| has_loss(&one.findings)).count();
    let unused = all.iter().filter(|one| one.listing == 0).count();
    writeln!(
        out,
        "\nRules: {}, of which {exceptions} are exceptions. Needed by a scenario: {needed}. Never decided: {unused}.",
        all.len()
    )
}
