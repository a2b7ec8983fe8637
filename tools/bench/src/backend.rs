//! The backend of the side-by-side benchmark. The backend must never be the bottleneck, so it reads
//! only a request's path and the end of its headers, and writes prepared responses.

use std::{borrow::Cow, io, sync::Arc};

use memchr::memmem;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    task::JoinSet,
};

/// A path whose response body is 1 KiB.
pub const SMALL: &str = "/lab/small";

/// A path whose response body is 100 KiB.
pub const LARGE: &str = "/lab/large";

/// A path whose response body echoes the request line and headers as they arrived.
pub const ECHO: &str = "/lab/echo";

/// The size of the buffer for request headers, in bytes. No gateway in the benchmark sends more.
const MAX_HEADER: usize = 16 * 1024;

struct Answers {
    small: Vec<u8>,
    large: Vec<u8>,
}

/// Serves on `ports` free ports until the process is killed, and prints the addresses as
/// `listening on ADDRESS ADDRESS...`.
///
/// # Errors
/// Fails if no port is free or accepting a connection fails.
pub async fn run(ports: u16) -> io::Result<()> {
    let answers = Arc::new(Answers {
        small: answer(&[b'x'; 1024]),
        large: answer(&[b'x'; 100 * 1024]),
    });
    let mut servers = JoinSet::new();
    let mut addresses = Vec::new();
    for _ in 0..ports {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        addresses.push(listener.local_addr()?.to_string());
        servers.spawn(accept(listener, answers.clone()));
    }
    println!("listening on {}", addresses.join(" "));
    servers.join_next().await.transpose()?.unwrap_or(Ok(()))
}

async fn accept(listener: TcpListener, answers: Arc<Answers>) -> io::Result<()> {
    loop {
        let (stream, _) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let answers = answers.clone();
        // Ignore connection errors, because the load generator reports them.
        tokio::spawn(async move { serve(stream, &answers).await.ok() });
    }
}

impl Answers {
    fn to(&self, header: &[u8]) -> Cow<'_, [u8]> {
        let target = header.iter().position(|byte| *byte == b' ').unwrap_or(0) + 1;
        let asks_for = |path: &str| header[target..].starts_with(path.as_bytes());
        if asks_for(LARGE) {
            Cow::Borrowed(&self.large)
        } else if asks_for(ECHO) {
            Cow::Owned(answer(header))
        } else {
            Cow::Borrowed(&self.small)
        }
    }
}

fn answer(body: &[u8]) -> Vec<u8> {
    let length = body.len();
    let header = format!(
        "HTTP/1.1 200 OK\r\nserver: lab\r\ndate: Thu, 01 Jan 2026 00:00:00 GMT\r\n\
         content-type: application/octet-stream\r\ncontent-length: {length}\r\n\r\n"
    );
    [header.as_bytes(), body].concat()
}

async fn serve(mut stream: TcpStream, answers: &Answers) -> io::Result<()> {
    let mut buffer = vec![0; MAX_HEADER];
    let mut filled = 0;
    loop {
        let read = stream.read(&mut buffer[filled..]).await?;
        if read == 0 {
            // The client closed the connection, or the request headers do not fit in the buffer.
            return Ok(());
        }
        filled += read;
        while let Some(end) = header_end(&buffer[..filled]) {
            stream.write_all(&answers.to(&buffer[..end])).await?;
            buffer.copy_within(end..filled, 0);
            filled -= end;
        }
    }
}

/// Returns the length of the first header section in `bytes`, including the final empty line, or
/// `None` if the section is incomplete.
pub fn header_end(bytes: &[u8]) -> Option<usize> {
    memmem::find(bytes, b"\r\n\r\n").map(|at| at + 4)
}
