//! Tests of bodies and `Content-Length` with peers that do not follow the specification strictly.

use http::{Request, StatusCode};
use http_body_util::BodyExt;

use super::{
    OK,
    http2::{self, Sent, full, with_trailers},
    rig::{Rig, Scripted, within},
};

/// Sends `request` over HTTP/2, reads its body at the backend up to `end`, and returns the headers
/// that the backend received.
async fn passed(request: Request<Sent>, end: &str) -> String {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "");
    let mut client = http2::client(rig.address).await;
    let answered = tokio::spawn(client.send_request(request));
    let mut upstream = backend.accept().await;
    let head = upstream.head().await;
    upstream.until(end).await;
    upstream.write(OK).await;
    within(answered)
        .await
        .expect("no panic")
        .expect("an answer");
    head
}

#[tokio::test]
async fn the_body_of_a_get_reaches_its_backend_whatever_its_framing() {
    for method in ["GET", "HEAD", "OPTIONS", "DELETE"] {
        let request = |body| {
            let request = Request::builder().method(method).uri("http://a/_search");
            request.body(body).expect("a request")
        };
        // Adding trailers stops hyper from sending a `Content-Length`.
        let head = passed(
            request(with_trailers("{1}", &[("x", "y")])),
            "3\r\n{1}\r\n0\r\n",
        )
        .await;
        assert!(head.contains("transfer-encoding: chunked\r\n"), "{head}");
        let head = passed(request(full("{1}")), "{1}").await;
        assert!(head.contains("content-length: 3\r\n"), "{head}");

        let backend = Scripted::start().await;
        let rig = Rig::in_front_of(backend.address, "");
        let mut client = rig.client().await;
        let chunks = "host: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\n{1}\r\n0\r\n\r\n";
        client
            .write(&format!("{method} / HTTP/1.1\r\n{chunks}"))
            .await;
        let mut upstream = backend.accept().await;
        let head = upstream.head().await;
        assert!(head.contains("transfer-encoding: chunked\r\n"), "{head}");
        upstream.until("3\r\n{1}\r\n0\r\n\r\n").await;
    }
}

#[tokio::test]
async fn a_post_without_a_body_says_so() {
    let post = Request::post("http://a/")
        .body(full(""))
        .expect("a request");
    let head = passed(post, "").await;
    assert!(head.contains("content-length: 0\r\n"), "{head}");
    let get = Request::get("http://a/").body(full("")).expect("a request");
    let head = passed(get, "").await;
    assert!(!head.contains("content-length"), "{head}");
}

#[tokio::test]
async fn a_length_that_should_not_be_there_or_is_there_twice_is_put_right() {
    for (answer, body, length) in [
        ("204 No Content\r\ncontent-length: 5", "", None),
        (
            "200 OK\r\ncontent-length: 2\r\ncontent-length: 2",
            "ok",
            Some("2"),
        ),
        ("200 OK\r\ncontent-length: 2, 2", "ok", Some("2")),
    ] {
        for method in ["GET", "HEAD"] {
            let backend = Scripted::start().await;
            let rig = Rig::in_front_of(backend.address, "");
            let body = if method == "HEAD" { "" } else { body };
            let mut client = http2::client(rig.address).await;
            let request = Request::builder().method(method).uri("http://a/");
            let request = request.body(full("")).expect("a request");
            let answered = tokio::spawn(client.send_request(request));
            let mut upstream = backend.accept().await;
            upstream.head().await;
            upstream
                .write(&format!("HTTP/1.1 {answer}\r\n\r\n{body}"))
                .await;
            let response = within(answered)
                .await
                .expect("no panic")
                .expect("an answer");
            let lengths: Vec<_> = response
                .headers()
                .get_all("content-length")
                .iter()
                .collect();
            assert_eq!(lengths, length.as_slice(), "{method} {answer}");
            let whole = within(response.into_body().collect())
                .await
                .expect("a whole body");
            assert_eq!(whole.to_bytes(), body);

            // Repeat the check with an HTTP/1.1 client.
            let (_rig, mut client, mut upstream) =
                Rig::with_request("", &format!("{method} / HTTP/1.1\r\nhost: a\r\n\r\n")).await;
            upstream
                .write(&format!("HTTP/1.1 {answer}\r\n\r\n{body}"))
                .await;
            let head = client.head().await;
            let lengths = head.matches("content-length").count();
            assert_eq!(lengths, length.iter().count(), "{method} {head}");
        }
    }
}

#[tokio::test]
async fn an_answer_of_ours_to_head_has_no_body_over_http_2() {
    let backend = Scripted::start().await;
    let rig = Rig::in_front_of(backend.address, "routes: [{path_prefix: /known}]");
    let mut client = http2::client(rig.address).await;
    let request = Request::head("http://a/unknown")
        .body(full(""))
        .expect("a request");
    let response = within(client.send_request(request))
        .await
        .expect("an answer");
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
    assert_ne!(response.headers()["content-length"], "0");
    let body = within(response.into_body().collect())
        .await
        .expect("no more");
    assert_eq!(body.to_bytes(), "");
}
