//! Formats the tables for docs/reference/benchmarks.md. Cells show the median and range over all
//! rounds. Ratios are computed within each round, so that a disturbance in one round affects both
//! gateways alike.

use e2e::median;

use crate::gateway::Kind;

/// A table of samples `T`, one row for each gateway.
#[derive(Debug)]
pub struct Table<T> {
    columns: Vec<Column<T>>,
    rows: Vec<(Kind, Vec<T>)>,
}

#[derive(Debug)]
enum Column<T> {
    Figure {
        title: &'static str,
        digits: usize,
        of: fn(&T) -> f64,
    },
    Ratio {
        to: Kind,
        of: fn(&T) -> f64,
    },
}

impl<T> Table<T> {
    /// Creates a table with the given rows. Each row has one sample for every round.
    pub fn new(rows: Vec<(Kind, Vec<T>)>) -> Self {
        let columns = Vec::new();
        Self { columns, rows }
    }

    /// Adds a column that shows the median, with the range in parentheses.
    #[must_use]
    pub fn figure(mut self, title: &'static str, digits: usize, of: fn(&T) -> f64) -> Self {
        self.columns.push(Column::Figure { title, digits, of });
        self
    }

    /// Adds a column that shows each row's median ratio to the gateway `to`.
    #[must_use]
    pub fn ratio(mut self, to: Kind, of: fn(&T) -> f64) -> Self {
        self.columns.push(Column::Ratio { to, of });
        self
    }

    /// Returns the median over all rounds of the ratio of `row` to `to`, or `None` if either row is
    /// missing.
    pub fn ratio_of(&self, row: Kind, to: Kind, of: fn(&T) -> f64) -> Option<f64> {
        let samples = |kind: Kind| {
            let found = self.rows.iter().find(|(candidate, _)| *candidate == kind);
            found.map(|(_, samples)| samples)
        };
        let pairs = samples(row)?.iter().zip(samples(to)?);
        let ratios: Vec<_> = pairs.map(|(one, other)| of(one) / of(other)).collect();
        (!ratios.is_empty()).then(|| median(&ratios))
    }

    /// Renders the table as Markdown.
    pub fn markdown(&self) -> String {
        let titles = self.columns.iter().map(|column| match column {
            Column::Figure { title, .. } => (*title).to_owned(),
            Column::Ratio { to, .. } => format!("× {to}"),
        });
        let titles: Vec<_> = titles.collect();
        let mut text = format!("| gateway | {} |\n", titles.join(" | "));
        text += &format!("|---|{}\n", "---|".repeat(titles.len()));
        for (kind, samples) in &self.rows {
            let cells = self.columns.iter().map(|column| match column {
                Column::Figure { digits, of, .. } => {
                    let values: Vec<_> = samples.iter().map(of).collect();
                    spread(&values, *digits)
                }
                Column::Ratio { to, of } => match self.ratio_of(*kind, *to, *of) {
                    Some(ratio) => format!("{ratio:.2}"),
                    None => "–".to_owned(),
                },
            });
            let cells: Vec<_> = cells.collect();
            text += &format!("| {kind} | {} |\n", cells.join(" | "));
        }
        text
    }
}

/// Formats the median and range as `1,234 (1,200–1,300)`. The range is omitted if there is only one
/// value.
fn spread(values: &[f64], digits: usize) -> String {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.as_slice() {
        [] => "–".to_owned(),
        [only] => number(*only, digits),
        [lowest, .., highest] => format!(
            "{} ({}–{})",
            number(median(&sorted), digits),
            number(*lowest, digits),
            number(*highest, digits)
        ),
    }
}

/// Formats `value` with `digits` decimal places and commas between thousands.
pub fn number(value: f64, digits: usize) -> String {
    let text = format!("{value:.digits$}");
    let (whole, fraction) = text.split_at(text.find('.').unwrap_or(text.len()));
    let mut grouped = String::new();
    for (index, digit) in whole.chars().enumerate() {
        let left = whole.len() - index;
        if index > 0 && left.is_multiple_of(3) && digit.is_ascii_digit() && !grouped.ends_with('-')
        {
            grouped.push(',');
        }
        grouped.push(digit);
    }
    grouped + fraction
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thousands_are_grouped() {
        for (value, digits, text) in [
            (0.0, 0, "0"),
            (999.6, 0, "1,000"),
            (60_123.4, 1, "60,123.4"),
            (1_234_567.0, 0, "1,234,567"),
            (-123.0, 0, "-123"),
            (-0.5, 2, "-0.50"),
        ] {
            assert_eq!(number(value, digits), text);
        }
    }

    #[test]
    fn ratios_are_of_the_same_round() {
        let table = Table::new(vec![
            (Kind::Agent, vec![1.0, 20.0, 3.0]),
            (Kind::Nginx, vec![2.0, 40.0, 3.0]),
        ]);
        let table = table
            .figure("µs", 1, |sample| *sample)
            .ratio(Kind::Nginx, |sample| *sample)
            .ratio(Kind::Envoy, |sample| *sample);
        assert_eq!(
            table.markdown(),
            "| gateway | µs | × nginx | × Envoy |\n\
             |---|---|---|---|\n\
             | gateway-agent | 3.0 (1.0–20.0) | 0.50 | – |\n\
             | nginx | 3.0 (2.0–40.0) | 1.00 | – |\n"
        );
    }
}
