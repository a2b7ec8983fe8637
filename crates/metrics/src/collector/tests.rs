//! Tests the export against a collector that decodes it with OpenTelemetry's own types.

use std::assert_matches;
use std::time::Duration;

use opentelemetry_proto::tonic::{
    collector::metrics::v1::{
        ExportMetricsServiceRequest, ExportMetricsServiceResponse,
        metrics_service_server::{MetricsService, MetricsServiceServer},
    },
    common::v1::{KeyValue, any_value::Value},
    metrics::v1::{AggregationTemporality, Metric, metric::Data, number_data_point},
};
use tokio::{net::TcpListener, sync::mpsc};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::{Request, Response, Status, transport::Server};

use super::{Collector, Sender, otlp};
use crate::{Families, Histogram, Labels};

const PAGE: &str = r#"# HELP requests_total Requests, by "region".
# TYPE requests_total counter
requests_total{region="us-east",path="a\"b\\c"} 7
requests_total{region="us-west",path=""} 1
# HELP agents Connected agents.
# TYPE agents gauge
agents 3
# HELP took_seconds How long it took.
# TYPE took_seconds histogram
took_seconds_bucket{call="sync",le="0.1"} 4
took_seconds_bucket{call="sync",le="1"} 6
took_seconds_bucket{call="sync",le="+Inf"} 7
took_seconds_sum{call="sync"} 2.5
took_seconds_count{call="sync"} 7
took_seconds_bucket{call="commit",le="0.1"} 1
took_seconds_bucket{call="commit",le="1"} 1
took_seconds_bucket{call="commit",le="+Inf"} 1
took_seconds_sum{call="commit"} 0.05
took_seconds_count{call="commit"} 1
"#;

/// Returns the same metrics as [`PAGE`], as metric families.
fn families() -> Families {
    let mut all = Families::default();
    let requests = [
        (Labels::of(["us-east", "a\"b\\c"]), 7_u64),
        (Labels::of(["us-west"]).and(""), 1),
    ];
    all.counter("requests_total", "Requests, by \"region\".")
        .by(&["region", "path"], requests);
    all.gauge("agents", "Connected agents.").set(3_u32);
    let took = [
        (
            Labels::of(["sync"]),
            Histogram::of_micros([(100_000, 4), (1_000_000, 6)], 7, 2_500_000),
        ),
        (
            Labels::of(["commit"]),
            Histogram::of_micros([(100_000, 1), (1_000_000, 1)], 1, 50_000),
        ),
    ];
    all.histogram("took_seconds", "How long it took.")
        .by(&["call"], took);
    all
}

#[test]
fn prometheus_gets_the_metrics_as_text() {
    let mut all = families();
    all.gauge("unknown", "No value yet.");
    let empty = "# HELP unknown No value yet.\n# TYPE unknown gauge\n";
    assert_eq!(all.to_string(), PAGE.to_owned() + empty);
}

struct Receiving(mpsc::Sender<ExportMetricsServiceRequest>);

#[tonic::async_trait]
impl MetricsService for Receiving {
    async fn export(
        &self,
        request: Request<ExportMetricsServiceRequest>,
    ) -> Result<Response<ExportMetricsServiceResponse>, Status> {
        let sent = self.0.send(request.into_inner()).await;
        sent.map_err(|_| Status::internal("the test is over"))?;
        Ok(Response::new(ExportMetricsServiceResponse::default()))
    }
}

fn texts(attributes: &[KeyValue]) -> Vec<(&str, &str)> {
    let pairs = attributes.iter().filter_map(|attribute| {
        let value = attribute.value.as_ref()?.value.as_ref()?;
        match value {
            Value::StringValue(text) => Some((attribute.key.as_str(), text.as_str())),
            _ => None,
        }
    });
    pairs.collect()
}

