//! Tests of the data plane on real sockets, with scripted backends and clients that see every byte.

mod affinity_cookie;
mod answers;
mod backpressure;
mod beside;
mod bodies;
mod broken;
mod chain;
mod checks;
mod connections;
mod cors;
mod deadlines;
mod edge;
mod endpoint_limit;
mod endpoints;
mod failover;
mod fallback;
mod first_byte;
mod fresh;
mod grpc;
mod hanging;
#[path = "../hostile/mod.rs"]
mod hostile;
mod http2;
mod lifecycle;
mod naming;
mod other_endpoint;
mod outcomes;
mod passing;
mod path_headers;
mod pauses;
mod queue;
mod refusals;
mod renewal;
mod repeatable;
mod retries;
mod rig;
mod room;
mod routing;
mod shares;
mod sharing;
mod siblings;
mod silent;
mod standing;
mod steering;
mod stopped;
mod streams;
mod telemetry;
mod tied;
mod tls;
mod undone;
mod upgrades;
mod uploads;
mod upstream_tls;
mod waiting;
mod websocket;
mod writes;

/// A request without a body.
const GET: &str = "GET / HTTP/1.1\r\nhost: a.example\r\n\r\n";

/// A response that leaves its connection open.
const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
