//! Converts metrics to OTLP messages.

use opentelemetry_proto::tonic::metrics::v1::{
    AggregationTemporality, Gauge, Histogram, HistogramDataPoint, Metric, NumberDataPoint, Sum,
    metric::Data, number_data_point,
};

use super::text;
use crate::{Families, Family, Kind, Labels, Value};

/// Converts the metrics to batches of at most `most` data points, so that each export call stays within the collector's
/// size limit. `times` holds the program's start time and the time of reading, in Unix nanoseconds.
pub(super) fn batches(families: &Families, times: (u64, u64), most: usize) -> Vec<Vec<Metric>> {
    let mut batches = Vec::new();
    let mut batch = Vec::new();
    let mut room = most;
    for family in families.iter() {
        let mut rest = family.samples.as_slice();
        while !rest.is_empty() {
            if room == 0 {
                batches.push(std::mem::take(&mut batch));
                room = most;
            }
            let (samples, later) = rest.split_at(rest.len().min(room));
            batch.push(metric(family, samples, times));
            room -= samples.len();
            rest = later;
        }
    }
    batches.push(batch);
    batches
}

fn metric(family: &Family, samples: &[(Labels, Value)], (start, now): (u64, u64)) -> Metric {
    let mut numbers = Vec::new();
    let mut histograms = Vec::new();
    for (labels, value) in samples {
        let attributes = Vec::from_iter(family.pairs(labels).map(|(key, value)| text(key, value)));
        match value {
            Value::Number(number) => numbers.push(NumberDataPoint {
                start_time_unix_nano: start,
                time_unix_nano: now,
                value: Some(number_data_point::Value::AsDouble(*number)),
                attributes,
                ..NumberDataPoint::default()
            }),
            Value::Histogram(histogram) => {
                // Prometheus buckets are cumulative, whereas each OTLP bucket counts only the
                // values between two bounds.
                let below = histogram.buckets.iter().map(|(_, below)| *below);
                let before = [0].into_iter().chain(below.clone());
                let between = below.chain([histogram.count]).zip(before);
                histograms.push(HistogramDataPoint {
                    start_time_unix_nano: start,
                    time_unix_nano: now,
                    count: histogram.count,
                    sum: Some(histogram.sum),
                    bucket_counts: between
                        .map(|(below, before)| below.saturating_sub(before))
                        .collect(),
                    explicit_bounds: histogram.buckets.iter().map(|(bound, _)| *bound).collect(),
                    attributes,
                    ..HistogramDataPoint::default()
                });
            }
        }
    }
    let aggregation_temporality = AggregationTemporality::Cumulative.into();
    Metric {
        name: family.name.clone(),
        description: family.help.clone(),
        unit: unit(&family.name).to_owned(),
        metadata: Vec::new(),
        data: Some(match family.kind {
            Kind::Counter => Data::Sum(Sum {
                data_points: numbers,
                aggregation_temporality,
                is_monotonic: true,
            }),
            Kind::Gauge => Data::Gauge(Gauge {
                data_points: numbers,
            }),
            Kind::Histogram => Data::Histogram(Histogram {
                data_points: histograms,
                aggregation_temporality,
            }),
        }),
    }
}

/// Derives a metric's unit from the suffix of its name, following the Prometheus naming convention.
fn unit(name: &str) -> &'static str {
    let name = name.strip_suffix("_total").unwrap_or(name);
    match name.rsplit('_').next() {
        Some("seconds") => "s",
        Some("bytes") => "By",
        _ => "",
    }
}
