//! Lets the modelled clients and endpoints speak HTTP/1.1, for gateways that run real code.
//! Only uploads have a body. A request header identifies the simulated request, and a response header
//! identifies the region.

use std::{io, rc::Rc, time::Duration};

use http::{Request, StatusCode};
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    time::sleep,
};

use super::{
    backends::{Backends, Reply},
    callers::Answer,
    process::Watch,
};
use crate::scenario::{Instance, SERVICE, calls::Call, failover::ROLE_PATH};

const CALL: &str = "x-call";
const REGION: &str = "x-region";

/// The maximum number of headers to parse. No gateway sends this many.
const FIELDS: usize = 32;

/// An upload's body consists of `PIECES` copies of `PIECE`, which the client sends at even intervals.
const PIECE: [u8; 4096] = [b'x'; 4096];
const PIECES: u32 = 20;

/// Builds the HTTP request for `call`.
pub(crate) fn request(call: &Call) -> http::Result<Request<()>> {
    Request::builder()
        .method(&call.kind.method)
        .uri(call.path())
        .header("host", SERVICE)
        .header(CALL, call.number)
        .header("x-user-id", call.user)
        .header("x-priority", call.priority)
        .body(())
}

/// Classifies a response by its status and headers. `field` looks up a header by name.
pub(crate) fn answer<'a>(status: u16, field: impl Fn(&str) -> Option<&'a [u8]>) -> Answer {
    match field(REGION).and_then(number) {
        Some(region) => Answer::From { region, status },
        None if status == StatusCode::SERVICE_UNAVAILABLE => Answer::Refused,
        None => Answer::Broken,
    }
}

/// Sends a request on `stream`. Returns the result, and whether the connection stays open.
pub(crate) async fn exchange(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    call: &Call,
) -> anyhow::Result<(Answer, bool)> {
    let request = request(call)?;
    let mut text = format!("{} {} HTTP/1.1\r\n", request.method(), request.uri());
    for (name, value) in request.headers() {
        text.extend([name.as_str(), ": ", value.to_str()?, "\r\n"]);
    }
    let pieces = if call.upload > 0.0 { PIECES } else { 0 };
    if pieces > 0 {
        text.push_str(&format!(
            "content-length: {}\r\n",
            PIECE.len() * pieces as usize
        ));
    }
    text.push_str("\r\n");
    stream.write_all(text.as_bytes()).await?;
    for _ in 0..pieces {
        sleep(Duration::from_secs_f64(call.upload) / pieces).await;
        // A gateway that has rejected the request may close the connection, after its response.
        if stream.write_all(&PIECE).await.is_err() {
            break;
        }
    }
    let mut read = Vec::with_capacity(1024);
    loop {
        read_more(stream, &mut read).await?;
        let mut fields = [httparse::EMPTY_HEADER; FIELDS];
        let mut response = httparse::Response::new(&mut fields);
        let httparse::Status::Complete(head) = response.parse(&read)? else {
            continue;
        };
        let field = |name: &str| find(response.headers, name);
        let length = field("content-length").and_then(number);
        if read.len() >= head + length.unwrap_or(0) {
            let is_open = length.is_some() && field("connection") != Some(b"close");
            return Ok((answer(response.code.unwrap_or(0), field), is_open));
        }
    }
}

/// Serves the requests on one connection to an endpoint, until either side closes the connection.
/// `observe` is called when a client's request has been sent on it.
pub(crate) async fn serve(
    backends: Rc<Backends>,
    instance: Instance,
    stream: impl AsyncRead + AsyncWrite + Unpin,
    observe: impl Fn(&Call),
) -> io::Result<()> {
    let [stopped, crashed] = backends.watch(instance);
    tokio::select! {
        biased;
        () = crashed.happened() => Ok(()),
        served = serve_requests(&backends, instance, stream, stopped, observe) => served,
    }
}

