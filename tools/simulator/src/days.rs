//! Checks on random ordinary days that Rampmeter harms no service which a plain proxy keeps working.

use std::io::Write;

use anyhow::ensure;

use crate::{
    COMMAND,
    compare::{self, CLEARLY, Compared, FAR},
    gateways::Side,
    scenario::{ORDINARY, Scenario},
    score::{Score, mean},
};

/// The share of the days on which Rampmeter may be clearly behind.
const BEHIND: f64 = 0.03;

/// Runs `count` days from the seed `first`, and lists those on which Rampmeter is behind.
pub(crate) fn check(out: &mut impl Write, first: u64, count: u32) -> anyhow::Result<()> {
    let days = Vec::from_iter((first..).take(count as usize).map(Scenario::draw_ordinary));
    let ours = compare::scores(&days, Side::Rampmeter)?;
    let plain = compare::scores(&days, Side::Plain)?;
    let scores = ours.into_iter().zip(plain);
    let days = Vec::from_iter(
        days.into_iter()
            .zip(scores)
            .map(|(scenario, (ours, plain))| Compared {
                scenario,
                scores: [ours, plain, Score::default(), Score::default()],
            }),
    );
    let mut behind = Vec::from_iter(
        days.iter()
            .filter(|day| day.lead() < -CLEARLY && !day.is_trade()),
    );
    behind.sort_by(|a, b| a.lead().total_cmp(&b.lead()));
    let is_calm = |day: &Compared| day.scenario.reasons_to_leave(0).is_empty();
    for day in &behind {
        let (lead, seed) = (day.lead(), day.scenario.seed);
        let calm = if is_calm(day) { " without a fault" } else { "" };
        writeln!(out, "{lead:+.1}{calm}: {COMMAND} replay {ORDINARY}{seed}")?;
    }
    let far = behind.iter().filter(|day| day.lead() < -FAR).count();
    let calm = behind.iter().filter(|day| is_calm(day)).count();
    let lead = mean(days.iter().map(Compared::lead));
    let summary = format!(
        "In {count} days from seed {first}, the mean lead over the plain proxy is {lead:.1} points. Rampmeter is \
         over {CLEARLY} points behind in {}, of which {calm} have no fault and {far} are over {FAR} behind.",
        behind.len()
    );
    let are_few = behind.len() as f64 <= BEHIND * f64::from(count);
    ensure!(are_few && far == 0 && calm == 0 && lead > 0.0, summary);
    Ok(writeln!(out, "{summary}")?)
}
