//! Tests of per-request telemetry: the access log, exported spans, and the trace context that
//! backends receive.

mod causes;
mod context;
mod ends;
mod log;
mod moved;
mod spans;

use fleet_config::{AccessLog, Tracing};

use crate::telemetry::{
    export::{PACE, Schedule},
    outputs::Outputs,
    setup::Telemetry,
};

/// Returns outputs with much shorter batch intervals and timeouts than in production.
fn outputs(telemetry: &Telemetry) -> Outputs {
    let ms = std::time::Duration::from_millis;
    Outputs::new(telemetry, "a1").with_pace(Schedule {
        poll_every: ms(2),
        batch: ms(10),
        call: ms(200),
        backoff: ms(1),
        ..PACE
    })
}

fn tracing(collector: std::net::SocketAddr, sample: f64) -> Tracing {
    Tracing {
        otlp_endpoint: format!("http://{collector}"),
        sample,
        service_name: "edge".to_owned(),
    }
}

fn to_file(file: &std::path::Path, sample: f64) -> AccessLog {
    AccessLog {
        file: Some(file.to_owned()),
        sample,
    }
}
