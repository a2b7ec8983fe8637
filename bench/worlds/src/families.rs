//! Groups of related scenarios (families), with Rampmeter's last recorded scores in them. The score
//! of a single run varies by ten points or more, so tests allow a scenario to lose more than its
//! family's mean.

use std::fmt;

use anyhow::Context;

use crate::{compare, gateways::Side, score::mean, world::World};

/// The recorded families. Each paragraph has a line with the family's name and scores, followed by
/// one scenario per line. A scenario's line starts with its own percentage of good responses.
/// Any line may end with the percentage that moved needlessly, which only informs the reader.
pub(crate) const RECORDED: &str = include_str!("../families.txt");

/// The minimum number of runs for a family, each with a different seed.
const RUNS: usize = 10;

#[derive(Debug, Clone)]
pub(crate) struct Family<'a> {
    pub(crate) name: &'a str,
    /// The family's mean percentage of good responses. This field and the next two are means of
    /// [`Score`](crate::score::Score) values.
    pub(crate) good: f64,
    pub(crate) critical: f64,
    pub(crate) waited: f64,
    /// Each scenario's percentage of good responses, and its settings.
    pub(crate) worlds: Vec<(f64, &'a str)>,
    /// Each scenario's percentage of needless moves. Empty unless the family has been measured.
    needless: Vec<f64>,
}

impl<'a> Family<'a> {
    pub(crate) fn all(text: &'a str) -> anyhow::Result<Vec<Self>> {
        let read = |text| Self::read(text).with_context(|| format!("this is no family:\n{text}"));
        text.trim().split("\n\n").map(read).collect()
    }

    /// Returns the recorded family that is called `name`.
    pub(crate) fn named(name: &str) -> anyhow::Result<Self> {
        let all = Self::all(RECORDED)?;
        let found = all.iter().find(|family| family.name == name);
        found.cloned().with_context(|| {
            let names = Vec::from_iter(all.iter().map(|family| family.name));
            format!(
                "no family is named {name:?}. The families are: {}",
                names.join(", ")
            )
        })
    }

    fn read(paragraph: &'a str) -> Option<Self> {
        let (head, worlds) = paragraph.split_once('\n')?;
        let (name, figures) = head.split_once(':')?;
        let mut figures = figures.split(' ').filter_map(|word| word.parse().ok());
        Some(Self {
            name,
            good: figures.next()?,
            critical: figures.next()?,
            waited: figures.next()?,
            worlds: worlds
                .lines()
                .map(|line| {
                    let (good, words) = line.trim().split_once(" % ")?;
                    Some((good.parse().ok()?, words.split(" (").next()?))
                })
                .collect::<Option<_>>()?,
            needless: Vec::new(),
        })
    }

    /// Runs the family's scenarios through one gateway, and returns a copy of the family with the
    /// measured scores.
    pub(crate) fn measure(&self, side: Side) -> anyhow::Result<Self> {
        let runs = self
            .worlds
            .iter()
            .cycle()
            .take(RUNS.next_multiple_of(self.worlds.len()))
            .zip(1..);
        let worlds =
            runs.map(|((_, words), seed)| World::parse(&Vec::from_iter(words.split(' ')), seed));
        let scores = compare::scores(&worlds.collect::<Result<Vec<_>, _>>()?, side)?;
        let of_world = |nth| scores.iter().skip(nth).step_by(self.worlds.len());
        let each = self.worlds.iter().enumerate();
        let each =
            each.map(|(nth, (_, words))| (mean(of_world(nth).map(|score| score.good)), *words));
        let needless = |nth| mean(of_world(nth).map(|score| score.needless));
        Ok(Self {
            name: self.name,
            good: mean(scores.iter().map(|score| score.good)),
            critical: mean(scores.iter().map(|score| score.by_priority[0])),
            waited: mean(scores.iter().map(|score| score.waited)),
            worlds: each.collect(),
            needless: (0..self.worlds.len()).map(needless).collect(),
        })
    }
}

impl fmt::Display for Family<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            name,
            good,
            critical,
            waited,
            worlds,
            needless,
        } = self;
        let note = |needless: f64| {
            let text = (needless > 0.0).then(|| format!(" ({needless:.1} % moved needlessly)"));
            text.unwrap_or_default()
        };
        writeln!(
            f,
            "{name}: {good:.1} % good, {critical:.1} % of critical, {waited:.2} s waited{}",
            note(mean(needless.iter().copied()))
        )?;
        for (nth, (good, words)) in worlds.iter().enumerate() {
            let note = note(needless.get(nth).copied().unwrap_or_default());
            writeln!(f, "  {good:3.0} % {words}{note}")?;
        }
        Ok(())
    }
}
