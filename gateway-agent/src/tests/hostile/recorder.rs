//! A test backend that records every byte it receives, and responds to each complete request.

use std::{net::SocketAddr, sync::Arc};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
};

const ANSWER: &[u8] = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

/// The data received on one connection.
#[derive(Debug, Clone, Default)]
pub(super) struct Record {
    pub(super) bytes: Vec<u8>,
    /// The requests that were received completely.
    pub(super) whole: Vec<Received>,
    /// The offset in `bytes` at which the last complete request ends.
    end: usize,
}

/// A completely received request.
#[derive(Debug, Clone)]
pub(super) struct Received {
    pub(super) head: String,
    /// The request body, with any chunk framing removed.
    pub(super) content: Vec<u8>,
}

impl Record {
    /// Returns the number of requests received, counting a partial request as one.
    pub(super) fn requests(&self) -> usize {
        self.whole.len() + usize::from(self.end < self.bytes.len())
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.bytes).into_owned()
    }
}

/// A backend that records what it receives on each connection.
#[derive(Debug, Clone)]
pub(super) struct Recorder {
    pub(super) address: SocketAddr,
    records: Arc<Mutex<Vec<Record>>>,
}

impl Recorder {
    pub(super) async fn start() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let records = Arc::new(Mutex::new(Vec::new()));
        let all = records.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(record(stream, all.clone()));
            }
        });
        Self { address, records }
    }

    /// Returns the data received since the last call, with one record per connection. Later data on
    /// an open connection starts a new record.
    pub(super) fn take(&self) -> Vec<Record> {
        let mut records = self.records.lock();
        let taken: Vec<_> = records.iter_mut().map(std::mem::take).collect();
        taken.into_iter().filter(|r| !r.bytes.is_empty()).collect()
    }

    /// Returns the number of requests received since the last call.
    pub(super) fn requests(&self) -> usize {
        self.take().iter().map(Record::requests).sum()
    }
}

async fn record(mut stream: TcpStream, all: Arc<Mutex<Vec<Record>>>) {
    let index = {
        let mut all = all.lock();
        all.push(Record::default());
        all.len() - 1
    };
    let mut unread = Vec::new();
    let mut buffer = vec![0; 64 << 10];
    loop {
        let count = match stream.read(&mut buffer).await {
            Ok(0) | Err(_) => return,
            Ok(count) => count,
        };
        unread.extend_from_slice(&buffer[..count]);
        all.lock()[index].bytes.extend_from_slice(&buffer[..count]);
        while let Some((request, length)) = whole(&unread) {
            unread.drain(..length);
            {
                let record = &mut all.lock()[index];
                record.end = record.bytes.len() - unread.len();
                record.whole.push(request);
            }
            if stream.write_all(ANSWER).await.is_err() {
                return;
            }
        }
    }
}

/// Parses the request at the start of `bytes` according to RFC 9112. Returns the request and its
/// length, or `None` if it is incomplete.
fn whole(bytes: &[u8]) -> Option<(Received, usize)> {
    let (head, mut rest) = bytes.split_at(find(bytes, b"\r\n\r\n")? + 4);
    let head = String::from_utf8_lossy(head).into_owned();
    let text = head.to_ascii_lowercase();
    let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name));
    let content = match field("transfer-encoding:") {
        Some(_) => chunks(&mut rest)?,
        None => {
            let length = field("content-length:").unwrap_or("0").trim();
            rest.split_off(..length.parse().expect("a length"))?
                .to_vec()
        }
    };
    Some((Received { head, content }, bytes.len() - rest.len()))
}

/// Consumes a chunked body and its trailers from `rest`, and returns the decoded content.
fn chunks(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let mut content = Vec::new();
    loop {
        let size = usize::from_str_radix(&line(rest)?, 16).expect("a chunk's size");
        if size == 0 {
            while !line(rest)?.is_empty() {}
            return Some(content);
        }
        content.extend(rest.split_off(..size)?);
        assert_eq!(line(rest)?, "", "a chunk ends where its size says");
    }
}

/// Consumes one line from `rest`, and returns it without the line ending.
fn line(rest: &mut &[u8]) -> Option<String> {
    let length = find(rest, b"\r\n")?;
    let line = rest.split_off(..length + 2)?;
    Some(String::from_utf8_lossy(&line[..length]).into_owned())
}

fn find(bytes: &[u8], what: &[u8]) -> Option<usize> {
    bytes.windows(what.len()).position(|window| window == what)
}
