//! Tests how operators are informed of requests that agents reroute or reject on their own.

use rampmeter_api::v1::{self, connect_request::Message as Up};
use tokio_stream::StreamExt;

use crate::{
    harness::{EAST, FLEET, Replica, hello, soon},
    replicas::pair_of,
    steering::normal,
};

/// Connects an agent that reports having moved 100 requests away from us-east because it is slow.
async fn moving(replica: &Replica, name: &str, pop: &str) -> impl Sized + use<> {
    let mut wire = v1::DiversionReport {
        backend: EAST.to_owned(),
        moved: 100,
        ..Default::default()
    };
    wire.set_reason(v1::DiversionReason::Slow);
    let mut report = v1::DiversionsReport::default();
    report.diversions.push(wire);
    let report = v1::ConnectRequest {
        diversions: Some(report),
        ..Default::default()
    };
    let messages = [Up::Hello(hello(name, pop)).into(), report];
    let messages = tokio_stream::iter(messages).chain(tokio_stream::pending());
    let mut client = v1::agent_service_client::AgentServiceClient::new(replica.channel().await);
    client
        .connect(messages)
        .await
        .expect("it is let in")
        .into_inner()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_replica_says_who_moves_how_many_requests_and_why() {
    const SENTENCE: &str = "2 agents at fra1 and iad1 move 20 requests/s away from pay/us-east: \
                            the backend's latency from there is far above its baseline.";
    let pair = pair_of(FLEET).await;
    let agents = [
        pair.one.agent("f1", "fra1").await,
        pair.two.agent("i1", "iad1").await,
    ];
    let _wanting = agents.each_ref().map(|a| a.wants("pay", normal(100.0)));
    for replica in [&pair.one, &pair.two] {
        soon("all is planned for the east", async || {
            let summary = replica.service("pay").await.summary;
            summary
                .contains("go to their preferred region")
                .then_some(())
        })
        .await;
    }

    let _moving = (
        moving(&pair.one, "f2", "fra1").await,
        moving(&pair.two, "i2", "iad1").await,
    );

    for replica in [&pair.one, &pair.two] {
        let service = soon("both agents are named", async || {
            let service = replica.service("pay").await;
            service.summary.ends_with(SENTENCE).then_some(service)
        })
        .await;
        for text in [service.summary, service.plan.expect("a plan").summary] {
            assert!(
                text.contains("planned for their preferred region"),
                "{text}"
            );
        }
        let summary = replica.explained(EAST).await.summary;
        assert!(summary.contains(SENTENCE), "{summary}");
        let summary = replica.explained("pay/us-west").await.summary;
        assert!(!summary.contains("agents at"), "{summary}");
    }
}
