//! Formats simulation results as text tables and timelines.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{self, Write},
};

use clap::ValueEnum;

use crate::{
    compare::{CLEARLY, Compared, FAR},
    gateways::Side,
    log::{Line, Log, STEP},
    model::{Stage, callers::Run},
    rules::Rule,
    scenario::{AgentKind, Scenario},
    score::{Score, quantile},
    sizes::{Harm, Size},
};

/// A table column: the heading, a function that extracts the value, and the number of decimal
/// places.
type Column = (&'static str, fn(&Score) -> f64, usize);

const COLUMNS: [Column; 18] = [
    ("good %", |score| score.good, 1),
    ("waited s", |score| score.waited, 2),
    ("critical %", |score| score.by_priority[0], 1),
    ("high %", |score| score.by_priority[1], 1),
    ("normal %", |score| score.by_priority[2], 1),
    ("low %", |score| score.by_priority[3], 1),
    ("refused %", |score| score.refused, 1),
    ("late %", |score| score.late, 1),
    ("moved %", |score| score.moved, 1),
    ("writes moved %", |score| score.writes_moved, 1),
    ("astray %", |score| score.writes_astray, 1),
    ("needless %", |score| score.needless, 1),
    ("users moved", |score| score.users_moved, 0),
    ("p50 ms", |score| score.p50, 0),
    ("p99 ms", |score| score.p99, 0),
    ("critical p99 ms", |score| score.critical_p99, 0),
    ("503 after ms", |score| score.refused_after, 0),
    ("to the dead", |score| score.reached_dead, 0),
];

/// Prints a table with one row of scores for each name.
pub(crate) fn scores(out: &mut impl Write, rows: &[(&str, Score)]) -> io::Result<()> {
    let width = |heading: &str| heading.len().max(6) + 2;
    write!(out, "{:10}", "")?;
    for (heading, ..) in COLUMNS {
        write!(out, "{heading:>0$}", width(heading))?;
    }
    for (name, score) in rows {
        write!(out, "\n{name:10}")?;
        for (heading, figure, decimals) in COLUMNS {
            write!(out, "{:1$.decimals$}", figure(score), width(heading))?;
        }
    }
    writeln!(out)
}

/// Prints a table with the harm in each fleet.
pub(crate) fn sizes(out: &mut impl Write, rows: &[(Size, Harm)]) -> io::Result<()> {
    writeln!(
        out,
        "fleet       requests      failed        hurt to the dead   ejections"
    )?;
    for (size, harm) in rows {
        let Harm {
            requests,
            failed,
            hurt,
            reached_dead,
            ejections,
        } = harm;
        writeln!(
            out,
            "{size:8}{requests:12}{failed:12}{hurt:12}{reached_dead:12}{ejections:12}"
        )?;
    }
    Ok(())
}

/// Returns the minimum, median and maximum of one statistic for one gateway.
fn spread(runs: &[Compared], side: usize, figure: fn(&Score) -> f64) -> [f64; 3] {
    let mut values: Vec<_> = runs.iter().map(|run| figure(&run.scores[side])).collect();
    [0.0, 0.5, 1.0].map(|share| quantile(&mut values, share))
}

/// Prints the median and range of every statistic of one scenario across its seeds.
pub(crate) fn seeds(out: &mut impl Write, runs: &[Compared]) -> io::Result<()> {
    write!(
        out,
        "median (least–most) of {} seeds\n{:14}",
        runs.len(),
        ""
    )?;
    for side in Side::ALL {
        write!(out, "{:>24}", side.name())?;
    }
    for (heading, figure, decimals) in COLUMNS {
        write!(out, "\n{heading:14}")?;
        for side in 0..Side::ALL.len() {
            let [least, median, most] = spread(runs, side, figure);
            let cell = format!("{median:.decimals$} ({least:.decimals$}–{most:.decimals$})");
            write!(out, "{cell:>24}")?;
        }
    }
    writeln!(out)
}

/// Prints a Markdown table with one row for each named scenario, summarised across its seeds.
pub(crate) fn table<'a>(
    out: &mut impl Write,
    rows: impl Iterator<Item = (&'a str, &'a [Compared])>,
) -> io::Result<()> {
    writeln!(
        out,
        "| scenario | Rampmeter (least–most) | refused / moved | plain | Envoy | told | wait in s: ours / plain / told |"
    )?;
    writeln!(out, "|---|---|---|---|---|---|---|")?;
    for (name, runs) in rows {
        let [least, good, most] = spread(runs, 0, |score| score.good);
        let [_, refused, _] = spread(runs, 0, |score| score.refused);
        let [_, moved, _] = spread(runs, 0, |score| score.moved);
        let [plain, envoy, told] = [1, 2, 3].map(|side| spread(runs, side, |score| score.good)[1]);
        let waits = [0, 1, 3]
            .map(|side| format!("{:.1}", spread(runs, side, |score| score.waited)[1]))
            .join(" / ");
        writeln!(
            out,
            "| `{name}` | {good:.0} ({least:.0}–{most:.0}) | {refused:.0} / {moved:.0} | {plain:.0} | {envoy:.0} | {told:.0} | {waits} |"
        )?;
    }
    Ok(())
}

