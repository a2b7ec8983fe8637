//! Tests how requests are balanced over a backend's endpoints, and when an endpoint is skipped.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use agent_core::admit::counts::recorder::Tally;
use http::StatusCode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpListener,
};

use super::{
    GET, OK,
    rig::{Rig, Scripted, within},
};

/// A test endpoint that responds to every request with the same status.
pub(super) struct Same {
    pub(super) address: SocketAddr,
    requests: Arc<AtomicUsize>,
}

impl Same {
    pub(super) async fn start(status: StatusCode) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let requests = Arc::new(AtomicUsize::new(0));
        let count = requests.clone();
        let answer = format!("HTTP/1.1 {status}\r\ncontent-length: 2\r\n\r\nok");
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = listener.accept().await {
                let count = count.clone();
                let answer = answer.clone();
                tokio::spawn(async move {
                    let mut buffer = [0; 4096];
                    while stream.read(&mut buffer).await.is_ok_and(|read| read > 0) {
                        count.fetch_add(1, SeqCst);
                        if stream.write_all(answer.as_bytes()).await.is_err() {
                            return;
                        }
                    }
                });
            }
        });
        Self { address, requests }
    }

    pub(super) fn requests(&self) -> usize {
        self.requests.load(SeqCst)
    }
}

pub(super) fn fleet(endpoints: &[String], settings: &str) -> String {
    format!(
        "pops: {{p: {{region_order: [r]}}}}\nservices:\n  s:\n    routes: [{{path_prefix: /}}]\n    \
         backends: {{r: {{endpoints: {endpoints:?}}}}}\n    {settings}"
    )
}

pub(super) fn url(endpoint: &Same) -> String {
    format!("http://{}", endpoint.address)
}

/// Sends requests sequentially on one connection, and returns the number of 200 responses.
pub(super) async fn ask(rig: &Rig, requests: usize) -> usize {
    let mut client = rig.client().await;
    let mut good = 0;
    for _ in 0..requests {
        client.write(GET).await;
        let head = client.head().await;
        good += usize::from(head.starts_with("http/1.1 200"));
        let end = if head.contains("x-rampmeter") {
            "}\n"
        } else {
            "ok"
        };
        client.until(end).await;
        rig.collect();
    }
    good
}

#[tokio::test]
async fn an_endpoint_that_fails_five_times_in_a_row_is_left_out() {
    let bad = Same::start(StatusCode::INTERNAL_SERVER_ERROR).await;
    let good = Same::start(StatusCode::OK).await;
    let rig = Rig::start(&fleet(&[url(&bad), url(&good)], ""));
    let answered = ask(&rig, 600).await;
    assert_eq!(bad.requests(), 5);
    assert_eq!((answered, good.requests()), (595, 595));
    assert_eq!(rig.count("r", Tally::Http5xx), 5);
}

#[tokio::test]
async fn a_backend_whose_endpoints_all_fail_is_left_to_its_breaker() {
    let bad = Same::start(StatusCode::INTERNAL_SERVER_ERROR).await;
    let worse = Same::start(StatusCode::BAD_GATEWAY).await;
    let rig = Rig::start(&fleet(&[url(&bad), url(&worse)], ""));
    assert_eq!(ask(&rig, 100).await, 0);
    assert_eq!(bad.requests() + worse.requests(), 100, "all were asked");
    let alone = Rig::start(&fleet(&[url(&bad)], ""));
    assert_eq!(ask(&alone, 20).await, 0);
    assert_eq!(alone.count("r", Tally::Http5xx), 20);
}

#[tokio::test]
async fn one_client_keeps_to_one_endpoint_where_that_is_wanted() {
    for affinity in ["client_address", "header:user-agent"] {
        let endpoints = [
            Same::start(StatusCode::OK).await,
            Same::start(StatusCode::OK).await,
        ];
        let urls = endpoints.each_ref().map(url);
        let rig = Rig::start(&fleet(&urls, &format!("affinity: {affinity}")));
        let ask = "GET / HTTP/1.1\r\nhost: a\r\nuser-agent: me\r\n\r\n";
        for _ in 0..20 {
            let mut client = rig.client().await;
            client.write(ask).await;
            client.until("ok").await;
        }
        let mut asked = endpoints.each_ref().map(Same::requests);
        asked.sort_unstable();
        assert_eq!(asked, [0, 20], "{affinity}");
    }
}

#[tokio::test]
async fn zero_failures_in_a_row_eject_nobody() {
    let settings = "ejection: {consecutive_failures: 0}";
    for status in [StatusCode::SERVICE_UNAVAILABLE, StatusCode::BAD_GATEWAY] {
        let bad = Same::start(status).await;
        let good = Same::start(StatusCode::OK).await;
        let rig = Rig::start(&fleet(&[url(&bad), url(&good)], settings));
        while bad.requests() < 12 {
            ask(&rig, 10).await;
            assert_eq!(super::siblings::ejected(&rig), [], "{status}");
        }
    }
}

