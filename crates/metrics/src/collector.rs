//! Sends a program's metrics to an OpenTelemetry collector, using OTLP over gRPC. Names and labels
//! are the same as in `/metrics`.

pub mod messages;
mod otlp;

use std::{
    str::FromStr,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use http::uri::PathAndQuery;
use tokio::time::{MissedTickBehavior, interval, timeout};
use tonic::{
    Request, Status,
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

use crate::Families;
use messages::{
    EXPORT_METRICS, ExportMetricsRequest, ExportMetricsResponse, KeyValue, Metric, Resource,
    ResourceMetrics, Scope, ScopeMetrics,
};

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
        self.send_every(EVERY, sender, |times| otlp::metrics(&read(), times), stop)
            .await;
    }

    /// Exports metrics to the collector at the interval `every`, until `stop` completes. `read`
    /// returns the metrics, given the time when exporting started and the current time, both in
    /// Unix nanoseconds.
    async fn send_every(
        self,
        every: Duration,
        sender: Sender,
        read: impl Fn((u64, u64)) -> Vec<Metric>,
        stop: impl Future<Output = ()>,
    ) {
        let mut client = Grpc::new(self.0.connect_lazy());
        let start = now();
        let mut ticks = interval(every);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut fails = false;
        let mut stop = std::pin::pin!(stop);
        loop {
            tokio::select! {
                _ = ticks.tick() => {}
                () = &mut stop => break,
            }
            let metrics = read((start, now()));
            let called = tokio::select! {
                called = export(&mut client, &sender, metrics) => called,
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
        let metrics = read((start, now()));
        let last = timeout(LAST_EXPORT, export(&mut client, &sender, metrics)).await;
        if !matches!(last, Ok(Ok(()))) {
            tracing::warn!("could not export the final metrics to the collector");
        }
    }
}

async fn export(
    client: &mut Grpc<Channel>,
    sender: &Sender,
    metrics: Vec<Metric>,
) -> Result<(), Status> {
    for part in otlp::in_parts(metrics, POINTS) {
        let called = timeout(CALL, call(client, request(sender, part))).await;
        called.map_err(|_| Status::deadline_exceeded("no response"))??;
    }
    Ok(())
}

fn now() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_nanos() as u64)
}

fn request(sender: &Sender, metrics: Vec<Metric>) -> ExportMetricsRequest {
    let version = env!("CARGO_PKG_VERSION");
    let attributes = vec![
        KeyValue::text("service.namespace", "rampmeter"),
        KeyValue::text("service.name", sender.program),
        KeyValue::text("service.version", version),
        KeyValue::text("service.instance.id", &*sender.instance),
    ];
    ExportMetricsRequest {
        resource_metrics: vec![ResourceMetrics {
            resource: Some(Resource { attributes }),
            scope_metrics: vec![ScopeMetrics {
                scope: Some(Scope {
                    name: "rampmeter".to_owned(),
                    version: version.to_owned(),
                }),
                metrics,
            }],
        }],
    }
}

async fn call(client: &mut Grpc<Channel>, request: ExportMetricsRequest) -> Result<(), Status> {
    let ready = client.ready().await;
    ready.map_err(|error| Status::unavailable(error.to_string()))?;
    let codec = ProstCodec::<ExportMetricsRequest, ExportMetricsResponse>::default();
    let path = PathAndQuery::from_static(EXPORT_METRICS);
    let answer = client.unary(Request::new(request), path, codec).await?;
    match answer.into_inner().partial_success {
        Some(partly) if partly.rejected > 0 => Err(Status::data_loss(partly.error_message)),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests;