/// Prints the mean scores of random scenarios, grouped by fault. Then prints the worst scenarios,
/// each with the command that replays it, which is `replay` followed by the seed.
pub(crate) fn summary(
    out: &mut impl Write,
    all: &[Compared],
    worst: usize,
    replay: &str,
) -> io::Result<()> {
    let mut groups = BTreeMap::<&str, Vec<&Compared>>::new();
    for compared in all {
        for name in troubles(&compared.scenario) {
            groups.entry(name).or_default().push(compared);
        }
    }
    writeln!(
        out,
        "Good answers in time, in % of the demand; then the scenarios in which Rampmeter is"
    )?;
    let baseline = if all
        .first()
        .is_some_and(|run| run.scenario.kind == AgentKind::Envoy)
    {
        "the same Envoy without it"
    } else {
        "the plain proxy"
    };
    writeln!(
        out,
        "more than {CLEARLY} or {FAR} points behind {baseline}, or more than {CLEARLY} ahead.\n\
         A trade is a world behind in which the backend stayed busy and callers waited less than half as long.\n"
    )?;
    writeln!(
        out,
        "fault   scenarios  rampmeter   plain   envoy    told   behind  far behind  trades   ahead   worst"
    )?;
    // Summarise the scenarios without `capacity_rps` separately. That setting tells Rampmeter to
    // reject requests, which the plain proxy is not told to do.
    let by_default = Vec::from_iter(all.iter().filter(|run| !run.scenario.tell));
    let sums = [("defaults", by_default), ("all", all.iter().collect())];
    let rows = groups.into_iter().chain(sums);
    for (name, group) in rows.filter(|(_, group)| !group.is_empty()) {
        let count = group.len();
        let [rampmeter, plain, envoy, told] =
            [0, 1, 2, 3].map(|side| mean(&group, |run| run.scores[side].good));
        let is_trade = |run: &&&Compared| run.lead() < -CLEARLY && run.is_trade();
        let trades = group.iter().filter(is_trade).count();
        let leads = || {
            group
                .iter()
                .filter(|run| !is_trade(run))
                .map(|run| run.lead())
        };
        let [behind, far] =
            [CLEARLY, FAR].map(|points| leads().filter(|lead| *lead < -points).count());
        let ahead = leads().filter(|lead| *lead > CLEARLY).count();
        let worst = leads().fold(f64::INFINITY, f64::min);
        writeln!(
            out,
            "{name:10}{count:7}{rampmeter:11.1}{plain:8.1}{envoy:8.1}{told:8.1}{behind:9}{far:12}{trades:8}{ahead:8}{worst:+8.1}"
        )?;
    }
    writeln!(out, "\nMeans of all scenarios; latencies are medians:")?;
    scores(
        out,
        &[0, 1, 2, 3].map(|side| (Side::ALL[side].name(), typical(all, side))),
    )?;
    let mut behind: Vec<_> = all
        .iter()
        .filter(|run| run.lead() < 0.0 && !run.is_trade())
        .collect();
    behind.sort_by(|a, b| a.lead().total_cmp(&b.lead()));
    for run in behind.iter().take(worst) {
        let Scenario {
            seed,
            agents,
            regions,
            rate,
            kind,
            ..
        } = &run.scenario;
        let rampmeter = run.scores[0].good;
        let plain = run.baseline();
        let kind = kind
            .to_possible_value()
            .filter(|_| *kind != AgentKind::Gateway);
        let kind = kind
            .map(|kind| format!(" kind={}", kind.get_name()))
            .unwrap_or_default();
        let troubles = Vec::from_iter(troubles(&run.scenario)).join("+");
        writeln!(
            out,
            "\n{:+.1}: {rampmeter:.1} against {plain:.1}; {troubles}, agents={agents} regions={regions} rate={rate:.0}\n    {replay}{seed}{kind}",
            run.lead()
        )?;
    }
    Ok(())
}

fn troubles(scenario: &Scenario) -> BTreeSet<&'static str> {
    if scenario.troubles.is_empty() {
        ["healthy"].into()
    } else {
        scenario
            .troubles
            .iter()
            .map(|trouble| trouble.fault.name())
            .collect()
    }
}

fn mean(runs: &[&Compared], figure: impl Fn(&Compared) -> f64) -> f64 {
    crate::score::mean(runs.iter().map(|run| figure(run)))
}

