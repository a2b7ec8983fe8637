//! Converts text in the Prometheus format to OTLP metrics. This module exists only because
//! [`Collector::send`](super::Collector::send) is part of the released API. Rampmeter's own
//! programs do not use it.

use super::messages::{
    CUMULATIVE, Data, Gauge, Histogram, HistogramPoint, KeyValue, Metric, NumberPoint, Sum,
};
use super::otlp::unit;

/// Converts `page`, which is text in the Prometheus format, to OTLP metrics. `times` holds the
/// program's start time and the time when the text was written, in Unix nanoseconds.
pub(super) fn metrics(page: &str, times: (u64, u64)) -> Vec<Metric> {
    let mut metrics: Vec<Metric> = Vec::new();
    let mut help = ("", "");
    for line in page.lines() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ').unwrap_or((rest, ""));
        } else if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, kind) = rest.split_once(' ').unwrap_or((rest, ""));
            let described = help.0 == name;
            metrics.push(Metric {
                name: name.to_owned(),
                description: if described {
                    help.1.to_owned()
                } else {
                    String::new()
                },
                unit: unit(name).to_owned(),
                data: Some(empty(kind)),
            });
        } else if let Some(sample) = Sample::read(line)
            && let Some(metric) = metrics.last_mut()
        {
            sample.add_to(metric, times);
        }
    }
    metrics
}

fn empty(kind: &str) -> Data {
    match kind {
        "counter" => Data::Sum(Sum {
            data_points: Vec::new(),
            aggregation_temporality: CUMULATIVE,
            is_monotonic: true,
        }),
        "histogram" => Data::Histogram(Histogram {
            data_points: Vec::new(),
            aggregation_temporality: CUMULATIVE,
        }),
        _ => Data::Gauge(Gauge::default()),
    }
}

/// One line of the Prometheus text format, giving a metric's name, labels and value.
struct Sample<'a> {
    name: &'a str,
    attributes: Vec<KeyValue>,
    /// The upper bound (`le` label), if the sample is a histogram bucket.
    below: Option<f64>,
    value: f64,
}

impl<'a> Sample<'a> {
    fn read(line: &'a str) -> Option<Self> {
        let (series, value) = line.rsplit_once(' ')?;
        let (name, labels) = match series.split_once('{') {
            Some((name, labels)) => (name, labels.strip_suffix('}')?),
            None => (series, ""),
        };
        let mut sample = Self {
            name,
            attributes: Vec::new(),
            below: None,
            value: value.parse().ok()?,
        };
        for (label, value) in labels_of(labels) {
            match label {
                "le" => sample.below = value.parse().ok(),
                _ => sample.attributes.push(KeyValue::text(label, value)),
            }
        }
        Some(sample)
    }

    fn add_to(self, metric: &mut Metric, (start, now): (u64, u64)) {
        let point = |sample: Self| NumberPoint {
            start_time_unix_nano: start,
            time_unix_nano: now,
            value: Some(sample.value),
            attributes: sample.attributes,
        };
        match &mut metric.data {
            Some(Data::Gauge(gauge)) => gauge.data_points.push(point(self)),
            Some(Data::Sum(sum)) => sum.data_points.push(point(self)),
            Some(Data::Histogram(histogram)) => {
                let last = histogram.data_points.last();
                if last.is_none_or(|last| last.attributes != self.attributes) {
                    histogram.data_points.push(HistogramPoint {
                        start_time_unix_nano: start,
                        time_unix_nano: now,
                        attributes: self.attributes.clone(),
                        ..HistogramPoint::default()
                    });
                }
                if let Some(last) = histogram.data_points.last_mut() {
                    self.add_to_histogram(last);
                }
            }
            None => {}
        }
    }

    /// Adds this Prometheus sample (a bucket, a sum or a count) to an OTLP histogram. A bucket's
    /// count must be converted, because Prometheus buckets are cumulative, whereas an OTLP bucket
    /// counts only the values between two bounds.
    fn add_to_histogram(self, point: &mut HistogramPoint) {
        if self.name.ends_with("_sum") {
            point.sum = Some(self.value);
        } else if self.name.ends_with("_count") {
            point.count = self.value as u64;
        } else if let Some(below) = self.below {
            let before: u64 = point.bucket_counts.iter().sum();
            let all = self.value as u64;
            point.bucket_counts.push(all.saturating_sub(before));
            if below.is_finite() {
                point.explicit_bounds.push(below);
            }
        }
    }
}

/// Parses a label list such as `a="b",c="d"` into name and value pairs.
fn labels_of(mut rest: &str) -> impl Iterator<Item = (&str, String)> {
    std::iter::from_fn(move || {
        let (label, after) = rest.trim_start_matches(',').split_once("=\"")?;
        let mut value = String::new();
        let mut escaped = false;
        for (at, character) in after.char_indices() {
            match character {
                'n' if escaped => value.push('\n'),
                '\\' | '"' if escaped => value.push(character),
                '\\' => {
                    escaped = true;
                    continue;
                }
                '"' => {
                    rest = &after[at + 1..];
                    return Some((label, value));
                }
                _ => value.push(character),
            }
            escaped = false;
        }
        None
    })
}
