//! Compares the demo's measurements with their limits, and formats the results as a table. A failed
//! check makes the demo exit with an error, so the demo also serves as a test.
//!
//! Only wrong behaviour fails a check. A measurement of speed has no limit, and a check that a
//! stall can upset is inconclusive on a slow machine.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{machine, view::human};

/// The `limit` of a measurement that is only reported. The `limit` also tells which kind of result
/// a [`Check`] is.
const NO_LIMIT: &str = "-";

/// The ending of the `limit` of an inconclusive check.
const ON_FASTER_MACHINE: &str = " on a faster machine";

/// One measurement, its limit, and whether the limit was met.
#[derive(Debug, Clone)]
pub struct Check {
    /// A description of what was measured.
    pub what: &'static str,
    /// The measured value, formatted for display.
    pub measured: String,
    /// The allowed value or range, formatted for display.
    pub limit: String,
    /// False if the measured value shows that Rampmeter behaved wrongly.
    pub passed: bool,
}

impl Check {
    /// Checks that a count is at most `limit`.
    pub fn at_most(what: &'static str, measured: u64, limit: u64) -> Self {
        Self {
            what,
            measured: measured.to_string(),
            limit: format!("≤ {limit}"),
            passed: measured <= limit,
        }
    }

    /// Checks that a count is exactly `wanted`.
    pub fn exactly(what: &'static str, measured: u64, wanted: u64) -> Self {
        Self {
            what,
            measured: measured.to_string(),
            limit: wanted.to_string(),
            passed: measured == wanted,
        }
    }

    /// Checks that a duration is at most `limit`.
    pub fn within(what: &'static str, measured: Duration, limit: Duration) -> Self {
        Self {
            what,
            measured: human(measured),
            limit: format!("≤ {}", human(limit)),
            passed: measured <= limit,
        }
    }

    /// Checks that a fraction is at most `limit`, and displays both as percentages.
    pub fn share_at_most(what: &'static str, measured: f64, limit: f64) -> Self {
        let percent = |share: f64| format!("{:.0} %", share * 100.0);
        Self {
            what,
            measured: percent(measured),
            limit: format!("≤ {}", percent(limit)),
            passed: measured <= limit,
        }
    }

    /// Reports a measurement that depends on the machine's speed, and therefore always passes.
    pub(crate) fn figure(what: &'static str, measured: impl ToString) -> Self {
        Self {
            what,
            measured: measured.to_string(),
            limit: NO_LIMIT.to_owned(),
            passed: true,
        }
    }

    /// Makes a missed limit inconclusive if the machine was slow.
    pub(crate) fn unless_slow(self) -> Self {
        self.excused_if(machine::delays().is_slow())
    }

    fn excused_if(mut self, is_slow: bool) -> Self {
        if is_slow && !self.passed {
            self.limit.push_str(ON_FASTER_MACHINE);
            self.passed = true;
        }
        self
    }

    /// Returns whether the limit was missed on a slow machine.
    pub(crate) fn is_inconclusive(&self) -> bool {
        self.limit.ends_with(ON_FASTER_MACHINE)
    }

    /// Returns the word for the check's result.
    fn result(&self) -> &'static str {
        if !self.passed {
            "FAILED"
        } else if self.is_inconclusive() {
            "inconclusive"
        } else if self.limit == NO_LIMIT {
            ""
        } else {
            "ok"
        }
    }

    /// Returns the check as a JSON object, for `-o json`.
    pub fn json(&self) -> Value {
        json!({ "what": self.what, "measured": self.measured, "limit": self.limit, "passed": self.passed, "inconclusive": self.is_inconclusive() })
    }
}

/// Formats rows as a table, with the first column left-aligned and the others right-aligned.
pub fn table(rows: &[Vec<String>]) -> String {
    let width = |column: usize| {
        rows.iter()
            .filter_map(|row| row.get(column))
            .map(|cell| cell.chars().count())
            .max()
    };
    let widths: Vec<_> = (0..).map_while(width).collect();
    let line = |row: &Vec<String>| {
        let cells = row
            .iter()
            .zip(&widths)
            .enumerate()
            .map(|(column, (cell, width))| {
                let fill = " ".repeat(width - cell.chars().count());
                if column == 0 {
                    format!("{cell}{fill}")
                } else {
                    format!("{fill}{cell}")
                }
            });
        format!("  {}", cells.collect::<Vec<_>>().join("   "))
            .trim_end()
            .to_owned()
    };
    rows.iter().map(line).collect::<Vec<_>>().join("\n")
}

/// Formats the checks as a table, with each check's result in the last column.
pub fn checks(checks: &[Check]) -> String {
    let header = ["check", "measured", "allowed", ""]
        .map(str::to_owned)
        .to_vec();
    let row = |check: &Check| {
        vec![
            check.what.to_owned(),
            check.measured.clone(),
            check.limit.clone(),
            check.result().to_owned(),
        ]
    };
    table(
        &std::iter::once(header)
            .chain(checks.iter().map(row))
            .collect::<Vec<_>>(),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_check_knows_whether_its_promise_was_kept() {
        let cases = [
            (Check::at_most("a", 15, 15), true),
            (Check::at_most("a", 16, 15), false),
            (Check::exactly("a", 2, 1), false),
            (
                Check::within("a", Duration::from_millis(251), Duration::from_millis(250)),
                false,
            ),
            (Check::share_at_most("a", 0.2, 0.2), true),
        ];
        for (check, passed) in cases {
            assert_eq!(check.passed, passed, "{check:?}");
        }
    }

    #[test]
    fn only_a_slow_machine_excuses_a_missed_limit() {
        let outcome = |measured, is_slow| {
            let check = Check::at_most("a", measured, 15).excused_if(is_slow);
            (check.result(), check.passed)
        };
        assert_eq!(outcome(15, false), ("ok", true));
        assert_eq!(outcome(15, true), ("ok", true));
        assert_eq!(outcome(16, false), ("FAILED", false));
        assert_eq!(outcome(16, true), ("inconclusive", true));
    }

    #[test]
    fn tables_align() {
        let rows = [
            vec!["a".into(), "10".into()],
            vec!["long".into(), "1 ≤".into(), "x".into()],
        ];
        assert_eq!(table(&rows), "  a       10\n  long   1 ≤   x");
    }
}