fn typical(all: &[Compared], side: usize) -> Score {
    let runs: Vec<_> = all.iter().collect();
    let mean = |figure: fn(&Score) -> f64| mean(&runs, |run| figure(&run.scores[side]));
    Score {
        calls: all.iter().map(|run| run.scores[side].calls).sum(),
        good: mean(|score| score.good),
        by_priority: std::array::from_fn(|at| {
            self::mean(&runs, |run| run.scores[side].by_priority[at])
        }),
        waited: mean(|score| score.waited),
        busy: mean(|score| score.busy),
        refused: mean(|score| score.refused),
        late: mean(|score| score.late),
        moved: mean(|score| score.moved),
        reads_served: mean(|score| score.reads_served),
        writes_moved: mean(|score| score.writes_moved),
        needless: mean(|score| score.needless),
        users_moved: mean(|score| score.users_moved),
        writes_astray: mean(|score| score.writes_astray),
        p50: spread(all, side, |score| score.p50)[1],
        p99: spread(all, side, |score| score.p99)[1],
        critical_p99: spread(all, side, |score| score.critical_p99)[1],
        refused_after: mean(|score| score.refused_after),
        reached_dead: mean(|score| score.reached_dead),
    }
}

/// Prints a timeline of client results with Rampmeter's log lines and deciding rules, followed by the overall scores.
/// The first entry of `runs` must be Rampmeter's.
pub(crate) fn timeline(
    out: &mut impl Write,
    stage: &Stage,
    runs: &[(&str, &Run)],
    log: &Log,
) -> io::Result<()> {
    let lines = log.lines();
    write!(
        out,
        "\nsecond  calls/s  refused %  late %  moved %  good %:"
    )?;
    for (name, _) in runs {
        write!(out, "{name:>10}")?;
    }
    writeln!(out)?;
    for step in 0..(stage.scenario.end / STEP).ceil() as u32 {
        let from = f64::from(step) * STEP;
        let span = from..(from + STEP).min(stage.scenario.end);
        let during = |(_, run): &(&str, &Run)| Score::during(stage, run, span.clone());
        let steps: Vec<_> = runs.iter().map(during).collect();
        let Score {
            calls,
            refused,
            late,
            moved,
            ..
        } = steps[0];
        write!(out, "{from:6.1}{:9.1}", calls as f64 / (span.end - from))?;
        if calls > 0 {
            write!(out, "{refused:11.0}{late:8.0}{moved:9.0}{:9}", "")?;
            for score in steps {
                write!(out, "{:10.0}", score.good)?;
            }
        }
        writeln!(out)?;
        reasons(out, lines.iter().filter(|line| span.contains(&line.at)))?;
        let decisions = log.decisions_in(step as usize);
        if !decisions.is_empty() {
            let rules = decisions
                .iter()
                .map(|(rule, count)| format!("{rule} ×{count}"));
            writeln!(out, "{:16}rules: {}", "", Vec::from_iter(rules).join(", "))?;
        }
    }
    let decisions = &runs[0].1.decisions;
    let counts = Rule::all().filter_map(|rule| Some((rule, *decisions.get(rule.name)?)));
    for (nth, (rule, count)) in counts.filter(|(_, count)| *count > 0).enumerate() {
        if nth == 0 {
            writeln!(out, "\nDecisions in the whole run:")?;
        }
        writeln!(out, "{count:8}  {rule}")?;
    }
    writeln!(out, "\nAfter the warm-up:")?;
    let rows = runs
        .iter()
        .map(|(name, run)| (*name, Score::of(stage, run)));
    scores(out, &rows.collect::<Vec<_>>())
}

/// Prints log lines. A line that differs from an earlier one only in its numbers or its `why` field
/// is counted instead of printed.
fn reasons<'a>(out: &mut impl Write, lines: impl Iterator<Item = &'a Line>) -> io::Result<()> {
    let mut folded: Vec<(String, &Line, usize)> = Vec::new();
    for line in lines {
        let fields = line.fields.split(" why=").next().unwrap_or_default();
        let key = format!("{}{fields}", line.message).replace(|c: char| c.is_ascii_digit(), "");
        match folded.iter_mut().find(|(known, ..)| *known == key) {
            Some((.., more)) => *more += 1,
            None => folded.push((key, line, 0)),
        }
    }
    for (
        _,
        Line {
            at,
            agent,
            message,
            fields,
        },
        more,
    ) in folded
    {
        let who = agent.as_deref().unwrap_or("control plane");
        write!(out, "        {at:7.3} {who}: {message}")?;
        // Omit the fields if a control plane message already names its backend.
        if agent.is_some() || !message.contains('/') {
            write!(out, "{fields}")?;
        }
        match more {
            0 => writeln!(out)?,
            more => writeln!(out, " (and {more} like it)")?,
        }
    }
    Ok(())
}
