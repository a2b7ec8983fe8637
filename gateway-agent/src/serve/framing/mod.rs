//! Finds the start and end of each request on an HTTP/1 connection.
//!
//! This module sits between the socket and hyper, so that hyper receives only complete and
//! unambiguous headers. Bytes that follow an `Upgrade` request are held back until its response has
//! been sent (CVE-2026-2833).

mod chunks;
mod codings;
mod head;
mod target;

use fleet_config::HostLimits;

pub(crate) use codings::CHUNKED;

use crate::request::validate::Invalid;
use chunks::Chunks;
use head::{Head, Payload, Whole};

/// The size limit for a "small" request body, in bytes. A request with such a body is passed to
/// hyper only once the whole body has arrived, so that a slow sender does not occupy a concurrency
/// slot at the backend.
pub(crate) const SMALL_BODY: u64 = 64 << 10;

/// The parser state for the input of one HTTP/1 connection.
#[derive(Debug)]
pub(crate) struct Framing {
    at: At,
    /// The number of requests passed to hyper so far.
    requests: u64,
    /// Whether the current request has an `Upgrade` header.
    upgrade: bool,
}

#[derive(Debug)]
enum At {
    Head(Head),
    /// Buffering a small body of the given length, which is passed on together with its headers.
    Small(Whole, u64),
    Body(u64),
    Chunks(Chunks),
    /// Holding back further input until the response to an `Upgrade` request has been sent, because
    /// only then is it known whether that input is still HTTP.
    Asked,
    /// The connection has switched protocols, so its bytes pass without checks.
    Open,
    /// The input was malformed, and nothing more is accepted.
    Broken,
}

/// The HTTP/1 parser's decision on what to do with the bytes received from a client.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// Pass this many bytes to hyper unchanged.
    Pass(usize),
    /// Consume this many bytes, and pass the given replacement to hyper instead.
    Replace(usize, Vec<u8>),
    /// Wait for more input, or for the response to an `Upgrade` request.
    Wait,
    /// Reject the request, and read nothing after it.
    Refuse(Invalid),
    /// Close the connection, because the request body is malformed.
    End,
}

impl Framing {
    pub(crate) fn new() -> Self {
        Self {
            at: At::Head(Head::default()),
            requests: 0,
            upgrade: false,
        }
    }

    /// Returns whether the connection has switched protocols, so that its input needs no more
    /// checks.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.at, At::Open)
    }

    /// Returns whether a request's headers are complete, but are being withheld from hyper until
    /// the request's small body has fully arrived.
    pub(crate) fn in_small_body(&self) -> bool {
        matches!(self.at, At::Small(..))
    }

    /// Returns whether a request body is partly received.
    pub(crate) fn in_body(&self) -> bool {
        matches!(self.at, At::Body(_) | At::Chunks(_))
    }

    /// Returns whether a request's headers are partly received.
    pub(crate) fn in_head(&self) -> bool {
        matches!(&self.at, At::Head(head) if head.has_begun())
    }

    /// Returns whether the current request has both an `Upgrade` header and a body. The connection
    /// must be closed after such a request, because the agent and the client may disagree about
    /// where its body ends (CVE-2026-58055).
    pub(crate) fn asked_with_body(&self) -> bool {
        self.upgrade && self.in_body()
    }

    /// Stops checking the input, because the connection has switched to another protocol.
    pub(crate) fn switch(&mut self) {
        self.at = At::Open;
    }

    /// Parses `bytes` from the client and decides whether to pass them to hyper, wait or reject
    /// them. `bytes` must start with any bytes that an earlier call left unconsumed. `answered` is
    /// the number of requests on this connection whose response is complete.
    pub(crate) fn next(&mut self, bytes: &[u8], answered: u64, limits: &HostLimits) -> Next {
        match &mut self.at {
            At::Open => Next::Pass(bytes.len()),
            At::Broken => Next::End,
            At::Asked if answered < self.requests => Next::Wait,
            At::Asked => {
                self.upgrade = false;
                self.at = At::Head(Head::default());
                self.next(bytes, answered, limits)
            }
            At::Head(head) => match head.read(bytes, limits) {
                Ok(Some(whole)) => self.begin_with(whole, bytes),
                Ok(None) => Next::Wait,
                Err(unfit) => {
                    self.at = At::Broken;
                    Next::Refuse(unfit)
                }
            },
            At::Small(..) => self.await_small_body(bytes),
            At::Body(left) => {
                let here = (*left).min(bytes.len() as u64);
                *left -= here;
                if *left == 0 {
                    self.end();
                }
                Next::Pass(here as usize)
            }
            At::Chunks(chunks) => match chunks.read(bytes) {
                Ok((read, ended)) => {
                    if ended {
                        self.end();
                    }
                    Next::Pass(read)
                }
                Err(chunks::Broken) => {
                    self.at = At::Broken;
                    Next::End
                }
            },
        }
    }

    /// Starts a request whose headers are complete. A request with a small body is held back until
    /// the body is complete too, so that a slow sender does not occupy a concurrency slot at the
    /// backend.
    fn begin_with(&mut self, head: Whole, bytes: &[u8]) -> Next {
        match head.payload {
            Payload::Length(length @ 1..=SMALL_BODY) if !head.expect => {
                self.at = At::Small(head, length);
                // Check right away whether the body is complete, because it may have arrived in the
                // same read as the headers.
                self.await_small_body(bytes)
            }
            _ => self.begin(head),
        }
    }

    fn await_small_body(&mut self, bytes: &[u8]) -> Next {
        match std::mem::replace(&mut self.at, At::Broken) {
            At::Small(head, length) if bytes.len() as u64 >= head.size as u64 + length => {
                self.begin(head)
            }
            other => {
                self.at = other;
                Next::Wait
            }
        }
    }

    fn begin(&mut self, head: Whole) -> Next {
        self.requests += 1;
        self.upgrade = head.upgrade;
        match head.payload {
            Payload::Length(0) => self.end(),
            Payload::Length(length) => self.at = At::Body(length),
            Payload::Chunked => self.at = At::Chunks(Chunks::new()),
        }
        match head.instead {
            Some(instead) => Next::Replace(head.size, instead),
            None => Next::Pass(head.size),
        }
    }

    fn end(&mut self) {
        self.at = if self.upgrade {
            At::Asked
        } else {
            At::Head(Head::default())
        };
    }
}

#[cfg(test)]
mod tests;
