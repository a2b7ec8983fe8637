//! Sends interim responses over HTTP/2 (RFC 9110 §15.2): 100 Continue, and early hints from a
//! backend. hyper's server cannot send them, so this module writes them between two of hyper's
//! frames.
//!
//! hyper does not expose a request's stream ID. The ID is inferred, because requests arrive in the
//! order in which their streams were opened. If h2 itself rejects a stream, streams and requests no
//! longer match up, and the connection sends no more interim responses.

use std::{
    cell::RefCell,
    collections::VecDeque,
    rc::Rc,
    task::{Context, Waker},
};

use http::{HeaderMap, StatusCode};

use crate::serve::frame_limit::{END_HEADERS, Frame, HEADERS, SETTINGS};

/// The maximum number of HTTP/2 streams that are tracked between being opened and hyper delivering
/// their request. If there are more, the connection stops sending interim (1xx) responses.
const MAX_OPENED: usize = 1024;

/// The maximum size in bytes of all interim responses for one request, which is the size of one
/// frame (RFC 9113 §4.2).
const MAX_BYTES: usize = 16 << 10;

/// The identifier of SETTINGS_HEADER_TABLE_SIZE, and the setting's default value.
const TABLE_SIZE: [u8; 2] = [0, 1];
const DEFAULT_TABLE_SIZE: u32 = 4096;

/// The pending interim (1xx) responses of one HTTP/2 connection.
#[derive(Debug, Default)]
pub(crate) struct Interim {
    opened: RefCell<OpenedStreams>,
    unanswered: RefCell<Vec<Said>>,
    /// The waker of the connection's task, which writes the frames.
    writer: RefCell<Option<Waker>>,
}

/// The IDs of the HTTP/2 streams whose requests hyper has not delivered yet, oldest first. hyper
/// does not expose stream IDs, so each delivered request is matched to the oldest ID here.
#[derive(Debug)]
struct OpenedStreams {
    streams: VecDeque<u32>,
    last: u32,
    table_size: u32,
    /// Whether interim responses are disabled on this connection. This happens if stream IDs can no
    /// longer be matched to requests, or if the client may have reduced the size of its HPACK
    /// header table.
    lost: bool,
}

/// The interim (1xx) responses queued for one HTTP/2 stream that has not had its final response
/// yet.
#[derive(Debug)]
struct Said {
    stream: u32,
    /// The encoded frames that have not been written yet.
    frames: Vec<u8>,
    /// The total size of this stream's interim responses so far, in bytes.
    bytes: usize,
}

impl Default for OpenedStreams {
    fn default() -> Self {
        Self {
            streams: VecDeque::new(),
            last: 0,
            table_size: DEFAULT_TABLE_SIZE,
            lost: false,
        }
    }
}

impl OpenedStreams {
    fn open(&mut self, stream: u32) {
        self.last = stream;
        self.lost |= self.streams.len() == MAX_OPENED;
        if !self.lost {
            self.streams.push_back(stream);
        }
    }

    /// Disables interim (1xx) responses on this connection if the client's `settings` shrink the
    /// HPACK header table. After such a change, the next header block must announce the new table
    /// size, and the header blocks of interim responses do not do that.
    fn set(&mut self, settings: &[u8]) {
        for &[a, b, c, d, e, f] in settings.as_chunks().0 {
            if [a, b] == TABLE_SIZE {
                let size = u32::from_be_bytes([c, d, e, f]);
                self.lost |= size < std::mem::replace(&mut self.table_size, size);
            }
        }
    }
}

impl Interim {
    /// Inspects a frame from the client for new streams and changed settings. `payload` starts with
    /// the part of the frame's payload received so far.
    pub(crate) fn note(&self, frame: Frame, payload: &[u8]) {
        let mut opened = self.opened.borrow_mut();
        match frame.kind {
            // A HEADERS frame on an existing stream carries trailers, not a new request.
            HEADERS if frame.stream > opened.last => opened.open(frame.stream),
            SETTINGS => match payload.get(..frame.length as usize) {
                Some(settings) => opened.set(settings),
                None => opened.lost = true,
            },
            _ => {}
        }
    }

