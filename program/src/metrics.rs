//! A program's metrics at one moment. They are written as Prometheus' text here, and as OTLP by the
//! [`collector`](crate::collector).

use std::{
    fmt::{self, Write},
    sync::Arc,
};

/// All metrics of a program, in the order in which they were added.
#[derive(Debug, Default)]
pub struct Families(Vec<Family>);

/// One metric with its samples. It may have none.
#[derive(Debug)]
#[non_exhaustive]
pub struct Family {
    /// Its whole name.
    pub name: String,
    /// Its type.
    pub kind: Kind,
    /// What it means.
    pub help: String,
    /// The names of its labels.
    pub labels: Vec<&'static str>,
    pub(crate) samples: Vec<(Labels, Value)>,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Kind {
    /// It only rises, from the program's start on.
    Counter,
    /// It rises and falls.
    Gauge,
    /// Counts in buckets.
    Histogram,
}

/// The values of a sample's labels, in the order of [`Family::labels`]. Copies share their first values, as a
/// backend has dozens of samples.
#[derive(Debug, Clone, Default)]
pub struct Labels {
    first: Arc<[String]>,
    words: Vec<&'static str>,
}

/// The value of a sample.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Value {
    /// Of a counter or a gauge.
    Number(f64),
    /// Of a histogram.
    Histogram(Box<Histogram>),
}

/// Observations in buckets.
#[derive(Debug, Clone)]
pub struct Histogram {
    /// Upper bounds, rising, each with the count of observations up to it.
    pub(crate) buckets: Vec<(f64, u64)>,
    pub(crate) count: u64,
    pub(crate) sum: f64,
}

impl Families {
    /// Adds a counter.
    pub fn counter(&mut self, name: impl Into<String>, help: impl Into<String>) -> &mut Family {
        self.add(name.into(), Kind::Counter, help.into())
    }

    /// Adds a gauge.
    pub fn gauge(&mut self, name: impl Into<String>, help: impl Into<String>) -> &mut Family {
        self.add(name.into(), Kind::Gauge, help.into())
    }

    /// Adds a histogram.
    pub fn histogram(&mut self, name: impl Into<String>, help: impl Into<String>) -> &mut Family {
        self.add(name.into(), Kind::Histogram, help.into())
    }

    /// Adds the times of certificates in files: each file with the start and end of its validity, in Unix time.
    pub fn certificate_files(&mut self, prefix: &str, files: &[(String, [i64; 2])]) {
        for (at, (word, what)) in [("issued", "became valid"), ("expires", "expires")]
            .into_iter()
            .enumerate()
        {
            let name = format!("{prefix}_certificate_file_{word}_seconds");
            let help = format!("When the certificate in use from a file {what}, in Unix time.");
            let times = files
                .iter()
                .map(|(file, times)| (Labels::of([file]), times[at]));
            self.gauge(name, help).by(&["file"], times);
        }
    }

    /// All of them.
    pub fn iter(&self) -> impl Iterator<Item = &Family> {
        self.0.iter()
    }

    fn add(&mut self, name: String, kind: Kind, help: String) -> &mut Family {
        self.0.push_mut(Family {
            name,
            kind,
            help,
            labels: Vec::new(),
            samples: Vec::new(),
        })
    }
}

impl Family {
    /// Sets its only sample, which has no labels.
    pub fn set(&mut self, value: impl Into<Value>) {
        self.set_if_known(Some(value));
    }

    /// The same, if there is a value.
    pub fn set_if_known(&mut self, value: Option<impl Into<Value>>) {
        self.by(&[], value.map(|value| (Labels::default(), value)));
    }

