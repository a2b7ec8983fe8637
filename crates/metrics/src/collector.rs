//! Sends a program's metrics to an OpenTelemetry collector, using OTLP over gRPC. Names and labels
//! are the same as in `/metrics`.

mod otlp;

use std::{
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use opentelemetry_proto::tonic::{
    collector::metrics::v1::{
        ExportMetricsServiceRequest, metrics_service_client::MetricsServiceClient,
    },
    common::v1::{AnyValue, InstrumentationScope, KeyValue, any_value::Value},
    metrics::v1::{Metric, ResourceMetrics, ScopeMetrics},
    resource::v1::Resource,
};
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::{
    Status,
    transport::{Channel, Endpoint},
};

use crate::Families;

/// The interval at which metrics are exported to the OpenTelemetry collector.
const EVERY: Duration = Duration::from_secs(30);

/// The maximum number of metric data points in one export call. A full call takes 1 to 2 MiB, which
/// is safely below the 4 MiB that collectors accept.
const POINTS: usize = 4000;

/// The timeout for one export call.
const CALL: Duration = Duration::from_secs(10);

/// The timeout for the final export of metrics, which happens when the program stops.
const LAST_EXPORT: Duration = Duration::from_secs(1);

/// The address of the OpenTelemetry collector that receives the metrics, in the form
/// `http://HOST:PORT`.
#[derive(Debug, Clone)]
pub struct Collector(Endpoint);

impl FromStr for Collector {
    type Err = String;

    fn from_str(url: &str) -> Result<Self, String> {
        let endpoint = Endpoint::from_shared(url.to_owned()).ok();
        let endpoint = endpoint.filter(|endpoint| endpoint.uri().scheme_str() == Some("http"));
        let endpoint = endpoint.ok_or_else(|| {
            "use http://HOST:PORT, for example http://127.0.0.1:4317; TLS is not supported, so \
             run a collector on this host to forward over TLS"
                .to_owned()
        })?;
        Ok(Self(endpoint.connect_timeout(CALL)))
    }
}

/// The identity of the program that sends metrics.
#[derive(Debug, Clone)]
pub struct Sender {
    /// The program's name.
    pub program: &'static str,
    /// The name that distinguishes this instance from other instances of the program.
    pub instance: String,
}

impl Collector {
    /// Exports the metrics from `read` every 30 s until `stop` completes, and then one last time. A
    /// failed export is not retried, because the next one carries newer cumulative values.
    pub async fn send_until(
        self,
        sender: Sender,
        read: impl Fn() -> Families,
        stop: impl Future<Output = ()>,
    ) {
        self.send_every(EVERY, sender, read, stop).await;
    }

    async fn send_every(
        self,
        every: Duration,
        sender: Sender,
        read: impl Fn() -> Families,
        stop: impl Future<Output = ()>,
    ) {
        let mut client = MetricsServiceClient::new(self.0.connect_lazy());
        let start = now();
        let batches = || otlp::batches(&read(), (start, now()), POINTS);
        let mut ticks = interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut fails = false;
        let mut stop = std::pin::pin!(stop);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = &mut stop => break,
            }
            let called = tokio::select! {
                called = export(&mut client, &sender, batches()) => called,
                () = &mut stop => break,
            };
            match (&called, fails) {
                (Err(status), false) => {
                    let code = status.code();
                    let why = status.message();
                    tracing::warn!("cannot export metrics to the collector: {code:?}: {why}");
                }
                (Ok(()), true) => tracing::info!("exporting metrics to the collector works again"),
                _ => {}
            }
            fails = called.is_err();
        }
        let last = timeout(LAST_EXPORT, export(&mut client, &sender, batches())).await;
        if !matches!(last, Ok(Ok(()))) {
            tracing::warn!("could not export the final metrics to the collector");
        }
    }
}

async fn export(
    client: &mut MetricsServiceClient<Channel>,
    sender: &Sender,
    batches: Vec<Vec<Metric>>,
) -> Result<(), Status> {
    for batch in batches {
        let called = timeout(CALL, client.export(request(sender, batch))).await;
        let response = called.map_err(|_| Status::deadline_exceeded("no response"))??;
        let partly = response.into_inner().partial_success.unwrap_or_default();
        if partly.rejected_data_points > 0 {
            return Err(Status::data_loss(partly.error_message));
        }
    }
    Ok(())
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}

fn request(sender: &Sender, metrics: Vec<Metric>) -> ExportMetricsServiceRequest {
    let mut resource = resource(sender.program, &sender.instance);
    resource
        .attributes
        .push(text("service.namespace", "rampmeter"));
    ExportMetricsServiceRequest {
        resource_metrics: vec![ResourceMetrics {
            resource: Some(resource),
            scope_metrics: vec![ScopeMetrics {
                scope: Some(scope()),
                metrics,
                schema_url: String::new(),
            }],
            schema_url: String::new(),
        }],
    }
}

/// Returns the OTLP resource that identifies one instance of a Rampmeter program.
pub fn resource(service: &str, instance: &str) -> Resource {
    Resource {
        attributes: vec![
            text("service.name", service),
            text("service.version", env!("CARGO_PKG_VERSION")),
            text("service.instance.id", instance),
        ],
        ..Resource::default()
    }
}

/// Returns the instrumentation scope of all metrics and spans.
pub fn scope() -> InstrumentationScope {
    InstrumentationScope {
        name: "rampmeter".to_owned(),
        version: env!("CARGO_PKG_VERSION").to_owned(),
        ..InstrumentationScope::default()
    }
}

/// Creates an OTLP attribute with a string value.
pub fn text(key: &str, value: impl Into<String>) -> KeyValue {
    attribute(key, Value::StringValue(value.into()))
}

/// Creates an OTLP attribute with an integer value.
pub fn number(key: &str, value: impl Into<i64>) -> KeyValue {
    attribute(key, Value::IntValue(value.into()))
}

fn attribute(key: &str, value: Value) -> KeyValue {
    KeyValue {
        key: key.to_owned(),
        value: Some(AnyValue { value: Some(value) }),
        key_strindex: 0,
    }
}

#[cfg(test)]
mod tests;
