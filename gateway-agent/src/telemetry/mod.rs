//! The access log, and traces: W3C trace context and spans for an OpenTelemetry collector.
//!
//! A request that is logged or traced has a [`RequestRecord`](request_record::RequestRecord). It
//! is filled in on the way and queued when the last byte of the response is sent, or when the
//! client is gone. The queue is bounded and the core's own; a full one loses the record and counts
//! it. A thread writes the log and a task exports the spans; both poll the queues.
//!
//! | file | what |
//! |---|---|
//! | `context` | `traceparent` and `tracestate`, strictly |
//! | `ids` | random ids |
//! | `record` | the fields of a record |
//! | `request_record` | the record of a running request |
//! | `recorded_body` | a response's body, counted and timed |
//! | `setup` | the settings in force, and each core's copy |
//! | `outputs` | starts and stops writers as configured |
//! | `failure_limit` | limits how many failures are logged |
//! | `errors` | counts the agent's own errors by reason |
//! | `line`, `writer` | the access log |
//! | `otlp`, `spans`, `export` | the collector |

pub(crate) mod context;
pub(crate) mod counts;
pub(crate) mod export;
pub(crate) mod failure_limit;
mod ids;
mod line;
mod otlp;
pub(crate) mod outputs;
pub(crate) mod record;
pub(crate) mod recorded_body;
pub(crate) mod request_record;
pub(crate) mod setup;
mod spans;
mod writer;
