//! Tests that an HTTP/2 backend connection that is open but unresponsive is replaced, without
//! cancelling requests that are merely quiet.

use std::time::Duration;

use super::{
    GET,
    hostile::raw_h2::{END_HEADERS, END_STREAM, HEADERS, RawH2, frame, literals},
    rig::{Rig, Scripted, Wire, within},
};

const POLL: &str = "GET /poll HTTP/1.1\r\nhost: a\r\n\r\n";

async fn ask(rig: &Rig, request: &str) -> Wire {
    let mut client = rig.client().await;
    client.write(request).await;
    client
}

async fn answer(upstream: &mut RawH2, stream: u32, client: &mut Wire) {
    let ok = literals(&[(":status", "200")]);
    let ok = frame(HEADERS, END_HEADERS | END_STREAM, stream, &ok);
    upstream.send(&ok).await;
    assert!(client.head().await.starts_with("http/1.1 200"));
}

/// Sends a request every 50 ms until the backend receives a new connection. If `patient` is true,
/// the clients stay connected.
async fn until_replaced(rig: &Rig, backend: &Scripted, patient: bool) {
    let asking = async {
        let mut waiting = Vec::new();
        loop {
            let client = ask(rig, GET).await;
            tokio::time::sleep(Duration::from_millis(50)).await;
            waiting.extend(patient.then_some(client));
        }
    };
    tokio::select! {
        _ = backend.accept() => {}
        () = asking => {}
    }
}

#[tokio::test]
async fn it_is_replaced_when_requests_are_overdue_or_abandoned_and_a_long_poll_goes_on() {
    for patient in [true, false] {
        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, "protocol: http2");
        let mut first = ask(&rig, GET).await;
        let mut upstream = RawH2::asked(backend.accept().await).await;
        answer(&mut upstream, 1, &mut first).await;
        let mut poll = ask(&rig, POLL).await;
        while upstream.frame().await.expect("a request").kind != HEADERS {}
        until_replaced(&rig, &backend, patient).await;
        answer(&mut upstream, 3, &mut poll).await;
    }
}

#[tokio::test]
async fn long_polls_that_wait_share_one_connection() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "protocol: http2");
    let mut polls = vec![ask(&rig, POLL).await];
    let mut upstream = RawH2::asked(backend.accept().await).await;
    // Keep going for longer than the one second after which the connection could count as
    // unresponsive.
    for _ in 0..6 {
        tokio::time::sleep(Duration::from_millis(250)).await;
        polls.push(ask(&rig, POLL).await);
        while within(upstream.frame()).await.expect("a request").kind != HEADERS {}
    }
}
