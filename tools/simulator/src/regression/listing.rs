//! Reads the list of scenarios that comparisons run.

use anyhow::Context;

use crate::scenario::Scenario;

const LISTED: &str = include_str!("../../scenarios.txt");

/// One line of the list.
#[derive(Debug, Clone)]
pub(super) struct Listed {
    pub(super) group: &'static str,
    pub(super) line: String,
    scenario: Scenario,
}

impl Listed {
    pub(super) fn parse(group: &'static str, line: &str) -> anyhow::Result<Self> {
        let scenario =
            Scenario::parse_line(line, 0).with_context(|| format!("in the scenario {line:?}"))?;
        Ok(Self {
            group,
            line: line.to_owned(),
            scenario,
        })
    }

    /// Returns all scenarios of the list.
    pub(super) fn all() -> anyhow::Result<Vec<Self>> {
        let (mut group, mut all) = ("", Vec::new());
        for line in LISTED
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            match line
                .strip_prefix('[')
                .and_then(|rest| rest.strip_suffix(']'))
            {
                Some(name) => group = name,
                None => all.push(Self::parse(group, line)?),
            }
        }
        Ok(all)
    }

    /// Returns whether the scenario takes too long for the daily comparison.
    pub(super) fn is_slow(&self) -> bool {
        self.group.starts_with("slow:")
    }

    /// Returns the scenario with this seed, and with the rules in `off` switched off.
    pub(super) fn scenario(&self, seed: u64, off: &[&'static str]) -> Scenario {
        let mut scenario = Scenario {
            seed,
            ..self.scenario.clone()
        };
        scenario.off.extend(off);
        scenario
    }
}
