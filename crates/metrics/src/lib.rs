//! A snapshot of a program's metrics. It displays itself in the Prometheus text format, and the
//! [`collector`] exports it as OTLP.

pub mod collector;
mod text;
pub mod usage;

use std::sync::Arc;

/// All metrics of a program, in the order in which they were added.
#[derive(Debug, Default)]
pub struct Families(Vec<Family>);

/// One metric with its samples, one for each combination of label values. A metric may have no
/// samples.
#[derive(Debug)]
pub struct Family {
    /// The metric's full name.
    pub name: String,
    /// The metric's type.
    pub kind: Kind,
    /// The metric's description.
    pub help: String,
    /// The names of the metric's labels.
    pub labels: Vec<&'static str>,
    pub(crate) samples: Vec<(Labels, Value)>,
}

/// The type of a metric.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A value that only increases while the program runs.
    Counter,
    /// A value that can increase and decrease.
    Gauge,
    /// A distribution of observed values, such as latencies, counted in ranges called buckets.
    Histogram,
}

/// The label values of one metric sample, in the order of the names in [`Family::labels`]. The
/// leading values, such as a backend's name, are shared between clones to save memory, because
/// dozens of samples repeat them.
#[derive(Debug, Clone, Default)]
pub struct Labels {
    first: Arc<[String]>,
    words: Vec<&'static str>,
}

/// The value of a sample.
#[derive(Debug, Clone)]
pub enum Value {
    /// The value of a counter or a gauge.
    Number(f64),
    /// The buckets, count and sum of a histogram.
    Histogram(Box<Histogram>),
}

/// The observations of a histogram, counted in buckets.
#[derive(Debug, Clone)]
pub struct Histogram {
    /// The buckets in ascending order, each as its upper bound and the cumulative count of
    /// observations up to it.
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

    /// Adds gauges for the validity of certificate files. `files` lists each file with the start
    /// and end of its validity, in Unix seconds.
    pub fn certificate_files(&mut self, prefix: &str, files: &[(String, [i64; 2])]) {
        for (at, (word, what)) in [("issued", "became valid"), ("expires", "expires")]
            .into_iter()
            .enumerate()
        {
            let name = format!("{prefix}_certificate_file_{word}_seconds");
            let help =
                format!("When the certificate loaded from this file {what}, in Unix seconds.");
            let times = files
                .iter()
                .map(|(file, times)| (Labels::of([file]), times[at]));
            self.gauge(name, help).by(&["file"], times);
        }
    }

    /// Iterates over all metrics.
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
    /// Sets the metric's only sample, which has no labels.
    pub fn set(&mut self, value: impl Into<Value>) {
        self.set_if_known(Some(value));
    }

    /// Sets the metric's only sample if `value` is `Some`, and otherwise leaves the metric without
    /// samples.
    pub fn set_if_known(&mut self, value: Option<impl Into<Value>>) {
        self.by(&[], value.map(|value| (Labels::default(), value)));
    }

    /// Sets the metric's label names and samples.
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

    /// Returns the labels of one sample as (name, value) pairs.
    pub(crate) fn pairs<'a>(
        &'a self,
        labels: &'a Labels,
    ) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.labels.iter().copied().zip(labels.values())
    }
}

impl Kind {
    /// Returns the type's name in the Prometheus text format.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Counter => "counter",
            Self::Gauge => "gauge",
            Self::Histogram => "histogram",
        }
    }
}

impl Labels {
    /// Creates labels from the given values.
    pub fn of<T: AsRef<str>, const N: usize>(values: [T; N]) -> Self {
        Self {
            first: values.map(|value| value.as_ref().to_owned()).into(),
            words: Vec::new(),
        }
    }

    /// Returns a copy of these labels with one more value appended.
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
    /// Creates a histogram in seconds from values in microseconds. Each bucket is an upper bound
    /// with its cumulative count. `count` and `sum` cover all observations.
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
