//! Converts metrics to OTLP messages.

use super::messages::{
    CUMULATIVE, Data, Gauge, Histogram, HistogramPoint, KeyValue, Metric, NumberPoint, Sum,
};
use crate::{Families, Family, Kind, Value};

/// Converts all metric families to OTLP. `times` holds the program's start time and the time of
/// reading, in Unix nanoseconds.
pub(super) fn metrics(families: &Families, times: (u64, u64)) -> Vec<Metric> {
    families
        .iter()
        .map(|family| metric(family, times))
        .collect()
}

fn metric(family: &Family, (start, now): (u64, u64)) -> Metric {
    let mut numbers = Vec::new();
    let mut histograms = Vec::new();
    for (labels, value) in &family.samples {
        let pairs = family.pairs(labels);
        let attributes = pairs
            .map(|(name, value)| KeyValue::text(name, value))
            .collect();
        match value {
            Value::Number(number) => numbers.push(NumberPoint {
                start_time_unix_nano: start,
                time_unix_nano: now,
                value: Some(*number),
                attributes,
            }),
            Value::Histogram(histogram) => {
                // Prometheus buckets are cumulative, whereas each OTLP bucket counts only the
                // values between two bounds.
                let below = histogram.buckets.iter().map(|(_, below)| *below);
                let before = [0].into_iter().chain(below.clone());
                let between = below.chain([histogram.count]).zip(before);
                histograms.push(HistogramPoint {
                    start_time_unix_nano: start,
                    time_unix_nano: now,
                    count: histogram.count,
                    sum: Some(histogram.sum),
                    bucket_counts: between
                        .map(|(below, before)| below.saturating_sub(before))
                        .collect(),
                    explicit_bounds: histogram.buckets.iter().map(|(bound, _)| *bound).collect(),
                    attributes,
                });
            }
        }
    }
    Metric {
        name: family.name.clone(),
        description: family.help.clone(),
        unit: unit(&family.name).to_owned(),
        data: Some(match family.kind {
            Kind::Counter => Data::Sum(Sum {
                data_points: numbers,
                aggregation_temporality: CUMULATIVE,
                is_monotonic: true,
            }),
            Kind::Gauge => Data::Gauge(Gauge {
                data_points: numbers,
            }),
            Kind::Histogram => Data::Histogram(Histogram {
                data_points: histograms,
                aggregation_temporality: CUMULATIVE,
            }),
        }),
    }
}

/// Splits metrics into batches of at most `most` data points, so that each export call stays within
/// the collector's size limit.
pub(super) fn in_parts(metrics: Vec<Metric>, most: usize) -> Vec<Vec<Metric>> {
    let mut parts = vec![Vec::new()];
    let mut room = most;
    for mut metric in metrics {
        loop {
            let rest = metric.split_off(room);
            room -= metric.points();
            if let Some(part) = parts.last_mut().filter(|_| metric.points() > 0) {
                part.push(metric);
            }
            let Some(rest) = rest else { break };
            metric = rest;
            parts.push(Vec::new());
            room = most;
        }
    }
    parts
}

impl Metric {
    fn points(&self) -> usize {
        match &self.data {
            Some(Data::Gauge(gauge)) => gauge.data_points.len(),
            Some(Data::Sum(sum)) => sum.data_points.len(),
            Some(Data::Histogram(histogram)) => histogram.data_points.len(),
            None => 0,
        }
    }

    /// Splits this metric in two. Keeps the first `at` data points and returns a metric with the
    /// rest, or `None` if there are no more than `at`.
    fn split_off(&mut self, at: usize) -> Option<Self> {
        if self.points() <= at {
            return None;
        }
        let mut rest = Self {
            data: None,
            ..self.clone()
        };
        rest.data = match &mut self.data {
            Some(Data::Gauge(gauge)) => Some(Data::Gauge(Gauge {
                data_points: gauge.data_points.split_off(at),
            })),
            Some(Data::Sum(sum)) => Some(Data::Sum(Sum {
                data_points: sum.data_points.split_off(at),
                ..*sum
            })),
            Some(Data::Histogram(histogram)) => Some(Data::Histogram(Histogram {
                data_points: histogram.data_points.split_off(at),
                ..*histogram
            })),
            None => None,
        };
        Some(rest)
    }
}

/// Derives a metric's unit from the suffix of its name, following the Prometheus naming convention.
pub(super) fn unit(name: &str) -> &'static str {
    let name = name.strip_suffix("_total").unwrap_or(name);
    match name.rsplit('_').next() {
        Some("seconds") => "s",
        Some("bytes") => "By",
        _ => "",
    }
}
