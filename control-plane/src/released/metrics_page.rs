//! A text-based API for writing metrics, kept for compatibility with released versions. The control
//! plane itself uses [`Families`].

use std::fmt::{self, Write};

use program::metrics::Families;

use crate::state::metrics::{Counter, Metrics};

impl Metrics {
    /// Writes all of this replica's metrics to `page`.
    pub fn write(&self, page: &mut Page) {
        page.add(|all| self.add_to(all));
    }
}

/// A page of metrics that is being built, in Prometheus' text format.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Writes the `# HELP` and `# TYPE` lines that start a metric.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    /// Appends one line to the page.
    pub fn line(&mut self, line: fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "{line}");
    }

    /// Writes a gauge without labels, including its help and type lines.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl fmt::Display) {
        let name = format!("rampmeter_control_{name}");
        self.head(&name, "gauge", help);
        self.line(format_args!("{name} {value}"));
    }

    /// Writes a counter without labels, including its help and type lines.
    pub fn counter(&mut self, name: &str, help: &str, counter: &Counter) {
        let name = format!("rampmeter_control_{name}");
        self.head(&name, "counter", help);
        self.line(format_args!("{name} {}", counter.get()));
    }

    /// Calls `add` to collect a set of metrics, and appends those metrics to the page in
    /// Prometheus' text format.
    pub(crate) fn add(&mut self, add: impl FnOnce(&mut Families)) {
        let mut all = Families::default();
        add(&mut all);
        self.0 += &all.to_string();
    }

    /// Returns the finished page as text.
    pub fn finish(self) -> String {
        self.0
    }
}
