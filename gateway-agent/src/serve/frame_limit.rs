//! Inspects the frames of an HTTP/2 connection, to stop floods of control frames and to notice truncated bodies.
//!
//! h2 responds to any number of pings, settings and resets, and responding costs the agent more
//! than sending them costs the client. Each connection therefore has a budget of points. Control
//! frames from the client cost points, the agent's response frames earn points, and a connection
//! that runs out is closed. Connections to HTTP/2 backends are limited in the same way, and there
//! the agent's requests earn the points.
//!
//! A peer legitimately replies to the agent's frames, for example with window updates. It does so
//! only when it reads a frame, which may be thousands of frames after the agent sent it. Points
//! earned while the budget is full are therefore not discarded. They go into a separate reserve
//! that can pay only for such replies.
//!
//! hyper treats RST_STREAM with NO_ERROR like END_STREAM. Servers may send such a reset after a
//! complete response (RFC 9113 §8.1), but proxies also send it in the middle of a body when their
//! own backend fails. So if a stream is reset before its end, this module changes the error code
//! before hyper sees it.

use std::{io, rc::Rc};

use tokio::time::Instant;

use crate::serve::interim::Interim;

/// The maximum number of points in an HTTP/2 connection's budget. Each control frame from the peer
/// costs points, which limits floods. This many points are enough for clients that start or cancel
/// many requests at once.
pub(crate) const MAX_POINTS: u32 = 4_000;

/// The points added every second to an HTTP/2 connection's budget, which pays for the control
/// frames that the peer sends.
pub(crate) const POINTS_PER_SECOND: u32 = 400;

/// The points that each response frame adds to the budget that pays for a client's HTTP/2 control
/// frames. This is more than the cost of an ordinary request but less than the cost of a stream
/// reset, so a client that keeps resetting streams runs out of points.
const POINTS_PER_ANSWER: u32 = 4;

/// The maximum number of HTTP/2 frames sent by the agent for which the peer's replies may still be
/// outstanding. It is the number of one-byte frames that fit in the initial flow-control window.
///
/// A peer replies to one frame with at most two window updates and a PING that measures bandwidth.
/// These replies take less from the connection's budget for control frames than sending the frame
/// added to it.
const MAX_UNREPLIED: u32 = 65_535;

/// The maximum number of points that a connection can save up beyond its normal budget for HTTP/2
/// control frames. Saved points pay only for the peer's delayed replies to the agent's frames, such
/// as window updates.
const MAX_SAVED: u32 = MAX_UNREPLIED * POINTS_PER_ANSWER;

/// The amount of work that an HTTP/2 connection may do before it must yield to the other
/// connections on its core. Work is measured in points, which each received frame costs. This
/// amount corresponds to about a millisecond of processing.
const POINTS_PER_TURN: u32 = 128;
const POINTS_OF_A_REQUEST: u32 = 14;
const HEADER_BYTES_PER_POINT: u32 = 64;

/// The size of an HTTP/2 frame header, in bytes.
const FRAME_HEADER: usize = 9;

/// The size in bytes of the connection preface, which a client sends before its first frame.
const PREFACE: u32 = 24;

/// Bits in the flags byte of an HTTP/2 frame header.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// The budget that limits how many control frames one HTTP/2 connection may send.
#[derive(Debug)]
pub(crate) struct FrameLimit {
    points: u32,
    /// Surplus points that were earned while the normal budget for control frames was full. They
    /// can pay only for the peer's replies to the agent's frames, such as window updates.
    saved: u32,
    /// How much more work this connection may do before it must yield to the core's other
    /// connections, measured in the points that received frames cost.
    turn: u32,
    /// The time when the budget for control frames was last credited with the points that it earns
    /// per second.
    paid: Instant,
    frames: Frames,
    /// `Some` if the last frame was HEADERS or CONTINUATION. The value says whether that frame ends
    /// the header block.
    header: Option<bool>,
    /// Whether the last frame was a DATA frame.
    data: bool,
    /// How many more PINGs from the peer are assumed to be bandwidth measurements. Such PINGs take
    /// less from the budget for control frames. Each frame that the agent sends allows one more.
    measuring: u32,
    unfinished: Unfinished,
    /// The sender of the connection's interim (1xx) responses. It is shown each received frame, so
    /// that it can learn the IDs of the streams that the client opens.
    interim: Option<Rc<Interim>>,
}

impl FrameLimit {
    /// Creates the limit on HTTP/2 control frames for a client connection, whose input starts with
    /// the connection preface.
    pub(crate) fn new(now: Instant, interim: Option<Rc<Interim>>) -> Self {
        Self {
            interim,
            ..Self::counting(Frames::behind_preface(), now)
        }
    }

