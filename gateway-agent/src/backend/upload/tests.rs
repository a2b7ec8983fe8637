use super::*;
use http_body_util::BodyExt;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use tokio::io::AsyncWriteExt;

fn arriving(request: http::Request<Incoming>) -> ClientBody {
    ClientBody::new(request.into_body(), http::Version::HTTP_11)
}

#[tokio::test(start_paused = true)]
async fn a_body_may_pause_for_as_long_as_its_kind_of_request_may() {
    const IDLE: Duration = Duration::from_secs(300);
    const PACE: BodyPace = BodyPace {
        idle: IDLE,
        trickle: None,
    };
    let (mut client, server) = tokio::io::duplex(1024);
    let head = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9\r\n\r\nhalf";
    client.write_all(head).await.expect("it is open");
    let started = Instant::now();
    let service = service_fn(async |request: http::Request<Incoming>| {
        let upload = Upload::new(arriving(request), None, PACE);
        let stalled = upload.collect().await.expect_err("it never ends");
        assert_eq!(stalled, UploadFault::Stalled);
        Err::<http::Response<String>, _>(stalled)
    });
    let served = http1::Builder::new().serve_connection(TokioIo::new(server), service);
    served.await.expect_err("it stalled");
    assert_eq!(started.elapsed(), IDLE);
}

#[tokio::test(start_paused = true)]
async fn a_byte_now_and_then_is_no_progress() {
    const IDLE: Duration = Duration::from_secs(30);
    const PACE: BodyPace = BodyPace {
        idle: IDLE,
        trickle: Some(IDLE),
    };
    let (mut client, server) = tokio::io::duplex(1024);
    let head = b"POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 9000\r\n\r\n";
    client.write_all(head).await.expect("it is open");
    let started = Instant::now();
    let service = service_fn(async |request: http::Request<Incoming>| {
        let upload = Upload::new(arriving(request), None, PACE);
        let stalled = upload.collect().await.expect_err("it takes too long");
        assert_eq!(stalled, UploadFault::Stalled);
        Err::<http::Response<String>, _>(stalled)
    });
    let trickle = async {
        // Send at the slowest allowed rate at first, and then below it.
        for _ in 0..3 {
            tokio::time::sleep(IDLE - Duration::from_secs(1)).await;
            client
                .write_all(&[b'x'; LEAST_PROGRESS])
                .await
                .expect("open");
        }
        loop {
            tokio::time::sleep(Duration::from_secs(10)).await;
            client.write_all(b"x").await.expect("it is open");
        }
    };
    let served = http1::Builder::new().serve_connection(TokioIo::new(server), service);
    tokio::select! {
        served = served => served.expect_err("it stalled"),
        () = trickle => unreachable!("it goes on for ever"),
    };
    assert_eq!(started.elapsed().as_secs(), 3 * 29 + IDLE.as_secs());
}