/// Does the work of [`serve`]. Once the endpoint has `stopped`, the connection closes after the current request.
async fn serve_requests(
    backends: &Rc<Backends>,
    instance: Instance,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    stopped: Watch,
    observe: impl Fn(&Call),
) -> io::Result<()> {
    let mut read = Vec::with_capacity(512);
    loop {
        read.clear();
        tokio::select! {
            biased;
            begun = read_more(&mut stream, &mut read) => begun?,
            () = stopped.happened() => return Ok(()),
        }
        let call = read_request(&mut stream, &mut read).await?;
        let region = instance.region;
        let mut is_stream = backends.stage.scenario.streams && call.is_some();
        if is_stream {
            stream.write_all(stream_head(region).as_bytes()).await?;
        }
        let call = call.and_then(|call| backends.stage.calls.get(call));
        call.into_iter().for_each(&observe);
        let reply = match call {
            Some(call) if call.watches_until().is_some() => tokio::select! {
                biased;
                reply = backends.ask(call, instance) => reply.unwrap_or(Reply::Reset),
                () = stopped.happened() => Reply::Reset,
                closed = send_messages(backends, instance, &mut stream, &mut is_stream) => return closed,
            },
            Some(call) => tokio::select! {
                biased;
                reply = backends.ask(call, instance) => reply.unwrap_or(Reply::Reset),
                // Gateways do not pipeline requests, so a completed read means that the connection
                // has closed.
                closed = read_more(&mut stream, &mut read) => return closed,
            },
            // A request without a call number is a role check or a health check.
            None if read.split(|byte| *byte == b' ').nth(1) == Some(ROLE_PATH.as_bytes()) => {
                let has_role = backends.stage.scenario.claims_role(region, backends.now());
                Reply::Status(if has_role { 200 } else { 503 }, 0)
            }
            None if backends.is_dead(instance, backends.now()) => Reply::Status(503, 0),
            None => Reply::Status(200, 0),
        };
        if reply == Reply::Stalled {
            if !is_stream {
                let start =
                    format!("HTTP/1.1 200 \r\n{REGION}: {region}\r\ncontent-length: 2\r\n\r\no");
                stream.write_all(start.as_bytes()).await?;
            }
            return read_more(&mut stream, &mut read).await;
        }
        let Reply::Status(status, retry_after) = reply else {
            return Ok(());
        };
        if is_stream {
            // After the headers, a server can report an error only by closing the connection.
            if status != 200 {
                return Ok(());
            }
            stream.write_all(b"2\r\nok\r\n0\r\n\r\n").await?;
            continue;
        }
        let retry_after = match retry_after {
            0 => String::new(),
            seconds => format!("retry-after: {seconds}\r\n"),
        };
        let text = format!(
            "HTTP/1.1 {status} \r\n{retry_after}{REGION}: {region}\r\ncontent-length: 2\r\n\r\nok"
        );
        stream.write_all(text.as_bytes()).await?;
    }
}

fn stream_head(region: usize) -> String {
    format!("HTTP/1.1 200 \r\n{REGION}: {region}\r\ntransfer-encoding: chunked\r\n\r\n")
}

/// Sends a watcher two messages per second while the endpoint works, until the connection closes. The
/// headers go with the first message, unless the stream `has_begun`.
async fn send_messages(
    backends: &Backends,
    instance: Instance,
    stream: &mut (impl AsyncWrite + Unpin),
    has_begun: &mut bool,
) -> io::Result<()> {
    loop {
        sleep(Duration::from_millis(500)).await;
        if backends.is_dead(instance, backends.now()) {
            continue;
        }
        if !std::mem::replace(has_begun, true) {
            stream
                .write_all(stream_head(instance.region).as_bytes())
                .await?;
        }
        stream.write_all(b"2\r\nok\r\n").await?;
    }
}

/// Reads the rest of the request that begins in `read`, and returns the call number from its `x-call`
/// header, if there is one.
async fn read_request(
    stream: &mut (impl AsyncRead + Unpin),
    read: &mut Vec<u8>,
) -> io::Result<Option<usize>> {
    loop {
        let mut fields = [httparse::EMPTY_HEADER; FIELDS];
        let mut request = httparse::Request::new(&mut fields);
        if let httparse::Status::Complete(head) = request.parse(read).map_err(io::Error::other)? {
            let field = |name| find(request.headers, name).and_then(number);
            if read.len() >= head + field("content-length").unwrap_or(0) {
                return Ok(field(CALL));
            }
        }
        read_more(stream, read).await?;
    }
}

async fn read_more(stream: &mut (impl AsyncRead + Unpin), read: &mut Vec<u8>) -> io::Result<()> {
    match stream.read_buf(read).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

fn find<'a>(fields: &[httparse::Header<'a>], name: &str) -> Option<&'a [u8]> {
    let field = fields.iter().find(|f| f.name.eq_ignore_ascii_case(name));
    field.map(|field| field.value)
}

fn number(bytes: &[u8]) -> Option<usize> {
    str::from_utf8(bytes).ok()?.parse().ok()
}