    /// Creates the limit on HTTP/2 control frames for a connection to a backend, whose input has no
    /// connection preface.
    pub(crate) fn of_backend(now: Instant) -> Self {
        Self::counting(Frames::default(), now)
    }

    fn counting(frames: Frames, now: Instant) -> Self {
        Self {
            points: MAX_POINTS,
            saved: 0,
            turn: POINTS_PER_TURN,
            paid: now,
            frames,
            header: None,
            data: false,
            measuring: 0,
            unfinished: Unfinished::default(),
            interim: None,
        }
    }

    /// Charges the received frames in `bytes` to the connection's budget, and returns the number of
    /// bytes processed. Stops early if the connection must yield to others. `answers` is the number
    /// of response frames sent since the last call, which earn points.
    ///
    /// If a stream is reset with NO_ERROR in the middle of a body, the error code in `bytes` is
    /// changed, so that hyper does not treat the body as complete.
    ///
    /// # Errors
    ///
    /// Fails if the budget is exhausted. The connection must then be closed.
    pub(crate) fn read(
        &mut self,
        bytes: &mut [u8],
        now: Instant,
        answers: u32,
    ) -> io::Result<usize> {
        self.earn(now, answers);
        self.unfinished.go_on(bytes);
        let mut done = 0;
        while self.turn > 0
            && let Some(frame) = self.next(bytes, &mut done)
        {
            self.frame(frame, &mut bytes[done..])?;
        }
        // Return the number of bytes processed, including as much of the last frame's payload as
        // has arrived.
        Ok(done + self.frames.skip(bytes.len() - done))
    }

    /// Charges all HTTP/2 frames in `bytes`, which came from a backend, to the connection's flood
    /// protection budget. `answers` is the number of frames sent to the backend since the last
    /// call, each of which adds to the budget.
    ///
    /// # Errors
    ///
    /// Fails if the budget is exhausted, like [`Self::read`].
    pub(crate) fn read_all(
        &mut self,
        bytes: &mut [u8],
        now: Instant,
        answers: u32,
    ) -> io::Result<()> {
        self.earn(now, answers);
        self.unfinished.go_on(bytes);
        let mut done = 0;
        while let Some(frame) = self.next(bytes, &mut done) {
            self.frame(frame, &mut bytes[done..])?;
        }
        Ok(())
    }

    /// Returns the next frame that starts after the first `done` bytes, and advances `done` past
    /// the bytes that were examined.
    fn next(&mut self, bytes: &[u8], done: &mut usize) -> Option<Frame> {
        let mut rest = &bytes[*done..];
        let frame = self.frames.next(&mut rest);
        *done = bytes.len() - rest.len();
        frame
    }

    /// Removes a stream that the agent has reset from the list of streams whose body is unfinished.
    pub(crate) fn gave_up(&mut self, stream: u32) {
        self.unfinished.forget(stream);
    }

    /// Returns whether this connection must yield to the core's other connections.
    pub(crate) fn turn_is_over(&self) -> bool {
        self.turn == 0
    }

    /// Resets the amount of work that this connection may do before it yields.
    pub(crate) fn take_turn(&mut self) {
        self.turn = POINTS_PER_TURN;
    }

    /// Charges one received HTTP/2 frame to the connection's flood protection budget, and records
    /// whether the frame opens or ends a stream. `payload` starts with the part of the frame's
    /// payload received so far.
    fn frame(&mut self, frame: Frame, payload: &mut [u8]) -> io::Result<()> {
        let measures = frame.kind == PING && self.measuring > 0;
        let cost = if measures { 1 } else { cost(frame) };
        self.measuring -= u32::from(measures);
        self.unfinished.note(frame, payload);
        if let Some(interim) = &self.interim {
            interim.note(frame, payload);
        }
        self.pay(cost, measures || frame.kind == WINDOW_UPDATE)?;
        let in_header = matches!(frame.kind, HEADERS | CONTINUATION);
        self.header = in_header.then_some(frame.flags & END_HEADERS != 0);
        self.data = frame.kind == DATA;
        let to_do = match frame.kind {
            HEADERS => POINTS_OF_A_REQUEST + frame.length / HEADER_BYTES_PER_POINT,
            CONTINUATION => frame.length / HEADER_BYTES_PER_POINT,
            _ => 0,
        };
        self.turn = self.turn.saturating_sub(cost + to_do);
        Ok(())
    }

    /// Returns whether the last frame received was part of a body.
    pub(crate) fn in_body(&self) -> bool {
        self.data
    }

