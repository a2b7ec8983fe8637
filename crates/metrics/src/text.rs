//! Renders metrics in the Prometheus text format.

use std::fmt;

use prometheus::{TextEncoder, proto};

use crate::{Families, Family, Kind, Labels, Value};

impl fmt::Display for Families {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The encoder's model copies every label, so only one family is converted at a time.
        for family in self.iter() {
            let Family { name, help, .. } = family;
            if family.samples.is_empty() {
                // The page also lists the metrics without samples, which the encoder rejects.
                writeln!(
                    out,
                    "# HELP {name} {help}\n# TYPE {name} {}",
                    family.kind.as_str()
                )?;
                continue;
            }
            let mut model = proto::MetricFamily::default();
            model.set_name(name.clone());
            model.set_help(help.clone());
            model.set_field_type(match family.kind {
                Kind::Counter => proto::MetricType::COUNTER,
                Kind::Gauge => proto::MetricType::GAUGE,
                Kind::Histogram => proto::MetricType::HISTOGRAM,
            });
            model.set_metric(Vec::from_iter(
                family.samples.iter().map(|one| metric(family, one)),
            ));
            let text = TextEncoder.encode_to_string(&[model]);
            out.write_str(&text.map_err(|_| fmt::Error)?)?;
        }
        Ok(())
    }
}

fn metric(family: &Family, (labels, value): &(Labels, Value)) -> proto::Metric {
    let labels = family.pairs(labels).map(|(name, value)| {
        let mut pair = proto::LabelPair::default();
        pair.set_name(name.to_owned());
        pair.set_value(value.to_owned());
        pair
    });
    let mut metric = proto::Metric::from_label(labels.collect());
    match value {
        Value::Number(number) if family.kind == Kind::Counter => {
            let mut counter = proto::Counter::default();
            counter.set_value(*number);
            metric.set_counter(counter);
        }
        Value::Number(number) => {
            let mut gauge = proto::Gauge::default();
            gauge.set_value(*number);
            metric.set_gauge(gauge);
        }
        Value::Histogram(observed) => {
            let buckets = observed.buckets.iter().map(|(bound, below)| {
                let mut bucket = proto::Bucket::default();
                bucket.set_upper_bound(*bound);
                bucket.set_cumulative_count(*below);
                bucket
            });
            let mut histogram = proto::Histogram::default();
            histogram.set_bucket(buckets.collect());
            histogram.set_sample_count(observed.count);
            histogram.set_sample_sum(observed.sum);
            metric.set_histogram(histogram);
        }
    }
    metric
}