#[tokio::test]
async fn an_endpoint_that_comes_back_gets_requests_again() {
    let bad = Same::start(StatusCode::INTERNAL_SERVER_ERROR).await;
    let good = Same::start(StatusCode::OK).await;
    let settings = "ejection: {base_ejection_time: 1s}";
    let rig = Rig::start(&fleet(&[url(&bad), url(&good)], settings));
    // Sends requests until the bad endpoint has failed `count` times, and returns a time just
    // before the last failure.
    let failure = async |count| loop {
        let before = std::time::Instant::now();
        ask(&rig, 1).await;
        if bad.requests() == count {
            return before;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    };
    // The ejection's end is stored in whole milliseconds, so it may be up to 1 ms early.
    let ejection = Duration::from_millis(999);
    let fifth = within(failure(5)).await;
    let sixth = within(failure(6)).await;
    assert!(fifth.elapsed() >= ejection, "it was left out");
    within(failure(7)).await;
    assert!(sixth.elapsed() >= ejection, "the first failure was enough");
}

#[tokio::test]
async fn a_slow_endpoint_gets_clearly_fewer_requests() {
    let slow = Scripted::start().await;
    let quick = Same::start(StatusCode::OK).await;
    let urls = [format!("http://{}", slow.address), url(&quick)];
    let rig = Rig::with_held_clock(&fleet(&urls, ""));
    // The clock advances only here, so a busy test machine cannot make the fast endpoint look slow
    // too.
    let answer_slowly = async {
        let mut upstream = slow.accept().await;
        loop {
            upstream.head().await;
            let delay = tokio::time::sleep(Duration::from_millis(150));
            rig.while_time_passes(delay).await;
            upstream.write(OK).await;
        }
    };
    tokio::select! {
        good = ask(&rig, 100) => assert_eq!(good, 100),
        () = answer_slowly => unreachable!("it answers for ever"),
    }
    assert!(quick.requests() >= 80, "{}", quick.requests());
}

#[tokio::test]
async fn a_name_is_served_by_whichever_of_its_addresses_listens() {
    // `localhost` has two addresses on most hosts; only one of them listens here.
    let good = Same::start(StatusCode::OK).await;
    let url = format!("http://localhost:{}", good.address.port());
    let rig = Rig::start(&fleet(&[url], ""));
    rig.resolved("r").await;
    assert_eq!(ask(&rig, 50).await, 50);
    assert_eq!(rig.count("r", Tally::Connect), 0);
}

#[tokio::test]
async fn a_failed_connection_has_its_name_looked_up_before_its_turn() {
    let good = Same::start(StatusCode::OK).await;
    let url = format!("http://localhost:{}", good.address.port());
    let started = std::time::Instant::now();
    let rig = Rig::start(&fleet(&[url], ""));
    rig.resolved("r").await;
    // Keep the port bound, so that no other process can listen on it.
    let old = tokio::net::TcpSocket::new_v4().expect("a socket");
    old.bind(super::rig::local()).expect("a port");
    let old = old.local_addr().map(|address| (address, old));
    let (old, _socket) = old.expect("an address");
    let addresses = &rig.backend("r").shared.addresses;
    let name = addresses.targets()[0].endpoint.clone();
    addresses.resolved(&name, vec![old], started);
    within(async {
        while ask(&rig, 1).await == 0 {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    })
    .await;
    assert!(started.elapsed() < Duration::from_secs(10), "its turn");
}

#[tokio::test]
async fn a_black_holed_endpoint_costs_few_requests() {
    // With a full backlog, the listener neither accepts nor refuses connections.
    let hole = tokio::net::TcpSocket::new_v4().expect("a socket");
    hole.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let hole = hole.listen(1).expect("it listens");
    let address = hole.local_addr().expect("an address");
    let mut fill = Vec::new();
    while let Ok(Ok(stream)) = tokio::time::timeout(
        Duration::from_millis(200),
        tokio::net::TcpStream::connect(address),
    )
    .await
    {
        fill.push(stream);
    }
    let good = Same::start(StatusCode::OK).await;
    let settings = "timeouts: {connect: 50ms}\n    retry: {}";
    let rig = Rig::start(&fleet(&[format!("http://{address}"), url(&good)], settings));
    assert_eq!(ask(&rig, 600).await, 600, "nobody noticed");
    assert_eq!(rig.count("r", Tally::Retry), 5);
    assert_eq!(rig.count("r", Tally::Connect), 0, "the other one had them");
}
