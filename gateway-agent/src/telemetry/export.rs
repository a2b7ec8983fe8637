//! Exports spans to a collector in batches, using OTLP over gRPC.
//!
//! If the collector is down or slow, spans are dropped and counted. Memory stays bounded because
//! the exporter holds only one batch, and other records wait in bounded queues.

use std::time::{Duration, Instant};

use agent_core::dice::uniform;
use fleet_config::Tracing;
use metrics_export::collector::{resource, scope};
use opentelemetry_proto::tonic::{
    collector::trace::v1::{ExportTraceServiceRequest, trace_service_client::TraceServiceClient},
    trace::v1::{ResourceSpans, ScopeSpans, Span},
};
use tokio::time::{interval, sleep, timeout};
use tonic::{
    Code, Status,
    transport::{Channel, Endpoint},
};
use tonic_types::StatusExt;

use crate::{
    limits::MAX_RETRY_AFTER,
    telemetry::{
        record::MAX_ATTEMPTS,
        setup::{Queues, Telemetry},
        spans,
    },
};

/// The maximum number of spans per export call, the same as in the OpenTelemetry SDKs.
const BATCH: usize = 512;

/// The intervals, timeouts and retry count for exporting spans.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Schedule {
    /// The interval at which the exporter checks the cores' queues for finished requests to export
    /// as spans.
    pub(crate) poll_every: Duration,
    /// The longest time that a span waits for its batch to fill. After this time, the partial batch
    /// is sent to the collector.
    pub(crate) batch: Duration,
    /// The timeout for one export call.
    pub(crate) call: Duration,
    /// The delay before the first retry of a failed span export. The delay doubles for each further
    /// retry, and random jitter shortens each delay by up to half.
    pub(crate) backoff: Duration,
    /// The maximum number of export calls for one batch, including retries.
    pub(crate) calls: u32,
}

/// The timing of span exports in production. The retries for one batch can last a minute and a
/// half, so that the batch survives a restart of the collector.
pub(crate) const PACE: Schedule = Schedule {
    poll_every: Duration::from_millis(50),
    batch: Duration::from_secs(5),
    call: Duration::from_secs(10),
    backoff: Duration::from_millis(500),
    calls: 6,
};

/// The task that sends spans to the OpenTelemetry collector. Each core passes its finished requests
/// to this task through a queue, and the task ends when every core has dropped its queue.
pub(crate) struct Exporter {
    pub(crate) collector: Endpoint,
    pub(crate) service_name: String,
    pub(crate) agent: String,
    pub(crate) telemetry: Telemetry,
    pub(crate) pace: Schedule,
}

/// Returns the gRPC endpoint of the configured collector.
///
/// # Errors
///
/// Returns a message for the operator if `otlp_endpoint` is not a valid URL.
pub(crate) fn collector(tracing: &Tracing) -> Result<Endpoint, String> {
    let url = &tracing.otlp_endpoint;
    let endpoint = Endpoint::from_shared(url.clone());
    let endpoint = endpoint.map_err(|error| format!("invalid otlp_endpoint {url}: {error}"))?;
    Ok(endpoint.connect_timeout(Duration::from_secs(3)))
}

impl Exporter {
    pub(crate) async fn run(self, mut queues: Queues) {
        let channel = self.collector.connect_lazy();
        let mut client = TraceServiceClient::new(channel);
        let mut tick = interval(self.pace.poll_every);
        let mut spans: Vec<Span> = Vec::new();
        let mut oldest = None;
        let mut lost = false;
        let mut in_part = false;
        loop {
            let mut full = false;
            let more = queues.drain(|record| {
                spans::add(&record, &mut spans);
                oldest = oldest.or(Some(Instant::now()));
                full = spans.len() + 1 + MAX_ATTEMPTS > BATCH;
                !full
            });
            let overdue = oldest.is_some_and(|at| at.elapsed() >= self.pace.batch);
            if full || overdue || !(more || spans.is_empty()) {
                oldest = None;
                let exported = self.export(&mut client, std::mem::take(&mut spans)).await;
                if let (Err(status), false) = (&exported, lost) {
                    let code = status.code();
                    let why = status.message();
                    tracing::warn!("cannot export spans to the collector: {code:?}: {why}");
                }
                if exported.is_ok() && lost {
                    tracing::info!("the collector is accepting spans again");
                }
                lost = exported.is_err();
                let why = exported.unwrap_or_default();
                if !(why.is_empty() || in_part) {
                    tracing::warn!("the collector returned a warning about exported spans: {why}");
                }
                in_part = !why.is_empty();
            }
            if !more {
                return;
            }
            if !full {
                tick.tick().await;
            }
        }
    }

    /// Sends a batch of spans to the collector, retrying until the batch is accepted or the retries
    /// are used up. On success, returns the collector's partial-success message, which is usually
    /// empty. Spans of newer requests stay queued until this call returns.
    async fn export(
        &self,
        client: &mut TraceServiceClient<Channel>,
        spans: Vec<Span>,
    ) -> Result<String, Status> {
        let count = spans.len() as u64;
        let counts = &self.telemetry.counts;
        let request = self.request(spans);
        let mut wait = self.pace.backoff;
        for calls_left in (0..self.pace.calls).rev() {
            let called = timeout(self.pace.call, client.export(request.clone())).await;
            let called = called.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
            match called {
                Ok(response) => {
                    let partly = response.into_inner().partial_success.unwrap_or_default();
                    let rejected = u64::try_from(partly.rejected_spans).unwrap_or(0).min(count);
                    counts.spans_exported.add(count - rejected);
                    counts.spans_dropped.add(rejected);
                    return Ok(partly.error_message);
                }
                Err(status) => {
                    let retry_after = retry_after(&status);
                    if calls_left == 0 || !(retry_after.is_some() || is_passing(status.code())) {
                        counts.spans_dropped.add(count);
                        return Err(status);
                    }
                    let ours = wait.mul_f64(1.0 - uniform() / 2.0);
                    sleep(retry_after.unwrap_or_default().max(ours)).await;
                }
            }
            wait *= 2;
        }
        Ok(String::new())
    }

    fn request(&self, spans: Vec<Span>) -> ExportTraceServiceRequest {
        ExportTraceServiceRequest {
            resource_spans: vec![ResourceSpans {
                resource: Some(resource(&self.service_name, &self.agent)),
                scope_spans: vec![ScopeSpans {
                    scope: Some(scope()),
                    spans,
                    schema_url: String::new(),
                }],
                schema_url: String::new(),
            }],
        }
    }
}

/// Returns the retry delay that an overloaded collector requested, if any.
fn retry_after(status: &Status) -> Option<Duration> {
    let may = is_passing(status.code()) || status.code() == Code::ResourceExhausted;
    let info = status.get_details_retry_info().filter(|_| may)?;
    Some(info.retry_delay?.min(MAX_RETRY_AFTER))
}

/// Returns whether OTLP allows a span export that failed with `code` to be retried.
/// RESOURCE_EXHAUSTED is not listed, because it may be retried only if the collector also gives a
/// retry delay.
fn is_passing(code: Code) -> bool {
    matches!(
        code,
        Code::Cancelled
            | Code::DeadlineExceeded
            | Code::Aborted
            | Code::OutOfRange
            | Code::Unavailable
            | Code::DataLoss
    )
}