    /// Returns whether a header block has been only partly received.
    pub(crate) fn in_head(&self) -> bool {
        match self.header {
            None => false,
            Some(false) => true,
            Some(true) => self.frames.skip > 0,
        }
    }

    fn pay(&mut self, cost: u32, is_reply: bool) -> io::Result<()> {
        let purse = if is_reply && self.saved >= cost {
            &mut self.saved
        } else {
            &mut self.points
        };
        let left = purse.checked_sub(cost);
        *purse = left.ok_or_else(|| io::Error::other("too many HTTP/2 control frames"))?;
        Ok(())
    }

    fn earn(&mut self, now: Instant, answers: u32) {
        let waited = now.saturating_duration_since(self.paid).as_millis();
        let by_time = u32::try_from(waited * u128::from(POINTS_PER_SECOND) / 1000);
        let by_time = by_time.unwrap_or(MAX_POINTS);
        if by_time > 0 {
            self.paid = now;
        }
        self.measuring = self.measuring.saturating_add(answers).min(MAX_UNREPLIED);
        let by_answers = answers.saturating_mul(POINTS_PER_ANSWER);
        let with_time = self.points.saturating_add(by_time).min(MAX_POINTS);
        let all = with_time.saturating_add(by_answers);
        self.points = all.min(MAX_POINTS);
        self.saved = self.saved.saturating_add(all - self.points).min(MAX_SAVED);
    }
}

/// The HTTP/2 frame types that the agent refers to by name (RFC 9113 §6).
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

/// The header of an HTTP/2 frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    flags: u8,
    /// The length of the frame's payload, in bytes.
    pub(crate) length: u32,
    pub(crate) stream: u32,
}

impl Frame {
    /// Returns whether this frame ends its stream (END_STREAM).
    pub(crate) fn ends_stream(self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }

    /// Returns whether this frame acknowledges settings, which apply from this frame on.
    pub(crate) fn accepts_settings(self) -> bool {
        self.kind == SETTINGS && self.flags & ACK != 0
    }
}

/// An incremental parser that finds HTTP/2 frame headers in one direction of a connection, however
/// the bytes are split across reads.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    /// The number of bytes left to skip in the current payload or the connection preface.
    skip: u32,
    /// The bytes received so far of a frame header that is split across reads.
    header: [u8; FRAME_HEADER],
    have: usize,
}

impl Frames {
    /// Creates a parser for a client's frames, which skips the connection preface.
    pub(crate) fn behind_preface() -> Self {
        Self {
            skip: PREFACE,
            ..Self::default()
        }
    }

    /// Skips the rest of the current payload, up to `bytes` bytes, and returns the number skipped.
    fn skip(&mut self, bytes: usize) -> usize {
        let skipped = bytes.min(self.skip as usize);
        self.skip -= skipped as u32;
        skipped
    }

    /// Returns the next frame header in `bytes`, and advances `bytes` past it. Returns `None` once
    /// `bytes` is exhausted.
    pub(crate) fn next(&mut self, bytes: &mut &[u8]) -> Option<Frame> {
        while !bytes.is_empty() {
            let skipped = self.skip(bytes.len());
            *bytes = &bytes[skipped..];
            let here = bytes.len().min(FRAME_HEADER - self.have);
            self.header[self.have..self.have + here].copy_from_slice(&bytes[..here]);
            self.have += here;
            *bytes = &bytes[here..];
            if self.have == FRAME_HEADER {
                self.have = 0;
                let [a, b, c, kind, flags, stream @ ..] = self.header;
                let length = u32::from_be_bytes([0, a, b, c]);
                self.skip = length;
                return Some(Frame {
                    kind,
                    flags,
                    length,
                    stream: u32::from_be_bytes(stream) & !(1 << 31),
                });
            }
        }
        None
    }
}

/// Returns the number of points that a received HTTP/2 frame takes from the connection's flood
/// protection budget, based on the frame's type (RFC 9113 §6).
fn cost(frame: Frame) -> u32 {
    let has = |flag| frame.flags & flag != 0;
    match frame.kind {
        // A DATA frame counts against the flood protection budget only if it is useless, that is,
        // empty and not the end of its stream.
        DATA if frame.length == 0 && !has(END_STREAM) => 4,
        DATA => 0,
        // A HEADERS frame starts a request and costs 2 points of the flood protection budget.
        // Sending the response earns those points back.
        HEADERS => 2,
        // Frame type 2 is PRIORITY, which costs 4 points of the flood protection budget.
        2 => 4,
        // A stream reset costs the most points, because it wastes the work already done for the
        // stream.
        RST_STREAM => 8,
        // A SETTINGS or PING frame costs fewer points if it only acknowledges one that the agent
        // sent.
        SETTINGS | PING if has(ACK) => 1,
        SETTINGS | PING => 4,
        // Window updates are cheap because a client sends one or two for each response frame.
        WINDOW_UPDATE => 1,
        // All remaining frame types cost 4 points: PUSH_PROMISE, GOAWAY, CONTINUATION and unknown
        // types.
        _ => 4,
    }
}

