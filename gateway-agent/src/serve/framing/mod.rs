//! Finds the start and end of each request on an HTTP/1 connection. It sits between the socket
//! and hyper, which only gets complete and unambiguous headers. Bytes after an `Upgrade` wait
//! until it is answered (CVE-2026-2833).

mod chunks;
mod codings;
mod head;
mod target;

use fleet_config::HostLimits;

pub(crate) use codings::CHUNKED;

use crate::request::validate::Invalid;
use chunks::Chunks;
use head::{Head, Payload, Whole};

/// Bodies up to this size are received before their request is passed on.
pub(crate) const SMALL_BODY: u64 = 64 << 10;

/// The state of a connection's input.
#[derive(Debug)]
pub(crate) struct Framing {
    at: At,
    /// Requests that were passed on.
    requests: u64,
    /// The current request has an `Upgrade`.
    upgrade: bool,
}

#[derive(Debug)]
enum At {
    Head(Head),
    /// In a small body that is received with its header.
    Small(Whole, u64),
    Body(u64),
    Chunks(Chunks),
    /// After a request with an `Upgrade`.
    Asked,
    /// Another protocol, or one that needs no checks.
    Open,
    /// After a malformed body.
    Broken,
}

/// What to do with received bytes.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// So many may pass.
    Pass(usize),
    /// So many are replaced by these.
    Replace(usize, Vec<u8>),
    /// Wait for more bytes, or for an answer.
    Wait,
    /// Refuse the request and read nothing after it.
    Refuse(Invalid),
    /// The body is malformed: end the connection.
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

    /// Whether no more checks are needed.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.at, At::Open)
    }

    /// Whether it is receiving a small body with its header.
    pub(crate) fn in_small_body(&self) -> bool {
        matches!(self.at, At::Small(..))
    }

    /// Whether a body is incomplete.
    pub(crate) fn in_body(&self) -> bool {
        matches!(self.at, At::Body(_) | At::Chunks(_))
    }

    /// Whether a header is incomplete.
    pub(crate) fn in_head(&self) -> bool {
        matches!(&self.at, At::Head(head) if head.has_begun())
    }

    /// Whether a request with an `Upgrade` and a body was passed on. Nothing after it can be
    /// trusted (CVE-2026-58055).
    pub(crate) fn asked_with_body(&self) -> bool {
        self.upgrade && self.in_body()
    }

    /// The protocol was switched.
    pub(crate) fn switch(&mut self) {
        self.at = At::Open;
    }

    /// Decides about `bytes`, which start with those that had to wait. `answered`: number of
    /// fully answered requests.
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

    /// A request with a small body is passed on when the body is complete, so that slow senders
    /// do not use a backend's slot.
    fn begin_with(&mut self, head: Whole, bytes: &[u8]) -> Next {
        match head.payload {
            Payload::Length(length @ 1..=SMALL_BODY) if !head.expect => {
                self.at = At::Small(head, length);
                // The body may have come with the head.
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
        self.at = match self.upgrade {
            true => At::Asked,
            false => At::Head(Head::default()),
        };
    }
}

#[cfg(test)]
mod tests;
