//! Measures the overhead of the tower layer, by calling a trivial client with and without it.

use std::{hint::black_box, task::Poll, time::Instant};

use agent_core::{
    config::configuration::ConfigSource,
    fleet::{control::Control, drive::Shared, local::Identity},
};
use criterion::{Criterion, criterion_group, criterion_main};
use fleet_rules::{AgentId, PopId};
use http::{Request, Response, Uri};
use rampmeter_tower::Fleet;
use tower::{Layer, Service, ServiceExt, service_fn};

const FLEET: &str = r#"
pops: {fra1: {region_order: [east, west]}}
services:
  pay:
    routes: [{path_prefix: /}]
    failover: {interchangeable: true} # The backend stores nothing.
    backends:
      east: {endpoints: ["http://10.0.0.1:8080", "http://10.0.0.2:8080", "http://10.0.0.3:8080"]}
      west: {endpoints: ["http://10.0.1.1:8080"]}
"#;

/// Responds after returning `Pending` once, as every real call does, so that the layer starts its
/// timer.
async fn answer(request: Request<String>) -> Result<Response<String>, !> {
    black_box(request);
    let mut is_first = true;
    std::future::poll_fn(|context| {
        if !std::mem::take(&mut is_first) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
    Ok(Response::default())
}

fn measure(criterion: &mut Criterion, name: &str, mut client: impl Service<Request<String>>) {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .build()
        .expect("a runtime");
    let mut calls = async |count| {
        let start = Instant::now();
        for _ in 0..count {
            let mut request = Request::new(String::new());
            *request.uri_mut() = Uri::from_static("http://payments/charges/7");
            assert!(black_box((&mut client).oneshot(request).await).is_ok());
        }
        start.elapsed()
    };
    criterion.bench_function(name, |bencher| {
        bencher.iter_custom(|count| runtime.block_on(calls(count)));
    });
}

fn layer(criterion: &mut Criterion) {
    let identity = Identity {
        agent: AgentId::new("bench").expect("a name"),
        pop: PopId::new("fra1").expect("a name"),
    };
    let mut control = Control::new(identity, 1);
    let config = fleet_config::model::Fleet::parse(FLEET, "bench").expect("a fleet");
    let now = control.clock.now();
    control
        .install(ConfigSource::File, 1, config, now)
        .expect("its POP is there");
    let fleet = Fleet::of(&Shared::new(control));
    measure(criterion, "call/bare", service_fn(answer));
    measure(
        criterion,
        "call/layer",
        fleet.layer("pay").layer(service_fn(answer)),
    );
}

criterion_group!(benches, layer);
criterion_main!(benches);
