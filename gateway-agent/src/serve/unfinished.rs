//! Tracks the unfinished bodies on an HTTP/2 connection, so that a truncated body is not mistaken
//! for a complete one.
//!
//! hyper treats RST_STREAM with NO_ERROR like END_STREAM. Servers may send such a reset after a
//! complete response (RFC 9113 §8.1), but proxies also send it in the middle of a body when their
//! own backend fails. So if a stream is reset before its end, this module changes the error code
//! before hyper sees it.

use crate::serve::frame_limit::{Frame, HEADERS, RST_STREAM};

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
mod tests {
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