    /// Returns the stream ID of the request that hyper has just delivered, if it is known.
    pub(crate) fn next_request(&self) -> Option<u32> {
        self.opened.borrow_mut().streams.pop_front()
    }

    /// Appends the encoded interim (1xx) responses that are waiting to be sent to `frames`, the
    /// output buffer. Must be called only when hyper is not in the middle of writing a frame.
    pub(crate) fn add_to(&self, frames: &mut Vec<u8>, cx: &Context<'_>) {
        let mut unanswered = self.unanswered.borrow_mut();
        if unanswered.is_empty() {
            return;
        }
        match &mut *self.writer.borrow_mut() {
            Some(writer) => writer.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
        let opened = self.opened.borrow();
        if opened.streams.is_empty() && !opened.lost {
            for said in &mut *unanswered {
                frames.append(&mut said.frames);
            }
        }
    }
}

/// A guard that allows interim (1xx) responses to be sent for an HTTP/2 request. It is dropped when
/// the final response is ready, because no interim response may follow that.
#[derive(Debug)]
pub(crate) struct Unanswered {
    interim: Rc<Interim>,
    stream: u32,
}

impl Unanswered {
    /// Registers a stream that has not had its final response yet.
    pub(crate) fn new(interim: &Rc<Interim>, stream: u32) -> Self {
        interim.unanswered.borrow_mut().push(Said {
            stream,
            frames: Vec::new(),
            bytes: 0,
        });
        Self {
            interim: interim.clone(),
            stream,
        }
    }

    /// Returns a sender of interim responses for this request. The sender works until the final
    /// response is ready.
    pub(crate) fn voice(&self) -> Voice {
        Voice {
            interim: self.interim.clone(),
            stream: self.stream,
        }
    }
}

impl Drop for Unanswered {
    fn drop(&mut self) {
        let mut unanswered = self.interim.unanswered.borrow_mut();
        unanswered.retain(|said| said.stream != self.stream);
    }
}

/// A handle for sending interim responses, such as 100 Continue or 103 Early Hints, to the client
/// of one HTTP/2 request.
#[derive(Debug)]
pub(crate) struct Voice {
    interim: Rc<Interim>,
    stream: u32,
}

impl Voice {
    /// Queues an interim response. The response is dropped if the final response has begun or the
    /// size limit is reached.
    pub(crate) fn say(&self, status: StatusCode, fields: &HeaderMap) {
        let mut unanswered = self.interim.unanswered.borrow_mut();
        let said = unanswered
            .iter_mut()
            .find(|said| said.stream == self.stream);
        let Some(said) = said else {
            return;
        };
        let block = block(status, fields);
        said.bytes += block.len();
        if said.bytes > MAX_BYTES {
            return;
        }
        let length = (block.len() as u32).to_be_bytes();
        said.frames.extend_from_slice(&length[1..]);
        said.frames.extend_from_slice(&[HEADERS, END_HEADERS]);
        said.frames.extend_from_slice(&self.stream.to_be_bytes());
        said.frames.extend(block);
        if let Some(writer) = &*self.interim.writer.borrow() {
            writer.wake_by_ref();
        }
    }
}

/// Encodes an interim (1xx) response as an HPACK header block. Nothing is added to the connection's
/// HPACK table (RFC 7541 §6.2.2), because h2's encoder shares that table and would not know about
/// the new entries.
fn block(status: StatusCode, fields: &HeaderMap) -> Vec<u8> {
    // 8 is the index of `:status` in HPACK's static table.
    let mut block = vec![8];
    text(&mut block, status.as_str().as_bytes());
    for (name, value) in fields {
        block.push(0);
        text(&mut block, name.as_str().as_bytes());
        text(&mut block, value.as_bytes());
    }
    block
}

/// Appends an HPACK string literal: the length as an integer with a 7-bit prefix, followed by the
/// bytes (RFC 7541 §5.1, §5.2).
fn text(into: &mut Vec<u8>, text: &[u8]) {
    const MOST: usize = 127;
    into.push(text.len().min(MOST) as u8);
    if let Some(mut rest) = text.len().checked_sub(MOST) {
        while rest > MOST {
            into.push((rest % 128) as u8 | 128);
            rest /= 128;
        }
        into.push(rest as u8);
    }
    into.extend_from_slice(text);
}