/// The maximum number of HTTP/2 streams with an unfinished body that are tracked per connection.
/// This is more than the number of streams that can be open at once.
const MAX_STREAMS: usize = 1024;

/// The last byte of the four-byte HTTP/2 error codes NO_ERROR and INTERNAL_ERROR.
const NO_ERROR: u8 = 0;
const INTERNAL_ERROR: u8 = 2;
const REASON: usize = 4;

/// The HTTP/2 streams whose body has started but not ended. They are tracked so that a reset in the
/// middle of a body is not mistaken for its normal end.
#[derive(Debug, Default)]
pub(crate) struct Unfinished {
    streams: Vec<u32>,
    /// Set while an RST_STREAM frame's error code still has to be rewritten. The value is the
    /// number of bytes left until the end of that code, which may be split across reads.
    reason: Option<usize>,
}

impl Unfinished {
    /// Updates the tracked streams for a received frame. `payload` starts with the part of the
    /// frame's payload received so far.
    pub(crate) fn note(&mut self, frame: Frame, payload: &mut [u8]) {
        let ends = frame.ends_stream() || frame.kind == RST_STREAM;
        if !ends && frame.kind != HEADERS {
            return;
        }
        let known = self.streams.iter().rposition(|id| *id == frame.stream);
        match known {
            Some(at) if ends => {
                self.streams.remove(at);
                if frame.kind == RST_STREAM {
                    self.reason = Some(REASON);
                    self.go_on(payload);
                }
            }
            None if !ends => {
                if self.streams.len() == MAX_STREAMS {
                    self.streams.remove(0);
                }
                self.streams.push(frame.stream);
            }
            Some(_) | None => {}
        }
    }

    /// Removes `stream` from the list of HTTP/2 streams whose body is unfinished.
    pub(crate) fn forget(&mut self, stream: u32) {
        self.streams.retain(|id| *id != stream);
    }

    /// Changes the error code of an RST_STREAM frame that cut off a body from NO_ERROR to
    /// INTERNAL_ERROR, so that hyper does not treat the body as complete. The code may be split
    /// across reads, so it is changed only once its last byte is in `bytes`.
    pub(crate) fn go_on(&mut self, bytes: &mut [u8]) {
        let Some(left) = self.reason else {
            return;
        };
        let Some(last) = bytes.get_mut(left - 1) else {
            self.reason = Some(left - bytes.len());
            return;
        };
        if *last == NO_ERROR {
            *last = INTERNAL_ERROR;
        }
        self.reason = None;
    }
}

#[cfg(test)]
mod tests;
#[cfg(test)]
mod unfinished_tests {
    use super::*;
    use crate::serve::frame_limit::FrameLimit;
    use tokio::time::Instant;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        [&head, payload].concat()
    }

    #[test]
    fn only_a_reset_before_the_end_of_a_body_gets_another_reason() {
        let reset = |stream| frame(3, 0, stream, &[0; 4]);
        let begin = frame(1, 4, 1, &[0x88]);
        let whole = frame(1, 5, 1, &[0x88]);
        let data = frame(0, 0, 1, b"x");
        let last = frame(0, 1, 1, b"x");
        for (why, before, reason) in [
            ("half a body", vec![&begin, &data], INTERNAL_ERROR),
            ("a whole body", vec![&begin, &data, &last], NO_ERROR),
            ("no body", vec![&whole], NO_ERROR),
            ("trailers", vec![&begin, &data, &whole], NO_ERROR),
            ("another stream", vec![], NO_ERROR),
        ] {
            for piece in [1, 3, 7, 1000] {
                let now = Instant::now();
                let mut meter = FrameLimit::of_backend(now);
                let before: Vec<u8> = before.iter().copied().flatten().copied().collect();
                let mut bytes = [before, reset(1), frame(6, 0, 0, &[0; 8])].concat();
                for piece in bytes.chunks_mut(piece) {
                    meter.read_all(piece, now, 0).expect("it is no flood");
                }
                let end = bytes.len() - 17;
                assert_eq!(bytes[end - 4..end], [0, 0, 0, reason], "{why}");
                assert!(bytes[end + 9..].iter().all(|byte| *byte == 0), "{why}");
            }
        }
    }
}
