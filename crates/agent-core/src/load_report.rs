//! Reads the load that a backend reports in its responses (ORCA,
//! `xds.data.orca.v3.OrcaLoadReport`), and removes those headers so that clients do not see them.

use std::{
    collections::HashMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use arc_swap::ArcSwapOption;
use base64::{Engine, prelude::BASE64_STANDARD_NO_PAD};
use http::{HeaderMap, HeaderName, HeaderValue};
use prost::Message;

const METRICS: HeaderName = HeaderName::from_static("endpoint-load-metrics");
const METRICS_BIN: HeaderName = HeaderName::from_static("endpoint-load-metrics-bin");
const METRICS_JSON: HeaderName = HeaderName::from_static("endpoint-load-metrics-json");
const FORMAT: HeaderName = HeaderName::from_static("endpoint-load-metrics-format");

/// The factor by which reported loads are multiplied so that they can be summed as integers, in
/// millionths. Each load is first capped at `MOST`.
const MICRO: f64 = 1e6;
const MOST: f64 = 1e6;

/// Adds the request header that asks for a load report, without which vLLM and Triton send none.
/// Triton accepts the format name only in lower case.
pub fn ask(request: &mut HeaderMap) {
    request.insert(FORMAT, HeaderValue::from_static("text"));
}

/// The sum and count of the load values that one backend has reported in its responses since the
/// background task last read them.
#[derive(Debug, Default)]
pub struct ReportedLoad {
    /// The name of the metric to read from the backend's load reports, or `None` if the service has
    /// no `load_report` setting.
    metric: ArcSwapOption<String>,
    sum_micro: AtomicU64,
    samples: AtomicU64,
}

impl ReportedLoad {
    pub(crate) fn configure(&self, metric: Option<&str>) {
        self.metric
            .store(metric.map(|name| Arc::new(name.to_owned())));
    }

    /// Removes the load report from a response's headers or trailers, and records its value.
    pub fn read(&self, fields: &mut HeaderMap) {
        let Some(metric) = &*self.metric.load() else {
            return;
        };
        let mut take = |name, format: Option<&str>| {
            let value = fields.remove(name)?;
            let text = str::from_utf8(value.as_bytes()).ok()?;
            let (format, text) = format.map(|f| (f, text)).or_else(|| text.split_once(' '))?;
            let read = |metric| parse(format, text.trim(), metric);
            match read(metric) {
                // If the backend reports no application utilization, fall back to CPU utilization
                // as gRPC's own load balancers do, because many servers report only their CPU.
                unset @ (None | Some(0.0)) if **metric == "application_utilization" => {
                    read("cpu_utilization").or(unset)
                }
                load => load,
            }
        };
        let found = [
            take(METRICS, None),
            take(METRICS_BIN, Some("BIN")),
            take(METRICS_JSON, Some("JSON")),
        ];
        if let Some(load) = found.into_iter().flatten().find(|load| *load >= 0.0) {
            self.sum_micro
                .fetch_add((load.min(MOST) * MICRO) as u64, Relaxed);
            self.samples.fetch_add(1, Relaxed);
        }
    }

    /// Returns the mean of the loads that the backend has reported since the last call, or `None`
    /// if it has reported no load.
    pub fn take(&self) -> Option<f64> {
        let samples = self.samples.swap(0, Relaxed);
        (samples > 0).then(|| self.sum_micro.swap(0, Relaxed) as f64 / MICRO / samples as f64)
    }
}

/// The fields of `OrcaLoadReport` that can be used as a load metric.
#[derive(Clone, PartialEq, Message)]
struct Report {
    #[prost(double, tag = "1")]
    cpu_utilization: f64,
    #[prost(double, tag = "2")]
    mem_utilization: f64,
    #[prost(map = "string, double", tag = "5")]
    utilization: HashMap<String, f64>,
    #[prost(map = "string, double", tag = "8")]
    named_metrics: HashMap<String, f64>,
    #[prost(double, tag = "9")]
    application_utilization: f64,
}

/// Extracts a metric's value from a load report in TEXT, JSON or BIN format.
fn parse(format: &str, text: &str, metric: &str) -> Option<f64> {
    let (field, name) = metric.split_once('.').unwrap_or((metric, ""));
    match format {
        "TEXT" => text.split(',').find_map(|pair| {
            let (key, value) = pair.rsplit_once(['=', ':'])?;
            (key.trim() == metric).then(|| value.trim().parse().ok())?
        }),
        "JSON" => {
            let report: serde_json::Map<String, serde_json::Value> =
                serde_json::from_str(text).ok()?;
            // Ignore case and underscores when comparing field names, because protobuf's JSON
            // mapping may write them in lowerCamelCase.
            let is_field = |key: &str| {
                key.replace('_', "")
                    .eq_ignore_ascii_case(&field.replace('_', ""))
            };
            let (_, value) = report.iter().find(|(key, _)| is_field(key))?;
            value.get(name).unwrap_or(value).as_f64()
        }
        "BIN" => {
            let bytes = BASE64_STANDARD_NO_PAD
                .decode(text.trim_end_matches('='))
                .ok()?;
            let report = Report::decode(&bytes[..]).ok()?;
            match field {
                "cpu_utilization" => Some(report.cpu_utilization),
                "mem_utilization" => Some(report.mem_utilization),
                "application_utilization" => Some(report.application_utilization),
                "utilization" => report.utilization.get(name).copied(),
                _ => report.named_metrics.get(name).copied(),
            }
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(metric: Option<&str>, name: HeaderName, value: &str) -> (Option<f64>, usize) {
        let reported = ReportedLoad::default();
        reported.configure(metric);
        let mut fields = HeaderMap::from_iter([(name, value.parse().unwrap())]);
        reported.read(&mut fields);
        (reported.take(), fields.len())
    }

    #[test]
    fn every_format_is_read_and_removed() {
        let report = Report {
            cpu_utilization: 0.5,
            named_metrics: [("waiting".to_owned(), 8.0)].into(),
            ..Report::default()
        };
        let binary = base64::prelude::BASE64_STANDARD.encode(report.encode_to_vec());
        let json = r#"{"cpuUtilization": 0.5, "named_metrics": {"waiting": 8}}"#;
        for (name, value) in [
            (
                METRICS,
                "TEXT named_metrics.waiting=8.0, cpu_utilization=0.5",
            ),
            (METRICS, "TEXT cpu_utilization:0.5,named_metrics.waiting:8"),
            (METRICS, &format!("JSON {json}")),
            (METRICS, &format!("BIN {binary}")),
            (METRICS_JSON, json),
            (METRICS_BIN, &binary),
        ] {
            let read = |metric| load(Some(metric), name.clone(), value);
            assert_eq!(read("cpu_utilization"), (Some(0.5), 0), "{value}");
            assert_eq!(read("application_utilization"), (Some(0.5), 0), "{value}");
            assert_eq!(read("named_metrics.waiting"), (Some(8.0), 0), "{value}");
            assert_eq!(read("named_metrics.other"), (None, 0), "{value}");
        }
    }

    #[test]
    fn a_value_that_is_no_load_is_removed_and_ignored() {
        for value in [
            "TEXT cpu_utilization=NaN",
            "TEXT cpu_utilization=-1",
            "JSON {",
            "BIN !",
            "busy",
        ] {
            assert_eq!(
                load(Some("cpu_utilization"), METRICS, value),
                (None, 0),
                "{value}"
            );
        }
    }

    #[test]
    fn the_field_passes_where_no_report_is_configured() {
        assert_eq!(load(None, METRICS, "TEXT cpu_utilization=0.5"), (None, 1));
    }
}
