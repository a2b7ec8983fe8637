//! The released way to write metrics, as text. The control plane itself uses [`Families`].

use std::fmt::{self, Write};

use program::metrics::Families;

use super::{Counter, Metrics};

impl Metrics {
    /// Writes all counters.
    pub fn write(&self, page: &mut Page) {
        page.add(|all| self.add_to(all));
    }
}

/// A page in Prometheus' text format.
#[derive(Debug, Default)]
pub struct Page(String);

impl Page {
    /// Starts a metric.
    pub fn head(&mut self, name: &str, kind: &str, help: &str) {
        self.line(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}"));
    }

    /// One line.
    pub fn line(&mut self, line: fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = writeln!(self.0, "{line}");
    }

    /// A whole gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl fmt::Display) {
        let name = format!("rampmeter_control_{name}");
        self.head(&name, "gauge", help);
        self.line(format_args!("{name} {value}"));
    }

    /// A counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, counter: &Counter) {
        let name = format!("rampmeter_control_{name}");
        self.head(&name, "counter", help);
        self.line(format_args!("{name} {}", counter.get()));
    }

    /// Adds what `add` adds to metrics of its own.
    pub(crate) fn add(&mut self, add: impl FnOnce(&mut Families)) {
        let mut all = Families::default();
        add(&mut all);
        self.0 += &all.to_string();
    }

    /// The page.
    pub fn finish(self) -> String {
        self.0
    }
}
