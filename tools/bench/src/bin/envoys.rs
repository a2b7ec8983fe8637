//! Measures the CPU that the control plane needs for load reports from Envoys. Each simulated Envoy
//! has its own connection and sends messages of realistic size.
//!
//! `cargo build --profile dist && cargo run --profile dist -p bench --bin envoys`

use std::time::Duration;

use anyhow::Context;
use bench::usage::{counter, cpu_time, resident};
use bytes::{BufMut, Bytes};
use clap::Parser;
use e2e::{ControlPlane, FleetFile, get};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use rampmeter_api::envoy::{
    ClusterStats, LoadStatsRequest, LoadStatsResponse, Node, STREAM_LOAD_STATS,
    UpstreamLocalityStats,
};
use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_stream::wrappers::ReceiverStream;
use tower::ServiceExt;

/// The size in bytes of the `node` message of Envoy 1.40. Its list of extensions accounts for
/// nearly all of that.
const NODE_BYTES: usize = 61_000;

const POPS: usize = 10;
const WARM_UP: Duration = Duration::from_secs(5);
const MEASURED: Duration = Duration::from_secs(15);

/// The size of the prefix of each gRPC message, in bytes.
const PREFIX: usize = 5;

/// Measure the CPU that the control plane needs for load reports from Envoys.
#[derive(Parser)]
struct Options {
    /// The number of simulated Envoys
    #[arg(long, default_value_t = 200)]
    envoys: usize,
    /// The number of services, each with two regions; each Envoy reports 100 requests/s to each
    /// service
    #[arg(long, default_value_t = 10)]
    services: usize,
}

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let Options { envoys, services } = Options::parse();
    let nowhere = ([127, 0, 0, 1], 9).into();
    let add = |file: FleetFile, nth| {
        file.service(&format!("s{nth}"), &[("east", nowhere), ("west", nowhere)])
    };
    let file = (0..services).fold(FleetFile::new(POPS, &["east", "west"]), add);
    let dir = tempfile::tempdir()?;
    file.write(&dir.path().join("fleet.yaml"))?;
    let plane = ControlPlane::start(&dir.path().join("fleet.yaml"), "memory").await?;
    sleep(Duration::from_secs(1)).await;
    let mut streams = JoinSet::new();
    for nth in 0..envoys {
        streams.spawn(report(plane.url(), nth, services));
        sleep(Duration::from_millis(3)).await;
    }
    let sample = async || {
        let reports = counter(
            &get(plane.http, "/metrics").await?.body,
            "rampmeter_control_reports_total",
        );
        anyhow::Ok((cpu_time(plane.process.id())?, reports))
    };
    sleep(WARM_UP).await;
    let before = sample().await?;
    sleep(MEASURED).await;
    let after = sample().await?;
    if let Some(ended) = streams.try_join_next() {
        ended?.context("a stream has ended")?;
    }
    let reports = (after.1 - before.1) / MEASURED.as_secs_f64();
    println!(
        "{envoys} Envoys, {services} services: {reports:.0} reports/s, {:.1} MB/s, {:.1} % of a core, {} MiB",
        reports * NODE_BYTES as f64 / 1e6,
        100.0 * (after.0 - before.0).div_duration_f64(MEASURED),
        resident(plane.process.id())? >> 20
    );
    Ok(())
}

/// Simulates one Envoy, which sends load reports at the interval that the control plane requests.
async fn report(url: String, nth: usize, services: usize) -> anyhow::Result<()> {
    let node = Node {
        id: format!("envoy-{nth}"),
        cluster: format!("pop{}", nth % POPS),
        ..Default::default()
    };
    let mut node = node.encode_to_vec();
    prost::encoding::bytes::encode(9, &vec![0; NODE_BYTES], &mut node);
    let mut request = LoadStatsRequest {
        node: node.into(),
        ..Default::default()
    };

    let (up, frames) = mpsc::channel(1);
    up.send(framed(&request)).await?;
    let call = http::Request::post(STREAM_LOAD_STATS).header("content-type", "application/grpc");
    let call = call.body(tonic::body::Body::new(StreamBody::new(
        ReceiverStream::new(frames),
    )))?;
    let channel = tonic::transport::Endpoint::from_shared(url)?
        .connect()
        .await?;
    let mut down = channel.oneshot(call).await?.into_body();
    let mut interval = Duration::MAX;
    let mut last = Instant::now();
    loop {
        tokio::select! {
            frame = down.frame() => {
                let data = frame.context("it ended")??.into_data().map_err(|end| anyhow::anyhow!("{end:?}"))?;
                interval = LoadStatsResponse::decode(&data[PREFIX..])?.load_reporting_interval.unwrap_or_default().try_into()?;
            }
            () = sleep(interval) => {
                let covered = std::mem::replace(&mut last, Instant::now()).elapsed();
                request.cluster_stats = (0..services).flat_map(|service| clusters(service, covered)).collect();
                up.send(framed(&request)).await?;
            }
        }
    }
}

fn clusters(service: usize, covered: Duration) -> [ClusterStats; 2] {
    let mut locality = UpstreamLocalityStats {
        total_issued_requests: covered.as_millis() as u64 / 10,
        ..Default::default()
    };
    locality.total_successful_requests = locality.total_issued_requests;
    [("east", vec![locality]), ("west", Vec::new())].map(|(region, localities)| ClusterStats {
        cluster_name: format!("s{service}-{region}"),
        upstream_locality_stats: localities,
        load_report_interval: covered.try_into().ok(),
        ..Default::default()
    })
}

fn framed(message: &impl Message) -> Result<Frame<Bytes>, !> {
    let mut bytes = vec![0];
    bytes.put_u32(message.encoded_len() as u32);
    bytes.extend(message.encode_to_vec());
    Ok(Frame::data(bytes.into()))
}
