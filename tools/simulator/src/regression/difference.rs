//! Decides whether a figure differs between two versions by more than chance.
//!
//! A difference counts if it is large enough to matter, and several times its standard error. With the
//! same seeds, the error is that of the differences between the runs (a paired t-test). With other
//! seeds it is that of the two means (Welch's test), which finds only larger differences.

use crate::{
    scenario::Scenario,
    score::{Score, mean},
};

/// The multiple of its standard error that a difference must reach. A comparison makes several hundred
/// tests, so this is about twice the usual value.
const PAIRED_ERRORS: f64 = 4.0;
const UNPAIRED_ERRORS: f64 = 5.0;

/// A difference that may be chance is still shown if it is this many times its margin.
const LARGE: f64 = 4.0;

/// A change of the mean over all scenarios matters from this share of the margin for one scenario.
const BROAD: f64 = 0.25;

/// One measure of what clients get.
#[derive(Debug, Clone, Copy)]
pub(super) struct Figure {
    /// The figure's name, in reports and in the recorded results.
    pub(super) name: &'static str,
    pub(super) unit: &'static str,
    pub(super) decimals: usize,
    read: fn(&Score, &Scenario) -> f64,
    is_higher_better: bool,
    /// The smallest difference that matters is `margin` plus `relative_margin` of the earlier value.
    margin: f64,
    relative_margin: f64,
}

const PERCENTAGE: Figure = Figure {
    name: "served",
    unit: "%",
    decimals: 1,
    read: |score, _| score.served(),
    is_higher_better: true,
    margin: 0.5,
    relative_margin: 0.0,
};

pub(super) const FIGURES: [Figure; 5] = [
    PERCENTAGE,
    Figure {
        name: "critical",
        read: |score, scenario| {
            if scenario.priorities {
                score.by_priority[0]
            } else {
                0.0
            }
        },
        margin: 1.5,
        ..PERCENTAGE
    },
    Figure {
        name: "waited",
        unit: "s",
        decimals: 3,
        read: |score, _| score.waited,
        is_higher_better: false,
        margin: 0.02,
        relative_margin: 0.05,
    },
    Figure {
        name: "needless",
        read: |score, _| score.needless,
        is_higher_better: false,
        ..PERCENTAGE
    },
    Figure {
        name: "writes-astray",
        read: |score, _| score.writes_astray,
        is_higher_better: false,
        margin: 1.0,
        ..PERCENTAGE
    },
];

/// The values of [`FIGURES`] in one run.
pub(super) type Figures = [f64; FIGURES.len()];

impl Figure {
    /// Returns the figure's value, rounded as it is recorded.
    pub(super) fn of(&self, score: &Score, scenario: &Scenario) -> f64 {
        let scale = 10_f64.powi(self.decimals as i32);
        ((self.read)(score, scenario) * scale).round() / scale
    }
}

/// What a difference means for clients.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Change {
    Worse,
    /// One figure of a scenario is worse, and another is better.
    Mixed,
    Better,
    /// The difference is large, but may be chance.
    PerhapsWorse,
    PerhapsBetter,
}

/// One figure in two versions.
#[derive(Debug, Clone, Copy)]
pub(super) struct Difference {
    pub(super) figure: Figure,
    /// The means of the two versions.
    pub(super) before: f64,
    pub(super) after: f64,
    runs: usize,
    margin: f64,
    /// The standard error of the difference, and the multiple of it that rules out chance.
    error: f64,
    errors_needed: f64,
}

impl Difference {
    /// Compares runs with the same seeds.
    pub(super) fn paired(figure: Figure, before: &[f64], after: &[f64]) -> Self {
        let differences = Vec::from_iter(
            before
                .iter()
                .zip(after)
                .map(|(before, after)| after - before),
        );
        Self {
            error: variance_of_mean(&differences).sqrt(),
            errors_needed: PAIRED_ERRORS,
            ..Self::unpaired(figure, before, after)
        }
    }

    /// Compares runs with different seeds.
    pub(super) fn unpaired(figure: Figure, before: &[f64], after: &[f64]) -> Self {
        let [earlier, later] = [before, after].map(|values| mean(values.iter().copied()));
        Self {
            figure,
            before: earlier,
            after: later,
            runs: after.len(),
            margin: figure.margin + figure.relative_margin * earlier,
            error: (variance_of_mean(before) + variance_of_mean(after)).sqrt(),
            errors_needed: UNPAIRED_ERRORS,
        }
    }

