//! Tests outlier ejection, which compares each endpoint with the other endpoints of its backend.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use agent_core::clock;
use fleet_rules::endpoints::ejection::EjectionReason::{
    self, FailsMoreOften, FailuresInARow, RefusesMoreOften,
};
use http::StatusCode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

use super::{
    GET,
    endpoints::{Same, ask, fleet, url},
    rig::{Rig, Scripted, local},
};

/// Starts an endpoint that calls `status` with each request's sequence number and text, and
/// responds with the result.
pub(super) async fn endpoint(
    status: impl Fn(usize, &str) -> u16 + Send + Sync + 'static,
) -> String {
    let listener = TcpListener::bind(local()).await.expect("a port");
    let address = listener.local_addr().expect("an address");
    let shared = Arc::new((status, AtomicUsize::new(0)));
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let shared = shared.clone();
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                let (status, count) = &*shared;
                while let Ok(read @ 1..) = stream.read(&mut buffer).await {
                    let request = String::from_utf8_lossy(&buffer[..read]);
                    let status = status(count.fetch_add(1, SeqCst), &request);
                    let answer = format!("HTTP/1.1 {status} x\r\ncontent-length: 2\r\n\r\nok");
                    if stream.write_all(answer.as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    format!("http://{address}")
}

async fn good() -> String {
    endpoint(|_, _| 200).await
}

/// Starts an agent with a paused clock, so that a busy test machine cannot make an endpoint look
/// slow.
async fn rig(endpoints: &[String], settings: &str) -> Rig {
    let rig = Rig::with_held_clock(&fleet(endpoints, settings));
    // If the clock stood at the start of a second, all successes would seem to follow the last fault.
    rig.advance(Duration::from_millis(5)).await;
    rig
}

/// Returns the ejected endpoints, each with the reason for its ejection.
pub(super) fn ejected(rig: &Rig) -> Vec<(String, EjectionReason)> {
    rig.collect();
    let addresses = &rig.backend("r").shared.addresses;
    let targets = addresses.targets();
    let now = clock::instant();
    let out = targets
        .iter()
        .filter(|t| addresses.ejected_for(t, now).is_some());
    out.map(|t| (t.endpoint.to_string(), t.ejection_reason()))
        .collect()
}

#[tokio::test]
async fn an_endpoint_that_refuses_while_its_siblings_serve_is_ejected() {
    for status in [503, 429] {
        let bad = endpoint(move |_, _| status).await;
        let rig = rig(&[bad.clone(), good().await, good().await], "").await;
        let served = ask(&rig, 800).await;
        assert_eq!(ejected(&rig), [(bad, RefusesMoreOften)], "{status}");
        assert!(served >= 790, "{status}: {served}");
    }
}

#[tokio::test]
async fn an_endpoint_that_is_added_while_it_answers_503_costs_few_requests() {
    let mut endpoints = vec![good().await, good().await];
    let rig = rig(&endpoints, "").await;
    assert_eq!(ask(&rig, 10).await, 10);
    endpoints.push(endpoint(|_, _| 503).await);
    rig.configure(&fleet(&endpoints, ""));
    let served = ask(&rig, 500).await;
    assert!(served >= 494, "{served}");
}

#[tokio::test]
async fn one_of_five_that_fails_a_third_is_ejected() {
    let mut endpoints = vec![endpoint(|nth, _| if nth % 3 == 0 { 500 } else { 200 }).await];
    for _ in 0..4 {
        endpoints.push(good().await);
    }
    let rig = rig(&endpoints, "retry: {}").await;
    let served = ask(&rig, 1500).await;
    assert_eq!(ejected(&rig), [(endpoints.remove(0), FailsMoreOften)]);
    assert!(served >= 1485, "{served}");
}

#[tokio::test]
async fn one_bad_url_and_one_caller_s_429s_eject_nobody() {
    for (status, settings) in [(500, ""), (429, ""), (429, "affinity: header:user-agent")] {
        let status = move |_, request: &str| {
            if request.contains("/greedy") {
                status
            } else {
                200
            }
        };
        let endpoints = [endpoint(status).await, endpoint(status).await];
        let rig = rig(&endpoints, settings).await;
        let mut client = rig.client().await;
        for nth in 0..600 {
            let user = match nth % 3 {
                0 => "greedy".to_owned(),
                _ => format!("user{nth}"),
            };
            let request = format!("GET /{user} HTTP/1.1\r\nhost: a\r\nuser-agent: {user}\r\n\r\n");
            client.write(&request).await;
            client.until("\r\n\r\nok").await;
            assert_eq!(ejected(&rig), [], "{settings}");
        }
    }
}

#[tokio::test]
async fn with_affinity_an_endpoint_that_refuses_many_callers_is_ejected() {
    let endpoints = [endpoint(|_, _| 503).await, good().await];
    let rig = rig(&endpoints, "affinity: header:user-agent").await;
    let mut client = rig.client().await;
    for user in 0..300 {
        let request = format!("GET / HTTP/1.1\r\nhost: a\r\nuser-agent: {user}\r\n\r\n");
        client.write(&request).await;
        client.until("\r\n\r\nok").await;
        rig.collect();
    }
    assert_eq!(ejected(&rig), [(endpoints[0].clone(), RefusesMoreOften)]);
}

#[tokio::test]
async fn an_ejection_ends_when_the_siblings_fail_too_unless_a_file_asks_for_it() {
    for (settings, stays) in [("", false), ("ejection: {consecutive_failures: 3}", true)] {
        let overloaded = Arc::new(AtomicBool::new(false));
        let refuses = overloaded.clone();
        let sibling = endpoint(move |_, _| if refuses.load(SeqCst) { 503 } else { 200 }).await;
        let bad = endpoint(|_, _| 500).await;
        let rig = rig(&[bad.clone(), sibling], settings).await;
        ask(&rig, 600).await;
        assert_eq!(ejected(&rig), [(bad, FailuresInARow)]);
        overloaded.store(true, SeqCst);
        // Requests are counted by the second, and this one is full of successes.
        rig.advance(Duration::from_secs(1)).await;
        // Check after each request, because the returned endpoint can earn a new ejection.
        let mut has_ended = false;
        // A dozen requests are enough, unless they are spread over several seconds.
        for _ in 0..60 {
            ask(&rig, 1).await;
            has_ended |= ejected(&rig).is_empty();
        }
        assert_eq!(has_ended, !stays, "{settings}");
    }
}

#[tokio::test]
async fn an_endpoint_whose_callers_all_leave_gets_few_requests() {
    let silent = Scripted::start().await;
    let good = Same::start(StatusCode::OK).await;
    let rig = rig(&[format!("http://{}", silent.address), url(&good)], "").await;
    let mut abandoned = 0;
    for _ in 0..200 {
        let mut client = TcpStream::connect(rig.address).await.expect("it listens");
        // Close with a reset, which the agent notices immediately.
        client.set_zero_linger().expect("a socket");
        client.write_all(GET.as_bytes()).await.expect("it is open");
        let upstream = tokio::select! {
            _ = client.read_u8() => continue,
            upstream = silent.accept() => upstream,
        };
        drop(client);
        rig.while_time_passes(rig.in_flight(0)).await;
        drop(upstream);
        abandoned += 1;
    }
    assert!(abandoned < 30, "{abandoned}");
    assert_eq!(ejected(&rig), []);
}