    /// Sets the names of its labels, and its samples.
    pub fn by<V: Into<Value>>(
        &mut self,
        labels: &[&'static str],
        samples: impl IntoIterator<Item = (Labels, V)>,
    ) {
        self.labels = labels.to_vec();
        let samples = samples.into_iter().map(|(values, value)| {
            debug_assert_eq!(values.values().count(), labels.len(), "{}", self.name);
            (values, value.into())
        });
        self.samples = samples.collect();
    }

    /// The labels of one of its samples, as (name, value).
    pub(crate) fn pairs<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.labels.iter().copied().zip(labels.values())
    }

    fn write_line(
        &self,
        out: &mut fmt::Formatter<'_>,
        suffix: &str,
        labels: &Labels,
        bound: Option<&str>,
        value: impl fmt::Display,
    ) -> fmt::Result {
        write!(out, "{}{suffix}", self.name)?;
        let mut before = '{';
        for (name, value) in self.pairs(labels).chain(bound.map(|bound| ("le", bound))) {
            write!(out, "{}{name}=\"", std::mem::replace(&mut before, ','))?;
            match value.contains(['\\', '"', '\n']) {
                true => out.write_str(
                    &value
                        .replace('\\', r"\\")
                        .replace('"', "\\\"")
                        .replace('\n', r"\n"),
                )?,
                false => out.write_str(value)?,
            }
            out.write_char('"')?;
        }
        writeln!(out, "{} {value}", if before == ',' { "}" } else { "" })
    }
}

impl Kind {
    /// Prometheus' word for it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Labels {
    /// These values.
    pub fn of<T: AsRef<str>, const N: usize>(values: [T; N]) -> Self {
        Self {
            first: values.map(|value| value.as_ref().to_owned()).into(),
            words: Vec::new(),
        }
    }

    /// The same with one more.
    #[must_use]
    pub fn and(&self, word: &'static str) -> Self {
        let mut more = self.clone();
        more.words.push(word);
        more
    }

    fn values(&self) -> impl Iterator<Item = &str> {
        self.first
            .iter()
            .map(String::as_str)
            .chain(self.words.iter().copied())
    }
}

impl Histogram {
    /// Durations, from microseconds: upper bounds with the count up to each, the count of all, and their sum.
    pub fn of_micros(buckets: impl IntoIterator<Item = (u64, u64)>, count: u64, sum: u64) -> Self {
        let buckets = buckets
            .into_iter()
            .map(|(bound, below)| (bound as f64 / 1e6, below));
        Self {
            buckets: buckets.collect(),
            count,
            sum: sum as f64 / 1e6,
        }
    }
}

impl From<Histogram> for Value {
    fn from(histogram: Histogram) -> Self {
        Self::Histogram(Box::new(histogram))
    }
}

impl From<bool> for Value {
    fn from(flag: bool) -> Self {
        Self::Number(f64::from(flag))
    }
}

impl From<f64> for Value {
    fn from(number: f64) -> Self {
        Self::Number(number)
    }
}

macro_rules! from_integers {
    ($($integer:ty)*) => {$(
        impl From<$integer> for Value {
            fn from(number: $integer) -> Self {
                Self::Number(number as f64)
            }
        }
    )*};
}

from_integers!(u32 u64 usize i64);

/// Prometheus' text format.
impl fmt::Display for Families {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for family in &self.0 {
            let Family { name, help, .. } = family;
            writeln!(
                out,
                "# HELP {name} {help}\n# TYPE {name} {}",
                family.kind.as_str()
            )?;
            for (labels, value) in &family.samples {
                match value {
                    Value::Number(number) => family.write_line(out, "", labels, None, number)?,
                    Value::Histogram(histogram) => {
                        for (bound, below) in &histogram.buckets {
                            family.write_line(
                                out,
                                "_bucket",
                                labels,
                                Some(&bound.to_string()),
                                below,
                            )?;
                        }
                        family.write_line(out, "_bucket", labels, Some("+Inf"), histogram.count)?;
                        family.write_line(out, "_sum", labels, None, histogram.sum)?;
                        family.write_line(out, "_count", labels, None, histogram.count)?;
                    }
                }
            }
        }
        Ok(())
    }
}