#[tokio::test]
async fn a_collector_gets_the_page_again_and_again() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let address = listener.local_addr().expect("bound");
    let (sender, mut came) = mpsc::channel(1);
    let service = MetricsServiceServer::new(Receiving(sender));
    let server = Server::builder().add_service(service);
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let collector: Collector = format!("http://{address}").parse().expect("an address");
    let from = Sender {
        program: "gateway-agent",
        instance: "edge-1".to_owned(),
    };
    let every = Duration::from_millis(10);
    tokio::spawn(collector.send_every(every, from, families, std::future::pending()));
    came.recv().await.expect("the first");
    let again = came.recv().await.expect("the second");

    let of_one = &again.resource_metrics[0];
    let resource = of_one.resource.as_ref().expect("set");
    assert!(texts(&resource.attributes).contains(&("service.instance.id", "edge-1")));
    let [requests, agents, took] = &of_one.scope_metrics[0].metrics[..] else {
        panic!("{of_one:?}");
    };
    assert_eq!(requests.description, "Requests, by \"region\".");
    let Some(Data::Sum(sum)) = &requests.data else {
        panic!("{requests:?}");
    };
    assert!(sum.is_monotonic);
    let cumulative = AggregationTemporality::Cumulative;
    assert_eq!(sum.aggregation_temporality(), cumulative);
    let first = &sum.data_points[0];
    let value = number_data_point::Value::AsDouble(7.0);
    assert_eq!(first.value, Some(value));
    assert!(0 < first.start_time_unix_nano && first.start_time_unix_nano < first.time_unix_nano);
    let labels = [("region", "us-east"), ("path", "a\"b\\c")];
    assert_eq!(texts(&first.attributes), labels);
    assert_matches!(&agents.data, Some(Data::Gauge(gauge)) if gauge.data_points.len() == 1);

    assert_eq!(took.unit, "s");
    let Some(Data::Histogram(histogram)) = &took.data else {
        panic!("{took:?}");
    };
    let [sync, commit] = &histogram.data_points[..] else {
        panic!("{histogram:?}");
    };
    assert_eq!(texts(&sync.attributes), [("call", "sync")]);
    assert_eq!(sync.explicit_bounds, [0.1, 1.0]);
    assert_eq!(sync.bucket_counts, [4, 2, 1]);
    assert_eq!((sync.count, sync.sum), (7, Some(2.5)));
    assert_eq!(
        (commit.count, &commit.bucket_counts[..]),
        (1, &[1, 0, 0][..])
    );
}

#[test]
fn a_wrong_address_is_refused_with_a_right_one() {
    for wrong in ["", "127.0.0.1:4317", "https://a:4317", "http://"] {
        let error = wrong.parse::<Collector>().expect_err(wrong);
        assert!(error.contains("http://127.0.0.1:4317"), "{error}");
    }
}

#[test]
fn a_long_page_goes_in_parts_that_lack_nothing() {
    let parts = otlp::batches(&families(), (1, 2), 2);
    let points = |metric: &Metric| match &metric.data {
        Some(Data::Gauge(gauge)) => gauge.data_points.len(),
        Some(Data::Sum(sum)) => sum.data_points.len(),
        Some(Data::Histogram(histogram)) => histogram.data_points.len(),
        _ => 0,
    };
    let sizes = parts.iter().map(|part| {
        let of_each = part
            .iter()
            .map(|metric| (metric.name.as_str(), points(metric)));
        of_each.collect::<Vec<_>>()
    });
    let expected = [
        vec![("requests_total", 2)],
        vec![("agents", 1), ("took_seconds", 1)],
        vec![("took_seconds", 1)],
    ];
    assert_eq!(sizes.collect::<Vec<_>>(), expected);
}

#[tokio::test]
async fn a_program_that_stops_sends_its_last_metrics() {
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("bound"));
    let (sender, mut came) = mpsc::channel(2);
    let server = Server::builder().add_service(MetricsServiceServer::new(Receiving(sender)));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let collector: Collector = url.parse().expect("an address");
    let from = Sender {
        program: "gateway-agent",
        instance: "edge-1".to_owned(),
    };
    let after_the_first = async { drop(came.recv().await) };
    collector.send_until(from, families, after_the_first).await;
    came.try_recv().expect("the last");
}
