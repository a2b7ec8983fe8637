//! Formats the measurements as Markdown tables or as JSON.

use std::{collections::BTreeMap, fmt};

use serde_json::{Map, Value, json};

/// The results of one scenario.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Section {
    pub(crate) title: String,
    pub(crate) figures: Vec<Figure>,
    /// The number of times that a stream was closed or rejected, by error message.
    pub(crate) errors: BTreeMap<String, u64>,
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Figure {
    /// The measurement's key in JSON output.
    pub(crate) key: &'static str,
    /// The human-readable label, including the unit.
    pub(crate) words: &'static str,
    /// The measured value. Infinity means that the awaited event never happened.
    pub(crate) value: f64,
    pub(crate) at_most: Option<f64>,
}

impl Figure {
    pub(crate) fn is_exceeded(&self) -> bool {
        self.at_most.is_some_and(|limit| self.value > limit)
    }
}

impl Section {
    pub(crate) fn new(title: impl Into<String>) -> Self {
        Self {
            title: title.into(),
            figures: Vec::new(),
            errors: BTreeMap::new(),
        }
    }

    pub(crate) fn add(&mut self, key: &'static str, words: &'static str, value: f64) {
        self.figures.push(Figure {
            key,
            words,
            value,
            at_most: None,
        });
    }

    /// Sets an upper limit on the most recently added measurement named `key`.
    pub(crate) fn limit(&mut self, key: &str, at_most: f64) {
        let figure = self.figures.iter_mut().rfind(|figure| figure.key == key);
        if let Some(figure) = figure {
            figure.at_most = Some(at_most);
        }
    }

    /// Returns the most recently added measurement named `key`, or NaN if there is none.
    pub(crate) fn value(&self, key: &str) -> f64 {
        let figure = self.figures.iter().rfind(|figure| figure.key == key);
        figure.map_or(f64::NAN, |figure| figure.value)
    }

    pub(crate) fn json(&self) -> Value {
        let figures = self.figures.iter();
        let figures = figures.map(|figure| (figure.key.to_owned(), json!(figure.value)));
        let limited = self.figures.iter().filter(|f| f.at_most.is_some());
        let limits = limited.map(|figure| {
            let limit = json!({"at_most": figure.at_most, "exceeded": figure.is_exceeded()});
            (figure.key.to_owned(), limit)
        });
        json!({
            "scenario": self.title,
            "figures": figures.collect::<Map<_, _>>(),
            "limits": limits.collect::<Map<_, _>>(),
            "errors": self.errors,
        })
    }
}

impl fmt::Display for Section {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "| {} | |\n|---|---|", self.title)?;
        for figure in &self.figures {
            write!(f, "| {} | {}", figure.words, number(figure.value))?;
            if let Some(limit) = figure.at_most {
                let exceeded = if figure.is_exceeded() {
                    "**too much**, "
                } else {
                    ""
                };
                write!(f, " ({exceeded}allowed: {})", number(limit))?;
            }
            writeln!(f, " |")?;
        }
        for (text, count) in &self.errors {
            writeln!(f, "| {} | {count} times |", text.replace('|', "/"))?;
        }
        Ok(())
    }
}

/// Formats a number with about three significant digits.
fn number(value: f64) -> String {
    match value.abs() {
        f64::INFINITY => "never".to_owned(),
        100.0.. => {
            let digits = format!("{value:.0}");
            let groups = digits.as_bytes().rchunks(3).rev();
            let groups = groups.map(|group| String::from_utf8_lossy(group));
            groups.collect::<Vec<_>>().join(",")
        }
        10.0.. => format!("{value:.1}"),
        _ if value.fract() == 0.0 => format!("{value:.0}"),
        _ => format!("{value:.2}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_short() {
        let shown = [0.0, 0.123, 3.0, 45.67, 250.4, 1_234_567.0, f64::INFINITY].map(number);
        assert_eq!(
            shown,
            ["0", "0.12", "3", "45.7", "250", "1,234,567", "never"]
        );
    }

    #[test]
    fn a_limit_is_shown_with_its_figure() {
        let mut section = Section::new("dead");
        section.add("requests_failed", "requests that failed", 70.0);
        section.add("applied_ms", "applied after, ms", f64::INFINITY);
        section.limit("requests_failed", 60.0);
        section.limit("applied_ms", 250.0);
        let text = section.to_string();
        assert!(
            text.contains("| requests that failed | 70.0 (**too much**, allowed: 60.0) |"),
            "{text}"
        );
        let json = section.json();
        assert_eq!(json["limits"]["applied_ms"]["exceeded"], true);
        assert_eq!(json["figures"]["applied_ms"], Value::Null);
    }
}