    /// Compares the means of many scenarios, which shows a small change that most of them share.
    pub(super) fn broad(figure: Figure, before: &[f64], after: &[f64]) -> Self {
        let paired = Self::paired(figure, before, after);
        Self {
            margin: BROAD * paired.margin,
            ..paired
        }
    }

    /// Returns the size of the difference, in margins.
    pub(super) fn size(&self) -> f64 {
        (self.after - self.before).abs() / self.margin
    }

    fn exceeds_errors(&self, errors: f64) -> bool {
        (self.after - self.before).abs() >= errors * self.error
    }

    /// Returns whether further seeds may show a change. One run can only show that nothing differs.
    pub(super) fn needs_more_seeds(&self) -> bool {
        match self.runs {
            ..=1 => self.size() > 0.0,
            2..=4 => self.size() >= 0.75,
            _ => self.size() >= 0.75 && self.exceeds_errors(1.5),
        }
    }

    pub(super) fn change(&self) -> Option<Change> {
        let is_better = (self.after > self.before) == self.figure.is_higher_better;
        if self.size() >= 1.0 && self.exceeds_errors(self.errors_needed) {
            Some(if is_better {
                Change::Better
            } else {
                Change::Worse
            })
        } else if self.size() >= LARGE && self.exceeds_errors(self.errors_needed / 2.0) {
            Some(if is_better {
                Change::PerhapsBetter
            } else {
                Change::PerhapsWorse
            })
        } else {
            None
        }
    }
}

/// Returns the squared standard error of the mean of `values`, which is infinite for a single value.
fn variance_of_mean(values: &[f64]) -> f64 {
    let (count, centre) = (values.len() as f64, mean(values.iter().copied()));
    let squares: f64 = values.iter().map(|value| (value - centre).powi(2)).sum();
    if count > 1.0 {
        squares / (count - 1.0) / count
    } else {
        f64::INFINITY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOISY: [f64; 10] = [40.0, 62.0, 55.0, 47.0, 70.0, 38.0, 58.0, 66.0, 44.0, 51.0];

    fn shifted(by: [f64; 10]) -> Vec<f64> {
        NOISY.iter().zip(by).map(|(value, by)| value + by).collect()
    }

    #[test]
    fn the_same_seeds_show_a_small_loss_that_other_seeds_cannot() {
        let after = shifted([-2.0, -1.0, -3.0, -2.0, -1.5, -2.5, -2.0, -1.0, -3.0, -2.0]);
        assert_eq!(
            Difference::paired(PERCENTAGE, &NOISY, &after).change(),
            Some(Change::Worse)
        );
        assert_eq!(
            Difference::paired(PERCENTAGE, &after, &NOISY).change(),
            Some(Change::Better)
        );
        assert_eq!(
            Difference::unpaired(PERCENTAGE, &NOISY, &after).change(),
            None
        );
    }

    #[test]
    fn chance_and_trifles_are_no_change() {
        for by in [
            [10.0, -12.0, 3.0, -9.0, 8.0, -11.0, -4.0, 6.0, -7.0, 1.0],
            [-0.4; 10],
            [0.0; 10],
        ] {
            assert_eq!(
                Difference::paired(PERCENTAGE, &NOISY, &shifted(by)).change(),
                None,
                "{by:?}"
            );
        }
    }

    #[test]
    fn a_large_loss_with_some_seeds_is_shown_as_uncertain() {
        let after = shifted([-30.0, 0.0, 0.0, -25.0, 0.0, 0.0, -35.0, 0.0, -30.0, 0.0]);
        assert_eq!(
            Difference::paired(PERCENTAGE, &NOISY, &after).change(),
            Some(Change::PerhapsWorse)
        );
    }

    #[test]
    fn a_longer_wait_is_worse_from_a_share_of_the_earlier_wait() {
        let waited = |after| Difference::paired(FIGURES[2], &[2.0; 10], &[after; 10]).change();
        assert_eq!(
            [2.1, 2.2, 1.8].map(waited),
            [None, Some(Change::Worse), Some(Change::Better)]
        );
    }

    #[test]
    fn a_loss_that_all_scenarios_share_needs_a_smaller_margin() {
        let after = shifted([-0.3; 10]);
        assert_eq!(
            Difference::broad(PERCENTAGE, &NOISY, &after).change(),
            Some(Change::Worse)
        );
    }
}
