//! Limits floods of HTTP/2 control frames. h2 answers pings, settings and resets without limit,
//! which costs more than sending them. A connection has points: such frames use them and
//! answers earn them; without points it is closed. Connections to HTTP/2 backends are limited
//! in the same way, where our requests earn points.
//!
//! A peer replies to a frame when it reads it, which may be thousands of frames later. So what
//! our frames earn beyond the most points is saved, and pays for those replies and nothing else.

use std::{io, rc::Rc};

use tokio::time::Instant;

use crate::serve::{interim::Interim, unfinished::Unfinished};

/// Most points of a connection: enough for clients that start or cancel many requests at once.
pub(crate) const MAX_POINTS: u32 = 4_000;

/// Points for each second.
pub(crate) const POINTS_PER_SECOND: u32 = 400;

/// Points for each frame of an answer: more than an ordinary request uses, and less than a
/// reset, so that resets always lose points.
const POINTS_PER_ANSWER: u32 = 4;

/// Most frames of ours to which a peer may still reply: as many as HTTP/2's initial window holds.
/// The reply to a frame is at most two window updates and a PING that measures the link, which
/// together cost less than the frame earned.
const MAX_UNREPLIED: u32 = 65_535;

/// Most points that are saved for replies.
const MAX_SAVED: u32 = MAX_UNREPLIED * POINTS_PER_ANSWER;

/// Work for a connection before others on its core get their turn, in points: about a
/// millisecond.
const POINTS_PER_TURN: u32 = 128;
const POINTS_OF_A_REQUEST: u32 = 14;
const HEADER_BYTES_PER_POINT: u32 = 64;

/// Bytes of a frame's header.
const FRAME_HEADER: usize = 9;

/// Bytes before the first frame.
const PREFACE: u32 = 24;

/// Bits of a frame's flags.
const END_STREAM: u8 = 1;
const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;

/// Limits the cost of one connection's frames.
#[derive(Debug)]
pub(crate) struct FrameLimit {
    points: u32,
    /// Points that only replies to our frames may use.
    saved: u32,
    /// Points of this turn.
    turn: u32,
    /// Time up to which points were added.
    paid: Instant,
    frames: Frames,
    /// The last frame is of a header, and whether it is the header's last.
    header: Option<bool>,
    /// The last frame is of a body.
    data: bool,
    /// PINGs allowed for bandwidth measurements.
    measuring: u32,
    unfinished: Unfinished,
    /// The client's interim responses.
    interim: Option<Rc<Interim>>,
}

impl FrameLimit {
    /// The limit for a client, whose preface comes first.
    pub(crate) fn new(now: Instant, interim: Option<Rc<Interim>>) -> Self {
        Self {
            interim,
            ..Self::counting(Frames::behind_preface(), now)
        }
    }

    /// The limit for a backend.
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

    /// Checks received bytes up to the end of the turn, and returns how many. `answers`: frames
    /// of answers sent since the last call. Corrects the reason of streams that break off
    /// within a body.
    ///
    /// # Errors Without points left: the connection must end.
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
        // A payload goes with its frame.
        Ok(done + self.frames.skip(bytes.len() - done))
    }

    /// Checks all received bytes of a backend, which got `answers` frames since the last call.
    ///
    /// # Errors
    /// As with [`Self::read`].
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

    /// The next frame that begins behind the first `done` bytes, which grow by what was
    /// looked at.
    fn next(&mut self, bytes: &[u8], done: &mut usize) -> Option<Frame> {
        let mut rest = &bytes[*done..];
        let frame = self.frames.next(&mut rest);
        *done = bytes.len() - rest.len();
        frame
    }

    /// Removes a stream that this side has reset.
    pub(crate) fn gave_up(&mut self, stream: u32) {
        self.unfinished.forget(stream);
    }

    /// Whether other connections should run first.
    pub(crate) fn turn_is_over(&self) -> bool {
        self.turn == 0
    }

    /// Starts a new turn.
    pub(crate) fn take_turn(&mut self) {
        self.turn = POINTS_PER_TURN;
    }

    /// Handles a frame and the received part of its payload.
    fn frame(&mut self, frame: Frame, payload: &mut [u8]) -> io::Result<()> {
        let measures = frame.kind == PING && self.measuring > 0;
        let cost = match measures {
            true => 1,
            false => cost(frame),
        };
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

    /// The last bytes belong to a body.
    pub(crate) fn in_body(&self) -> bool {
        self.data
    }

    /// A header has begun, and its end has not come.
    pub(crate) fn in_head(&self) -> bool {
        match self.header {
            None => false,
            Some(false) => true,
            Some(true) => self.frames.skip > 0,
        }
    }

    fn pay(&mut self, cost: u32, is_reply: bool) -> io::Result<()> {
        let purse = match is_reply && self.saved >= cost {
            true => &mut self.saved,
            false => &mut self.points,
        };
        let left = purse.checked_sub(cost);
        *purse = left.ok_or_else(|| io::Error::other("a flood of frames"))?;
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

/// The types of RFC 9113 §6 that are named elsewhere.
pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
const PING: u8 = 6;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

/// The beginning of a frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame {
    pub(crate) kind: u8,
    flags: u8,
    /// Bytes that follow.
    pub(crate) length: u32,
    pub(crate) stream: u32,
}

impl Frame {
    /// Nothing follows it on its stream.
    pub(crate) fn ends_stream(self) -> bool {
        matches!(self.kind, DATA | HEADERS) && self.flags & END_STREAM != 0
    }

    /// Whether it acknowledges settings, which apply from here on.
    pub(crate) fn accepts_settings(self) -> bool {
        self.kind == SETTINGS && self.flags & ACK != 0
    }
}

/// Finds frames in one direction's bytes, however they are split.
#[derive(Debug, Default)]
pub(crate) struct Frames {
    /// Remaining bytes of the current frame or the preface.
    skip: u32,
    /// A frame's header of which only a part was there.
    header: [u8; FRAME_HEADER],
    have: usize,
}

impl Frames {
    /// The frames of a client, after its preface.
    pub(crate) fn behind_preface() -> Self {
        Self {
            skip: PREFACE,
            ..Self::default()
        }
    }

    /// How many of the next bytes need not be looked at, which are done with.
    fn skip(&mut self, bytes: usize) -> usize {
        let skipped = bytes.min(self.skip as usize);
        self.skip -= skipped as u32;
        skipped
    }

    /// The next frame that begins in `bytes`, which are used up as far as they
    /// were looked at; `None`: no more of them.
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

/// What a frame costs, by the types of RFC 9113 §6.
fn cost(frame: Frame) -> u32 {
    let has = |flag| frame.flags & flag != 0;
    match frame.kind {
        // Only empty frames that do not end a stream.
        DATA if frame.length == 0 && !has(END_STREAM) => 4,
        DATA => 0,
        // An answer earns it back.
        HEADERS => 2,
        // PRIORITY.
        2 => 4,
        // The work for the stream was wasted.
        RST_STREAM => 8,
        // Unless they answer ours.
        SETTINGS | PING if has(ACK) => 1,
        SETTINGS | PING => 4,
        // One or two come for each frame of an answer.
        WINDOW_UPDATE => 1,
        // PUSH_PROMISE, GOAWAY, CONTINUATION, and what is unknown.
        _ => 4,
    }
}

#[cfg(test)]
mod tests;
