//! Writes the access log, propagates W3C trace context, and exports spans to an OpenTelemetry
//! collector.
//!
//! A request that is logged or traced has a [`RequestRecord`](request_record::RequestRecord). The
//! record is filled in as the request proceeds, and is queued when the last byte of the response
//! has been sent or the client has disconnected. Each core has its own bounded queues. If a queue
//! is full, the record is dropped and counted, so that telemetry never delays a request. The log
//! writer and the span exporter poll the queues in the background.
//!
//! | Module | Purpose |
//! |---|---|
//! | `context` | parses and writes `traceparent` and `tracestate` |
//! | `record` | defines the data recorded about a request |
//! | `request_record` | fills in the record while a request is in progress |
//! | `setup` | holds the active settings, and each core's copy of them |
//! | `outputs` | starts and stops the log writer and the span exporter |
//! | `failure_limit` | limits the rate at which failures are logged |
//! | `counts` | counts written and lost records, and the agent's own errors |
//! | `line`, `writer` | format and write the access log |
//! | `spans`, `export` | build spans and send them to the collector |

pub(crate) mod context;
pub(crate) mod counts;
pub(crate) mod export;
pub(crate) mod failure_limit;
mod line;
pub(crate) mod outputs;
pub(crate) mod record;
pub(crate) mod request_record;
pub(crate) mod setup;
mod spans;
mod writer;
