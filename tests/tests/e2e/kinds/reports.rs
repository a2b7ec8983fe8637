//! Tests how the control plane handles invalid load reports, which a real Envoy would not send.

use bytes::{BufMut, Bytes};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Frame;
use prost::Message;
use rampmeter_api::envoy::{
    ClusterStats, LoadStatsRequest, Node, STREAM_LOAD_STATS, UpstreamLocalityStats,
};
use tokio_stream::StreamExt;
use tonic::{Code, Status};
use tower::ServiceExt;

use super::site::{EAST, Site};

fn first() -> Vec<u8> {
    let mut node = Node::default();
    let mut request = LoadStatsRequest::default();
    node.cluster = "pop0".to_owned();
    request.node = node.encode_to_vec().into();
    request.encode_to_vec()
}

/// Sends `messages` on a load report stream, and returns the status with which the control plane
/// closes the stream.
async fn send(site: &Site, messages: Vec<Vec<u8>>) -> Status {
    let mut all = Vec::new();
    for message in messages {
        all.put_u8(0);
        all.put_u32(message.len() as u32);
        all.extend(message);
    }
    let all = tokio_stream::once(Ok::<_, !>(Frame::data(Bytes::from(all))));
    let body = StreamBody::new(all.chain(tokio_stream::pending()));
    let request = http::Request::post(STREAM_LOAD_STATS).header("content-type", "application/grpc");
    let channel = tonic::transport::Endpoint::from_shared(site.control_plane.url())
        .unwrap()
        .connect()
        .await
        .unwrap();
    let answer = channel
        .oneshot(request.body(tonic::body::Body::new(body)).unwrap())
        .await
        .unwrap();
    let answer = answer.into_body().collect().await.unwrap();
    Status::from_header_map(answer.trailers().unwrap()).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_oversized_and_flooding_reports_end_their_stream_and_are_counted() {
    let site = Site::start(|file| file).await;
    for (result, code, rest) in [
        ("malformed", Code::InvalidArgument, vec![vec![0xff; 40]]),
        ("oversized", Code::OutOfRange, vec![vec![0; (1 << 20) + 1]]),
        ("flooding", Code::ResourceExhausted, vec![Vec::new(); 5000]),
    ] {
        let status = send(&site, [vec![first()], rest].concat()).await;
        assert_eq!(
            (status.code(), site.messages("envoy", result).await),
            (code, 1),
            "{status}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn counts_and_times_that_cannot_be_true_are_cut_and_a_silent_stream_ends() {
    let site = Site::start(|file| file).await;
    let report = |seconds, nanos| {
        let mut locality = UpstreamLocalityStats::default();
        let mut cluster = ClusterStats::default();
        let mut request = LoadStatsRequest::default();
        (
            locality.total_successful_requests,
            locality.total_issued_requests,
            locality.total_requests_in_progress,
        ) = (u64::MAX, u64::MAX, u64::MAX);
        cluster.cluster_name = "payments-east".to_owned();
        cluster.total_dropped_requests = u64::MAX;
        cluster.upstream_locality_stats = vec![locality; 100];
        cluster.load_report_interval = Some(prost_types::Duration { seconds, nanos });
        request.cluster_stats = vec![cluster; 10];
        request.encode_to_vec()
    };
    let status = send(
        &site,
        vec![
            first(),
            report(0, 0),
            report(-1, -1),
            report(i64::MAX, 0),
            report(2, 0),
        ],
    )
    .await;
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status}");
    site.says(&["explain", EAST], "CLOSED").await;
}
